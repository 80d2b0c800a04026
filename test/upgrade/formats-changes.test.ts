/** The changes of version 1, as the WAL has them and as the messages of Kafka, of parked changes and of write sets. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { changeCodec, changeType, type EncodedChange } from '#core/changelog/encoding/codec.ts';
import type { DecodedChange } from '#core/changelog/encoding/message.ts';
import { OriginCatalog } from '#core/changelog/wal/catalog.pg.ts';
import { TransactionJoin, type RelationUsage } from '#core/changelog/wal/join.ts';
import { parsePgoutput } from '#core/changelog/wal/pgoutput.ts';
import type { Change, DataChange, WriteChange } from '#core/model/changes/change.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { startOf } from '../harness/slot-reading.ts';
import { golden, plain } from './golden.ts';
import { createSample, firstWrites, laterWrites } from './sample-writes.ts';

let cluster: Cluster;
let written: Buffer[];

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  await createSample(cluster);
  await firstWrites(cluster);
  await laterWrites(cluster);
  const rows = await cluster.query<{ data: Buffer }>(
    0,
    `select data from pg_logical_slot_peek_binary_changes($1, null, null, 'proto_version', '1',
      'publication_names', 'pgquorum', 'binary', 'true')`,
    [(await startOf(cluster, 0, 1)).source.slot],
  );
  written = rows.map(({ data }) => data);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/**
 * Assembles changes from pgoutput messages, as capture does. Finds tables by name, because OIDs differ between runs.
 */
async function readWal(messages: readonly Buffer[]) {
  const client = await cluster.session(0);
  const catalog = new OriginCatalog(client);
  await catalog.reload();
  const types = new Map<number, string>();
  const usages = new Map<number, RelationUsage>();
  const tables: Record<string, unknown> = {};
  const changes: DataChange[] = [];
  const oidOf = async (name: string, kind: 'regclass' | 'regtype') =>
    (await client.query<{ oid: number }>(`select $1::${kind}::oid`, [name])).rows[0]!.oid;
  const ownTypes = new Map<number, number>();
  const options = { bytesMax: 1 << 20, chunkKeys: 100, deltas: true };
  let join = new TransactionJoin(options);
  for (const message of messages.map(parsePgoutput)) {
    if (message.kind === 'type') {
      ownTypes.set(message.oid, await oidOf(message.name, 'regtype'));
      types.set(ownTypes.get(message.oid)!, message.name);
    } else if (message.kind === 'relation') {
      const { id, schema, name } = message.relation;
      const columns = message.relation.columns.map((column) => ({
        ...column,
        typeOid: ownTypes.get(column.typeOid) ?? column.typeOid,
      }));
      const usage = await catalog.usageOf(
        { id: await oidOf(`${schema}.${name}`, 'regclass'), schema, name, columns },
        types,
      );
      usages.set(id, usage);
      if ('table' in usage) tables[`${schema}.${name}`] = usage.table.columns;
    } else if (message.kind === 'row') join.add(usages.get(message.relationId)!, message.tuple);
    else if (message.kind === 'commit') {
      const joined = join.take();
      expect(joined).toMatchObject({ reread: [], unversioned: [], gaps: new Map() });
      changes.push(...joined.changes);
      join = new TransactionJoin(options);
    }
  }
  return { tables, changes };
}

const goldenWal = () => golden('wal.jsonl', () => written);
const goldenChanges = () =>
  golden('wal-changes.jsonl', async () => (await readWal(await goldenWal())).changes);

test('the WAL of version 1 gives the same changes', async () => {
  expect(plain((await readWal(await goldenWal())).changes)).toEqual(plain(await goldenChanges()));
});

test('the same statements write the same columns and the same changes to the WAL', async () => {
  const before = await readWal(await goldenWal());
  const now = await readWal(written);
  expect(now.tables).toEqual(before.tables);
  // Only the timestamps (HLCs) differ between runs.
  const masked = (changes: DataChange[]): unknown =>
    JSON.parse(JSON.stringify(plain(changes)).replaceAll(/"\d{18}"/g, '"an hlc"'));
  expect(masked(now.changes)).toEqual(masked(before.changes));
});

/** The changes of the WAL, and the kinds that capture and copies add. */
async function everyKind(): Promise<Change[]> {
  const changes = await goldenChanges();
  const writes = changes.filter((change) => change.kind === 'write');
  const { record } = changes.find((change) => change.kind === 'conflict')!;
  const whole = writes.find(({ key }) => key[0] === 'typed')!;
  const delta = writes.find((change) => change.delta !== undefined)!;
  const { request, dot, hlc, clock } = writes.find(({ version }) => version.request !== null)!.version;
  const { base: _, ...state } = whole;
  const more: WriteChange[] = [
    {
      ...state,
      seen: { 1: 900, 3: 4 },
      losers: [record],
      requests: [{ request: request!, dot, hlc, clock }],
    },
    { ...delta, shown: writes.find(({ key }) => key[0] === 'large')!.row! },
    { ...writes.find(({ version }) => version.deleted)!, original: delta },
  ];
  return [
    ...changes,
    ...more,
    { kind: 'heartbeat' },
    { kind: 'gap', collection: 'sample', reason: 'a reason' },
    { kind: 'schema', number: 4, row: '{"number":"4"}' },
    {
      kind: 'request',
      record: {
        request: request!,
        kind: 'plan',
        name: '',
        bodyHash: 'ab',
        content: '{"ids":[]}',
        atMs: 1_750_000_000_123,
      },
    },
  ];
}

const encode = ({ change, originName, place, ...commit }: DecodedChange) =>
  changeCodec().encode(change, commit, originName, place);

test('the messages of version 1 have the same meaning, and are written with the same bytes', async () => {
  const messages = await golden<{ meaning: DecodedChange; message: EncodedChange }>(
    'messages.jsonl',
    async () =>
      (await everyKind()).map((change, index) => {
        const commit = {
          origin: 1 as NodeNumber,
          commitTimeMs: 1_750_000_000_123.5,
          commitLsn: 0xab_1234_5678n,
        };
        const place =
          index % 3 === 0 ? { index, last: true, rowByRow: 'size' as const } : { index, last: false };
        const meaning = { change, originName: 'eu', place, ...commit };
        return { meaning, message: encode(meaning) };
      }),
  );
  for (const { meaning, message } of messages) {
    // Only external consumers read the field `shown`, so decoding leaves it out.
    const read = { ...meaning, change: { ...meaning.change, shown: undefined } };
    expect(plain(changeCodec().decode(message.value, message.headers['content-type']))).toEqual(plain(read));
    expect(plain(encode(meaning))).toEqual(plain(message));
  }
});

test('change.proto keeps every field of version 1, with its number and its type', async () => {
  const schema = JSON.parse(JSON.stringify(changeType().root.toJSON())) as Record<string, unknown>;
  const [before] = await golden('change-proto.jsonl', () => [schema]);
  expect(schema).toMatchObject(before!);
});
