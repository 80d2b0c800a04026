/** A reader with a slow link to its origin needs no round trip per transaction, and receives no unchanged vector. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { isDataChange, type LogBatch } from '#core/model/changes/change.ts';
import { FaultProxy, totalTraffic } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { openWal } from '../harness/edges.ts';
import { startOf } from '../harness/slot-reading.ts';

const transactions = 200;
const dimension = 768;
const vectorBytes = 4 * dimension;

let cluster: Cluster;
let from: bigint;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension, conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } });
  from = (await startOf(cluster, 0, 1)).from;
  await cluster.query(
    0,
    `insert into docs select k::text, (select array_agg(sin(n * k)) from generate_series(1, ${dimension}) n)::vector
      from generate_series(1, ${transactions}) k`,
  );
  await read(1);
});

afterAll(() => cluster[Symbol.asyncDispose]());

/** Reads the next transactions over a slow link. */
async function read(count: number) {
  const origin = cluster.numbered[0]!;
  await using link = await FaultProxy.beforeUrl(origin.address.url);
  link.toClient.delayMs = 10;
  const far = { ...origin, address: { ...origin.address, url: link.through(origin.address.url) } };
  const log = openWal(far, await startOf(cluster, 0, 1), { deltas: true });
  const batches: LogBatch[] = [];
  for await (const batch of log.read({ from, signal: new AbortController().signal }))
    if (batch.changes.some(isDataChange) && batches.push(batch) === count) break;
  from = batches.at(-1)!.position!;
  return { batches, ...totalTraffic([...link.traffic.values()]) };
}

/** Commits the statement once for each `k`, and reads these transactions. */
async function each(statement: string): ReturnType<typeof read> {
  await cluster.query(
    0,
    `do $$ begin for k in 1..${transactions} loop
      ${statement}; perform set_config('synchronous_commit', (k = ${transactions})::text, true); commit;
    end loop; end $$`,
  );
  return read(transactions);
}

test.each([
  ['an update of the metadata', `update docs set metadata = '{"tag": "new"}' where id = k::text`],
  ['an operation on a CRDT field', `perform pgquorum.counter_add('docs', k::text, 'n')`],
])('%s costs no round trip, and at most 1,200 bytes', async (_, statement) => {
  const { batches, roundTrips, bytesToClient, bytesToServer } = await each(statement);
  expect(roundTrips).toBeLessThan(transactions / 2);
  expect((bytesToClient + bytesToServer) / transactions).toBeLessThan(1200);
  expect(batches.filter(({ rowByRow }) => rowByRow !== undefined)).toEqual([]);
});

test('transactions whose rows must be read again share their round trips, and keep their order', async () => {
  const { batches, roundTrips } = await each(`update docs set id = 'new ' || k where id = k::text`);
  expect(roundTrips).toBeLessThan(transactions / 2);
  const rowsOf = ({ changes }: LogBatch) =>
    changes.flatMap((change) =>
      change.kind === 'write' && change.row ? [[change.key[0], change.row.values[1]!.length]] : [],
    );
  expect(batches.map(rowsOf)).toEqual(batches.map((_, at) => [[`new ${at + 1}`, vectorBytes + 4]]));
  expect(batches.filter(({ rowByRow }) => rowByRow !== undefined)).toEqual([]);
});

test('a transaction is marked if a row that was read again for it is newer', async () => {
  await cluster.query(0, `update docs set id = 'moved' where id = 'new 1'`);
  await cluster.query(0, `update docs set metadata = '{"later": true}' where id = 'moved'`);
  expect((await read(2)).batches.map(({ rowByRow }) => rowByRow)).toEqual(['fetched', undefined]);
});
