/**
 * The writer in three regions, while a client writes. The long form has a round trip of 150 ms, a million rows in 100
 * tables and all faults, and checks how long no writer is open.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { ReplicaWaits } from '#core/writer/waits/replica-waits.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { pgBin } from '../features/backup/taking.ts';
import type { Cluster } from '../harness/cluster.ts';
import { partition } from '../harness/faults/network.ts';
import { replicatorFrozen, serverFrozen, serverKilled } from '../harness/faults/processes.ts';
import type { Fault } from '../harness/run.ts';
import { isWhole, startLeaseCluster } from '../leases/holders/cluster.ts';
import { nowMs, Times } from '../leases/holders/times.ts';
import { metricsPortIn } from '../support/metric-lines.ts';
import { attachSchema, commit, has, isOpen, moveTo, opened } from './writer.ts';

const failureTimeoutMs = 5000;
const times = new Times();
let cluster: Cluster;

beforeAll(async () => {
  const replicatorEnv = {
    PGQUORUM_METRICS_PORT: '0',
    PGQUORUM_PG_BIN: pgBin,
    PGQUORUM_VERIFY_ROWS_PER_S: '0',
  };
  cluster = await startLeaseCluster({ regions: true, collections: ['docs'], replicatorEnv });
  if (!isLong) return;
  const tables = Array.from({ length: 100 }, (_, at) => `shop.t${at}`);
  await cluster.everywhere('create schema shop');
  for (const table of tables) await cluster.everywhere(`create table ${table} (id serial primary key)`);
  await attachSchema(cluster, 'shop');
  for (const table of tables)
    await cluster.query(0, `insert into ${table} select from generate_series(1, 10000)`);
  await cluster.caughtUp();
  cluster.regions.shape({ roundTripMs: 150 });
}, 900_000);
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  if (isLong) times.print('No writer is open');
});

const primary = async (place: number): Promise<number> =>
  (await fetch(`http://127.0.0.1:${metricsPortIn(cluster.replicators[place]!.log)}/primary`)).status;

test('a move leaves no conflict', async () => {
  await moveTo(cluster, 0);
  await commit(cluster, 0, 'counter');
  const sql = `update docs set metadata = jsonb_build_object('n', coalesce((metadata -> 'n')::int, 0) + 1)`;
  let count = 0;
  for (const to of isLong ? [1, 2, 0, 2, 1, 0] : [1, 0]) {
    const from = await opened(cluster, cluster.places);
    const { epoch } = await cluster.client().cluster.writer();
    await using session = await cluster.session(from, { options: `-c pgquorum.port=${epoch}` });
    const write = async (): Promise<void> => {
      for (; ; count += 1) await sleep(20).then(() => session.query(sql));
    };
    const measure = async (): Promise<void> => {
      await expect(write()).rejects.toMatchObject({ code: '57P01' });
      const closedMs = nowMs();
      await opened(cluster, [to]);
      times.add('a move', nowMs() - closedMs);
      expect(await cluster.query(to, `${sql} returning metadata`)).toEqual([
        { metadata: { n: (count += 1) } },
      ]);
    };
    await Promise.all([moveTo(cluster, to), measure()]);
  }
  expect((await cluster.everywhere('select from pgquorum.conflict')).flat()).toEqual([]);
  // The rest of two seconds is for the gateway.
  if (isLong) expect(times.percentile('a move', 100)).toBeLessThan(1100);
});

const faults: [string, Fault<'server' | 'replicator'>][] = [
  ['it is cut off', ({ server }) => partition(cluster.regions.linksOf(server.name))],
  ['its server is killed', serverKilled],
  ['its server is frozen', serverFrozen],
  ['its replicator is frozen', replicatorFrozen],
];

test.each(faults.slice(0, isLong ? undefined : 1))(
  'when %s, another node answers as the primary',
  async (how, fail) => {
    await isWhole(cluster);
    const old = await opened(cluster, cluster.places);
    const to = cluster.nodes[old]!.name;
    if (isLong) await eventually('it leads', () => cluster.client().cluster.transferLeader({ to }), longWait);
    await commit(cluster, old, how);
    const beganMs = nowMs();
    const heal = await fail({ server: cluster.servers[old]!, replicator: cluster.replicators[old]! });
    try {
      const next = await opened(cluster, cluster.places.toSpliced(old, 1));
      times.add(how, nowMs() - beganMs);
      expect(await has(cluster, next, how)).toBe(true);
      if (fail !== replicatorFrozen) expect(await primary(old)).toBe(503);
      await eventually('the new writer answers', async () => (await primary(next)) === 200);
      if (how === 'it is cut off')
        await eventually('the old one is closed', async () => !(await isOpen(cluster, old)));
    } finally {
      await heal();
    }
    if (isLong) await cluster.healthy(longWait);
    if (isLong) expect(times.percentile(how, 100)).toBeLessThan(failureTimeoutMs + 4000);
  },
);

const generationSql = `select (details -> 'generation' -> 'epoch')::int as generation from pgquorum.lease
  where resource = 'pgquorum:writer'`;

test('a writer that does not learn of its successor refuses writes, and gets no commit confirmed', async () => {
  await isWhole(cluster);
  const old = await opened(cluster, cluster.places);
  const { epoch } = await cluster.client().cluster.writer();
  await using session = await cluster.session(old, { options: `-c pgquorum.port=${epoch}` });
  const { generation } = (await cluster.query<{ generation: number }>(old, generationSql))[0]!;
  const nodes = () => cluster.numbered;
  await using waits = new ReplicaWaits({ node: nodes()[old]!, nodes, application: 'test waits', generation });
  const wait = () => waits.wait('quorum', AbortSignal.timeout(longWait.withinMs));
  await wait();
  await using late = await cluster.session(old, { options: `-c pgquorum.port=${epoch}` });
  await late.query(`begin; insert into docs (id) values ('late')`);
  const others = cluster.places.toSpliced(old, 1);
  const thaw = await replicatorFrozen({ replicator: cluster.replicators[old]! });
  try {
    await opened(cluster, others);
    await expect(session.query('delete from docs')).rejects.toMatchObject({ code: '57P01' });
    await expect(late.query('commit')).rejects.toMatchObject({ code: '57P01' });
    await expect(wait()).rejects.toThrow(
      new RegExp(`node n[^${old + 1}] knows that the writer has been replaced`),
    );
  } finally {
    await thaw();
  }
});
