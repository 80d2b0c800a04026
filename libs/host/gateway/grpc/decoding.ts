/**
 * Limits the cost of decoding a request message. Its fields are counted before it is decoded, because an empty nested
 * message takes only two bytes but becomes a whole object. Its JSON fields are parsed like an HTTP body.
 */
import protobuf, { type Field, type Reader, type Type } from 'protobufjs';
import { ParsedJson, snakeCase } from '#api/wire.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import { readJsonBytes, sparseWeight, type ValueBudget } from '#core/platform/event-loop/bounded-json.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';

/** Options for protobufjs: decode 64-bit integers and enums as strings. */
const conversion = { longs: String, enums: String };

const delimited = 2;
const startOfGroup = 3;
const valueOfEntry = 2;

/** Messages that took long to decode. `parseJsonFields` yields to the event loop before it works on them. */
const large = new WeakSet<object>();
const largeBytes = 1024 * 1024;

/** Throws if the message has too many values, or is malformed. May change `bytes`: see `floatsAsBytes`. */
export function decodeRequest(type: Type, bytes: Buffer, budget: ValueBudget): object {
  countIn(type, protobuf.Reader.create(bytes), bytes.length, budget);
  // Decodes with protobufjs directly. gRPC's proto-loader has an older decoder, twice as slow for lists of numbers.
  const message = type.toObject(type.decode(bytes), conversion);
  if (bytes.length > largeBytes) large.add(message);
  return message;
}

/**
 * Counts the fields against the budget. The recursion is bounded, because no message type contains itself. For an entry
 * of a map, `type` is the map's field.
 */
function countIn(type: Type | Field, reader: Reader, end: number, budget: ValueBudget): void {
  if (type instanceof protobuf.Type && type.name === 'Embedding') floatsAsBytes(type, reader, end);
  while (reader.pos < end) {
    const tag = reader.uint32();
    const id = tag >>> 3;
    const form = tag & 7;
    budget.take(1);
    if (form === startOfGroup) throw new RangeError('the message has a group');
    if (form !== delimited) {
      reader.skipType(form);
      continue;
    }
    const length = reader.uint32();
    const start = reader.pos;
    if (start + length > end) throw new RangeError('a field is longer than its message');
    if (type instanceof protobuf.Type) countField(type.fieldsById[id], reader, start + length, budget);
    else if (id === valueOfEntry && type.resolvedType instanceof protobuf.Type)
      countIn(type.resolvedType, reader, start + length, budget);
    reader.pos = start + length;
  }
}

function countField(field: Field | undefined, reader: Reader, end: number, budget: ValueBudget): void {
  if (field === undefined) return;
  if (field.map) return countIn(field, reader, end, budget);
  if (field.resolvedType instanceof protobuf.Type) return countIn(field.resolvedType, reader, end, budget);
  if (!field.repeated || field.type === 'string' || field.type === 'bytes') return;
  const weight = field.parent!.name === 'SparseVector' ? sparseWeight : 1;
  budget.take(weight * numbersIn(field, reader.buf.subarray(reader.pos, end)));
}

function numbersIn({ type }: Field, packed: Uint8Array): number {
  if (type === 'float') return packed.length / 4;
  let count = 0;
  for (let at = 0; at < packed.length; at += 1) count += Number(packed[at]! < 0x80);
  return count;
}

/**
 * A packed list of floats has the same bytes as the field `f32le`. If an embedding contains only such a list, this
 * rewrites its tag to `f32le`. The decoder then need not create a number for each element.
 */
function floatsAsBytes({ fields }: Type, reader: Reader, end: number): void {
  const start = reader.pos;
  if (start === end || reader.buf[start] !== ((fields['values']!.id << 3) | delimited)) return;
  const length = reader.skip(1).uint32();
  if (reader.pos + length === end) reader.buf[start] = (fields['f32le']!.id << 3) | delimited;
  reader.pos = start;
}

type Message = Record<string, unknown>;

/** Parses each JSON field of a decoded message in place. A syntax error is thrown only when the field is read. */
export async function parseJsonFields(type: Type, message: object, budget: ValueBudget): Promise<void> {
  const slice = new TimeSlice();
  if (large.has(message)) await slice.next();
  for (const [owner, field] of jsonFieldsOf(type, message as Message)) {
    if (slice.isOver) await slice.next();
    const text = owner[field] as string;
    const options = {
      name: snakeCase(field),
      hasUniqueNames: field === 'filterJson',
      isData: true,
      budget,
      slice,
    };
    owner[field] = await readJsonBytes(Buffer.from(text), options).then(
      (value) => new ParsedJson(text, value),
      (error: unknown) => {
        if ((error as PgquorumError).code === 'request_too_large') throw error;
        return new ParsedJson(text, error);
      },
    );
  }
}

function* jsonFieldsOf(type: Type, message: Message): Generator<[Message, string]> {
  for (const { name, resolvedType, repeated, map } of type.fieldsArray) {
    const value = message[name];
    if (value == null || value === '') continue;
    if (name.endsWith('Json') && typeof value === 'string') yield [message, name];
    else if (resolvedType instanceof protobuf.Type)
      for (const nested of (repeated || map ? Object.values(value) : [value]) as (Message | null)[])
        if (nested !== null) yield* jsonFieldsOf(resolvedType, nested);
  }
}
