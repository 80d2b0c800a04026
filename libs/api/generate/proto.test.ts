import { expect, test } from '@jest/globals';
import { z } from 'zod';
import { parseInput } from '../input.ts';
import { operations } from '../operation.ts';
import { nothing } from '../schemas.ts';
import { ParsedJson, readRequest, writeValue } from '../wire.ts';
import { protoFiles } from './proto.ts';
import protobuf from 'protobufjs';

const file = 'pgquorum/v1/things.proto';
const declared = (shape: z.ZodRawShape) =>
  operations('things', {
    putThing: {
      summary: 'Puts a thing.',
      http: 'PUT /v1/things',
      rpc: 'Things/Put',
      client: null,
      needs: 'any key',
      body: z.strictObject(shape),
      answers: nothing,
    },
  }).putThing;
const generate = (shape: z.ZodRawShape, before?: string): string =>
  protoFiles(new Map(before === undefined ? [] : [[file, before]]), [declared(shape)]).get(file)!;

test('a field keeps its number wherever it is declared, and a number is never used again', () => {
  const first = generate({ a: z.string(), b: z.int() });
  const second = generate({ c: z.boolean().optional(), a: z.string() }, first);
  const shape = { d: z.array(z.number()), c: z.boolean().optional(), a: z.string() };
  const third = generate(shape, second);
  expect(third).toContain(
    'message PutRequest {\n  reserved 2;\n  string a = 1;\n  optional bool c = 3;\n  repeated double d = 4;\n}',
  );
  expect(generate(shape, third)).toBe(third);
});

test('a field cannot get another type', () => {
  expect(() => generate({ a: z.boolean() }, generate({ a: z.string() }))).toThrow(
    'PutRequestA must stay a string',
  );
});

test('a value that is written into its message and read again is the same', () => {
  const shape = {
    count: z.int(),
    zero: z.int().optional(),
    none: z.string().nullable(),
    anyValue: z.unknown(),
    parts: z.array(z.strictObject({ name: z.string(), isOn: z.boolean() })),
    sizes: z.record(z.string(), z.int()),
    left: z.array(z.string()).optional(),
  };
  const value = {
    count: 2 ** 40,
    zero: 0,
    none: null,
    anyValue: { a: [1] },
    parts: [{ name: '', isOn: false }],
    sizes: { a: 0 },
  };
  const operation = declared(shape);
  const { root } = protobuf.parse(generate(shape));
  root.resolveAll();
  const type = root.lookupType('PutRequest');
  const bytes = type.encode(type.fromObject(writeValue(value, operation.body) as object)).finish();
  const message = type.toObject(type.decode(bytes), { longs: String });
  const text = message['anyValueJson'] as string;
  message['anyValueJson'] = new ParsedJson(text, JSON.parse(text));
  expect(parseInput(operation, readRequest(operation, message, type))).toEqual(value);
});
