import { describe, expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { readFileSync } from 'node:fs';
import protobuf from 'protobufjs';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { BackwardBytes } from './backward-bytes.ts';
import { commits, places, writeChanges as change } from '#testing/changes.ts';
import { FastChangeEncoder } from './change-encoder.ts';
import { ChangeMessages, type Commit } from './message.ts';
import { ProtoEncoders } from './proto-encoder.ts';
import { changeProtoFile } from './codec.ts';

const schema = protobuf.parse(readFileSync(changeProtoFile, 'utf8')).root;
const messages = new ChangeMessages(schema);
const encoders = new ProtoEncoders();
const writeChange = encoders.of(schema.lookupType('pgquorum.v1.Change'));

const written = (write: (into: BackwardBytes) => void, capacity: number): string => {
  const into = new BackwardBytes(capacity);
  write(into);
  return into.view().toString('hex');
};

describe('the encoder of common changes', () => {
  test("writes what the schema's writer writes, byte for byte, whatever it has written before", async () => {
    const encoder = new FastChangeEncoder(schema, encoders, messages);
    const list = fc.array(
      fc.record({
        change,
        commit: fc.nat({ max: 1 }),
        name: fc.nat({ max: 1 }),
        id: fc.string(),
        place: places,
      }),
      { minLength: 1, maxLength: 5 },
    );
    await fc.assert(
      fc.property(list, fc.tuple(commits, commits), fc.constantFrom(1, 4096), (all, two, capacity) => {
        for (const testCase of all) {
          const commit: Commit = two[testCase.commit]!;
          const about = { id: testCase.id, originName: ['eu', ''][testCase.name]!, place: testCase.place };
          expect(written((into) => encoder.write(testCase.change, commit, about, into), capacity)).toBe(
            written((into) => writeChange(messages.message(testCase.change, commit, about), into), capacity),
          );
        }
      }),
      { numRuns: 500 },
    );
  });

  test('writes the rows of a table by what stands in each', async () => {
    const encoder = new FastChangeEncoder(schema, encoders, messages);
    const table = { collection: 'docs', columns: [{ name: 'v', type: 'vector', isKey: false }] };
    const [sample] = await fc.sample(change, { numRuns: 1 });
    const commit = { origin: 1 as NodeNumber, commitTimeMs: 1, commitLsn: 1n };
    const about = { id: 'a', originName: 'eu' };
    for (const found of [
      '0002000000000001000000ff',
      '00020000',
      '0000',
      '000100010000000a',
      '00000000',
      '',
    ]) {
      const row = { table: table!, values: [Buffer.from(found, 'hex')] };
      const rowChange = { ...sample!, row };
      expect(written((into) => encoder.write(rowChange, commit, about, into), 64)).toBe(
        written((into) => writeChange(messages.message(rowChange, commit, about), into), 64),
      );
    }
  });

  test('leaves whole states to it', async () => {
    const [sample] = await fc.sample(change, { numRuns: 1 });
    expect(FastChangeEncoder.canWrite(sample!)).toBe(true);
    expect(FastChangeEncoder.canWrite({ ...sample!, seen: { 1: 2 } })).toBe(false);
  });
});
