/**
 * Consumers with an older .proto file must continue to work. So fields are only added, never changed, and old consumers
 * ignore new ones.
 */
import { expect, test } from '@jest/globals';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import protobuf from 'protobufjs';
import { ChangeCodec, changeProtoFile } from '#core/changelog/encoding/codec.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { BatchSource } from './log-batches.ts';

const current = readFileSync(changeProtoFile, 'utf8');
const released = readFileSync(join(import.meta.dirname, 'change-released.proto'), 'utf8');
const schemaOf = (text: string): protobuf.Root => protobuf.parse(text).root;

/** Lists all fields and enum values, for example `Change.id 1 string`. */
function namesOf(root: protobuf.Root): string[] {
  const found: string[] = [];
  const visit = (space: protobuf.NamespaceBase): void => {
    for (const nested of space.nestedArray) {
      if (nested instanceof protobuf.Type)
        for (const { name, id, type, repeated } of nested.fieldsArray)
          found.push(`${nested.name}.${name} ${id} ${repeated ? 'repeated ' : ''}${type}`);
      if (nested instanceof protobuf.Enum)
        for (const [name, id] of Object.entries(nested.values)) found.push(`${nested.name}.${name} ${id}`);
      if (nested instanceof protobuf.Namespace) visit(nested);
    }
  };
  visit(root);
  return found;
}

test('nothing that was released has changed its number, name or type', () => {
  const now = new Set(namesOf(schemaOf(current)));
  const before = namesOf(schemaOf(released));
  expect(before.length).toBeGreaterThan(60);
  expect(before.filter((name) => !now.has(name))).toEqual([]);
});

/** An example of a later version: new fields in every message, and a new operation. */
const later = current
  .replaceAll(
    /^message (\w+) \{$/gm,
    'message $1 {\n  string later_text = 1001;\n  repeated Dot later_dots = 1002;',
  )
  .replace('OPERATION_HEARTBEAT = 4;', 'OPERATION_HEARTBEAT = 4;\n  OPERATION_LATER = 1003;');

interface Later {
  [field: string]: unknown;
}

/** Sets the new fields in all messages. */
function fill(message: Later): void {
  for (const [name, value] of Object.entries(message)) {
    if (name === 'counters') continue; // a map, whose entries are not fields
    if (Array.isArray(value)) for (const element of value) if (isMessage(element)) fill(element);
    if (isMessage(value)) fill(value);
  }
  message['laterText'] = 'new';
  message['laterDots'] = [{ origin: 9, counter: 9, laterText: 'newer' }];
}
const isMessage = (value: unknown): value is Later =>
  typeof value === 'object' &&
  value !== null &&
  !ArrayBuffer.isView(value) &&
  !Array.isArray(value) &&
  !('low' in value);

test('a consumer with the older .proto reads what a later version sends as if nothing were new', () => {
  const batch = new BatchSource().batch([{ key: 'a', kind: 'put' }]);
  const commit = { origin: 1 as NodeNumber, commitTimeMs: 1_750_000_000_000, commitLsn: 77n };
  const { value } = new ChangeCodec(schemaOf(current)).encode(batch.changes[0]!, commit, 'eu');
  const options = { longs: String, enums: String, bytes: String };
  const oldType = schemaOf(released).lookupType('pgquorum.v1.Change');
  const plain = oldType.toObject(oldType.decode(value), options);
  const laterType = schemaOf(later).lookupType('pgquorum.v1.Change');
  const message = laterType.toObject(laterType.decode(value)) as Later;
  fill(message);
  const sent = laterType.encode(laterType.fromObject(message)).finish();
  expect(sent.length).toBeGreaterThan(value.length + 100);
  expect(oldType.toObject(oldType.decode(sent), options)).toEqual(plain);
  expect(new ChangeCodec(schemaOf(current)).decode(Buffer.from(sent), 'application/protobuf').change).toEqual(
    new ChangeCodec(schemaOf(current)).decode(value, 'application/protobuf').change,
  );
});

test('an operation that is new is told from those that are known', () => {
  const laterType = schemaOf(later).lookupType('pgquorum.v1.Change');
  const sent = laterType.encode(laterType.fromObject({ id: 'x', operation: 'OPERATION_LATER' })).finish();
  const oldType = schemaOf(released).lookupType('pgquorum.v1.Change');
  expect(oldType.toObject(oldType.decode(sent), { enums: String })).toEqual({ id: 'x', operation: 1003 });
});
