/** Replicators verify continuously and run requested verifications, with both change logs. */
import { expect, test } from '@jest/globals';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';

const logs = await changeLogs(['wal']);

test.each(logs)(
  'through %s, what a node lost comes back by itself, tombstones go, and a job finds nothing left',
  run,
);

async function run(log: LogName): Promise<void> {
  const env = {
    PGQUORUM_TOMBSTONE_GRACE_MS: '0',
    PGQUORUM_METRICS_PORT: '0',
  };
  await using cluster = await startCluster({
    log,
    env,
    tuning: { verifyIntervalMs: 500 },
    collections: ['docs'],
    children: 'replicators',
    gateways: 0,
  });
  const metric = async (name: string, labels = {}): Promise<number | null> =>
    metricIn(await metricsAt(metricsPortIn(cluster.log)), `pgquorum_${name}`, {
      collection: 'docs',
      ...labels,
    });
  const everywhere = (text: string, expected: number) =>
    eventually(`${text} is ${expected} everywhere`, async () =>
      (await cluster.everywhere<{ n: number }>(text)).flat().every(({ n }) => n === expected),
    );
  const first = await cluster.session(0);
  const third = await cluster.session(2);
  await first.query(`insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 40) i`);
  await everywhere('select count(*)::int as n from docs', 40);
  await third.query(`delete from docs where id <= 'k2'`);
  await everywhere('select count(*)::int as n from pgquorum.version_docs where deleted', 0);
  const [left] = (await first.query<{ n: number }>('select count(*)::int as n from docs')).rows;
  expect(left!.n).toBeLessThan(40);
  await eventually(
    'what is purged is counted',
    async () => (await metric('tombstones_purged_total')) === 40 - left!.n,
  );
  expect(await metric('verify_differences_total')).toBe(0);
  const before = Date.now() / 1000;
  await third.query(
    `begin; set local pgquorum.apply = 'on'; delete from docs; delete from pgquorum.version_docs; commit`,
  );
  await everywhere('select count(*)::int as n from docs', left!.n);
  for (const name of ['differences', 'repaired'])
    await eventually(`${name} are counted`, async () => (await metric(`verify_${name}_total`)) === left!.n);
  for (const node of ['n1', 'n2', 'n3'])
    await eventually(
      `the share of ${node} was compared since`,
      async () => (await metric('verified_timestamp_seconds', { node }))! > before,
    );
  const { id } = await startJob(first, { kind: 'verify', arguments: { deep: true } });
  const job = await eventually('the job is done', async () => {
    const found = (await readJob(first, id))!;
    return found.state === 'done' ? found : null;
  });
  expect(job.result).toMatchObject({ shards: 8, keys: left!.n, differences: 0, inFlight: 0, behind: [] });
}

test('tombstones go also if they have seen writes of a node that was removed before any purge', async () => {
  await using cluster = await startCluster({
    collections: ['docs'],
    env: { PGQUORUM_TOMBSTONE_GRACE_MS: '0' },
    replicatorEnv: { PGQUORUM_VERIFY_ROWS_PER_S: '0' },
    tuning: { verifyIntervalMs: 500 },
  });
  await cluster.query(2, `insert into docs (id) values ('kept'), ('deleted there'), ('deleted later')`);
  await cluster.query(2, `delete from docs where id = 'deleted there'`);
  const { job } = await cluster.client().replication.removeReplica('n3');
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 1];
  await cluster.query(0, `delete from docs where id = 'deleted later'`);
  await cluster.replicator.stop();
  await cluster.replicator.start({ PGQUORUM_VERIFY_ROWS_PER_S: '1000' });
  await eventually('only the live row has a version', async () => {
    expect(await cluster.everywhere('select id from pgquorum.version_docs')).toEqual([
      [{ id: 'kept' }],
      [{ id: 'kept' }],
    ]);
    return true;
  });
  await cluster.query(1, `insert into docs (id) values ('deleted there')`);
  await cluster.converged('docs');
  expect(await cluster.query(0, 'select id from docs order by id')).toEqual([
    { id: 'deleted there' },
    { id: 'kept' },
  ]);
  expect(await cluster.everywhere('select from pgquorum.conflict')).toEqual([[], []]);
});
