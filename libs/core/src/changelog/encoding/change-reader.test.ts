import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { readFileSync } from 'node:fs';
import protobuf from 'protobufjs';
import { commits, places, writeChanges } from '#testing/changes.ts';
import { BackwardBytes } from './backward-bytes.ts';
import type { WriteChange } from '../../model/changes/change.ts';
import { ChangeReader } from './change-reader.ts';
import {
  ChangeMessages,
  type ChangeMessage,
  type Commit,
  type DecodedChange,
  type TransactionPlace,
} from './message.ts';
import { ProtoEncoders } from './proto-encoder.ts';
import { changeProtoFile } from './codec.ts';

const parsed = (): protobuf.Root => protobuf.parse(readFileSync(changeProtoFile, 'utf8')).root;
/** This schema reads text columns as bytes. They are written as text. */
const schema = parsed();
schema.lookupType('pgquorum.v1.ColumnValue').fields['text']!.type = 'bytes';
const type = schema.lookupType('pgquorum.v1.Change');
const messages = new ChangeMessages(schema);
const encoders = new ProtoEncoders();
const write = encoders.of(parsed().lookupType('pgquorum.v1.Change'));

function encoded(change: WriteChange, commit: Commit, place?: TransactionPlace): Buffer {
  const into = new BackwardBytes(1024);
  write(messages.message(change, commit, { id: '1:2.abc', originName: 'eü', place }), into);
  return Buffer.from(into.view());
}
const plain = (bytes: Buffer): DecodedChange =>
  messages.change(type.decode(bytes) as unknown as ChangeMessage);

/** Returns null if decoding throws. */
function plainOrNull(bytes: Buffer): DecodedChange | null {
  try {
    return plain(bytes);
  } catch {
    return null;
  }
}

const readerOf = (change: WriteChange): ChangeReader => {
  const reader = new ChangeReader(schema, encoders, messages);
  if (change.row !== null) reader.learn(change.row.table);
  return reader;
};

describe('the reader of common changes', () => {
  test("reads what the schema's reader reads, and rows share the table that it was told of", async () => {
    await fc.assert(
      fc.property(writeChanges, commits, places, (change, commit, place) => {
        const bytes = encoded(change, commit, place);
        expect(plain(bytes).place).toEqual(place);
        const found = readerOf(change).read(bytes);
        const common = change.version.crdt === null && change.row?.values.every((value) => value !== null);
        if (found === null) {
          expect(common === true && formsAreTheTypes(change)).toBe(false);
          return;
        }
        expect(found).toEqual(plain(bytes));
        if (found.change.kind === 'write' && found.change.row !== null)
          expect(found.change.row.table).toBe(change.row!.table);
      }),
      { numRuns: 1500 },
    );
  });

  test('answers nothing of its own about bytes that were changed, cut or added to', async () => {
    const damage = fc.oneof(
      fc.record({ kind: fc.constant('set'), at: fc.nat(), byte: fc.nat({ max: 255 }) }),
      fc.record({ kind: fc.constant('cut'), at: fc.nat(), byte: fc.constant(0) }),
      fc.record({ kind: fc.constant('put'), at: fc.nat(), byte: fc.nat({ max: 255 }) }),
    );
    await fc.assert(
      fc.property(writeChanges, commits, damage, (change, commit, { kind, at, byte }) => {
        const bytes = encoded(change, commit);
        const place = at % bytes.length;
        const head = bytes.subarray(0, place);
        const tail = bytes.subarray(kind === 'put' ? place : place + 1);
        const damaged = Buffer.concat([head, kind === 'cut' ? Buffer.alloc(0) : Buffer.from([byte]), tail]);
        const found = readerOf(change).read(damaged);
        if (found !== null) expect(found).toEqual(plainOrNull(damaged));
      }),
      { numRuns: 4000 },
    );
  });

  test('takes rows of the types that most have', async () => {
    const [sample] = await fc.sample(writeChanges, { numRuns: 1 });
    const columns = ['text', 'vector', 'jsonb', 'timestamptz', 'text'].map((name, at) => ({
      name: `c${at}`,
      type: name,
      isKey: at === 0,
    }));
    const values = ['6b6579', '0002000000000001000000ff', '017b7d', '0002a1b2c3d4e5f6', null].map((hex) =>
      hex === null ? null : Buffer.from(hex, 'hex'),
    );
    const change = {
      ...sample!,
      version: { ...sample!.version, crdt: null },
      row: { table: { collection: sample!.collection, columns }, values },
    };
    const bytes = encoded(change, (await fc.sample(commits, { numRuns: 1 }))[0]!);
    expect(readerOf(change).read(bytes)).toEqual(plain(bytes));
  });

  test('leaves whole states, and tables that it does not know, to the other', async () => {
    const [change] = await fc.sample(
      writeChanges.filter((candidate) => candidate.row !== null && candidate.version.crdt === null),
      { numRuns: 1 },
    );
    const [commit] = await fc.sample(commits, { numRuns: 1 });
    const unknown = new ChangeReader(schema, encoders, messages);
    expect(unknown.read(encoded(change!, commit!))).toBeNull();
    expect(readerOf(change!).read(encoded({ ...change!, seen: { 3: 4 } }, commit!))).toBeNull();
  });
});

/** Whether all columns have types whose values are always encoded in the same form, whatever their bytes are. */
const formsAreTheTypes = ({ row }: WriteChange): boolean =>
  row!.table.columns.every(({ type: name }) => name === 'bytea' || name === 'numeric');
