/** Random changes and commits for property tests of the code that transports them. */
import * as fc from 'fast-check';
import type { WriteChange } from '#core/model/changes/change.ts';
import type { Epoch, ShardNumber } from '#core/model/versioning/version.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';

const bytes = (options: { minLength?: number; maxLength: number }) =>
  fc.uint8Array(options).map((found) => Buffer.from(found));
const text = fc.oneof(fc.string({ maxLength: 60 }), fc.string({ unit: 'grapheme', maxLength: 30 }));
const vector = fc.nat({ max: 70 }).chain((dimension) =>
  bytes({ minLength: dimension * 4, maxLength: dimension * 4 }).map((values) => {
    const head = Buffer.alloc(4);
    head.writeUInt16BE(dimension);
    return Buffer.concat([head, values]);
  }),
);
/** A value that is valid for some type, or arbitrary bytes. */
const value = fc.oneof(
  fc.constant(null),
  vector,
  text.map((found) => Buffer.from(found)),
  text.map((found) => Buffer.from(`\x01${found}`)),
  bytes({ maxLength: 12 }),
);
const types = ['text', 'varchar', 'json', 'jsonb', 'vector', 'halfvec', 'int4', 'uuid', 'bytea', 'numeric'];
const columns = fc.array(
  fc.record({ name: text, type: fc.constantFrom(...types), isKey: fc.boolean(), value }),
  { maxLength: 5 },
);
const signed64 = fc.bigInt({ min: -(2n ** 63n), max: 2n ** 63n - 1n });
const dot = fc
  .tuple(fc.nat({ max: 32_767 }), fc.maxSafeNat())
  .map(([origin, counter]) => ({ origin: origin as NodeNumber, counter }));
const clock = fc.dictionary(fc.nat({ max: 32_767 }).map(String), fc.maxSafeNat(), { maxKeys: 4 });

/** Writes of one key, as they come from the WAL. */
export const writeChanges = fc
  .record({
    columns: fc.option(columns),
    collection: text,
    key: fc.array(text, { maxLength: 3 }),
    shard: fc.nat(),
    epoch: fc.oneof(fc.constant(0n), signed64),
    hlc: fc.oneof(fc.constant(0n), fc.bigInt({ min: 0n, max: 2n ** 40n }), signed64),
    origin: fc.nat({ max: 32_767 }),
    counter: fc.maxSafeNat(),
    clock,
    deleted: fc.boolean(),
    base: fc.option(fc.option(dot.map((baseDot) => ({ dot: baseDot }))), { nil: undefined }),
    request: fc.option(fc.uuid()),
    crdt: fc.constantFrom(null, { views: { kind: 'counter' } }),
  })
  .map(({ columns: found, ...write }): WriteChange => ({
    kind: 'write',
    collection: write.collection,
    key: write.key,
    shard: write.shard as ShardNumber,
    version: {
      epoch: write.epoch as Epoch,
      hlc: write.hlc as HlcValue,
      dot: { origin: write.origin as NodeNumber, counter: write.counter },
      clock: write.clock,
      deleted: write.deleted,
      request: write.request,
      crdt: write.crdt as unknown as WriteChange['version']['crdt'],
    },
    row:
      found === null
        ? null
        : {
            table: {
              collection: write.collection,
              columns: found.map(({ name, type, isKey }) => ({ name, type, isKey })),
            },
            values: found.map((column) => column.value),
          },
    ...(write.base === undefined ? {} : { base: write.base }),
    seen: null,
    losers: [],
    requests: [],
  }));
export const places = fc.option(
  fc.record(
    {
      index: fc.nat(),
      last: fc.boolean(),
      rowByRow: fc.constantFrom('size', 'fetched', 'incomplete'),
    },
    { requiredKeys: ['index', 'last'] },
  ),
  { nil: undefined },
);

export const commits = fc.record({
  origin: fc.nat({ max: 32_767 }).map((number) => number as NodeNumber),
  commitTimeMs: fc.nat({ max: 2_000_000_000 }).map((seconds) => seconds * 1000 + 0.25),
  commitLsn: fc.bigInt({ min: 0n, max: 2n ** 64n - 1n }),
});
