/** A node whose table was replaced gets all rows again: also its own last writes, and rows that only fit together. */
import { afterAll, afterEach, beforeAll, expect, test } from '@jest/globals';
import { copying } from '#testing/copier.pg.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf, runAttachJob, startAttachJob } from './attaching.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ started: 'nodes', originPrivileges: false });
});
afterEach(() => cluster.edges.stop());
afterAll(() => cluster?.[Symbol.asyncDispose]());

const createSql = (name: string): string =>
  `create table ${name} (id integer primary key, slot integer,
     exclude using gist (int4range(slot, slot + 1) with &&) deferrable)`;
const insertSql = (name: string): string => `insert into ${name} values (1, 1), (2, 2)`;
const swapSql = (name: string): string => `update ${name} set slot = 3 - slot`;
const swapped = ['(1,2)', '(2,1)'];

/** Starts all edges, and attaches a table with two rows in different shards. */
async function attachTwoRows(name: string): Promise<void> {
  cluster.edges.startAll();
  await cluster.query(1, `${createSql(name)}; ${insertSql(name)}`);
  await attachAll(cluster, name, { table: `public.${name}`, allow: { uniqueConstraints: true } });
  await cluster.edges.applied();
  expect(await cluster.query(0, `select distinct shard from pgquorum.version_${name}`)).toHaveLength(2);
}

/** Returns the id of the job, which does not run yet. */
async function attachAgain(name: string): Promise<string> {
  await attach(cluster, name, { table: `public.${name}`, allow: { uniqueConstraints: true }, merge: 'all' });
  return startAttachJob(cluster, name);
}

test('the job does not succeed before the other nodes have applied the last writes to the old table', async () => {
  await attachTwoRows('late');
  const refuseSql = `create function refuse() returns trigger language plpgsql
      as $$ begin raise lock_not_available; end $$;
    create trigger refuse before update on pgquorum.version_late execute function refuse()`;
  for (const place of [0, 2]) await cluster.query(place, refuseSql);
  await cluster.query(1, swapSql('late'));
  await cluster.edges.caughtUp();
  await cluster.query(1, `drop table late; ${createSql('late')}`);
  expect(await runAttachJob(cluster, await attachAgain('late'), { stallMs: 300 })).toMatchObject({
    state: 'failed',
    error: { code: 'attach_incomplete' },
  });
  expect(await rowsOf(cluster, 1, 'late')).toEqual(['(1,1)', '(2,2)']);

  for (const place of [0, 2]) await cluster.query(place, 'drop function refuse cascade');
  expect(await runAttachJob(cluster, await attachAgain('late'))).toMatchObject({ state: 'done' });
  for (const place of [0, 1, 2]) expect(await rowsOf(cluster, place, 'late')).toEqual(swapped);
});

test('rows of different shards that have exchanged values are repaired, and no difference remains', async () => {
  await attachTwoRows('stale');
  await cluster.query(1, swapSql('stale'));
  await cluster.edges.applied();
  await cluster.query(1, `drop table stale; ${createSql('stale')}; ${insertSql('stale')}`);
  const job = await attachAgain('stale');
  // Anti-entropy leaves such a record if it parks a row while the job runs.
  await cluster.everywhere(
    `insert into pgquorum.difference (collection, shard, in_rows, keys) values ('stale', 0, false, 1)`,
  );
  expect(await runAttachJob(cluster, job)).toMatchObject({ state: 'done', error: null });
  for (const place of [0, 1, 2]) expect(await rowsOf(cluster, place, 'stale')).toEqual(swapped);
  expect(await cluster.query(0, 'select from pgquorum.difference')).toEqual([]);
});

test('rows that have exchanged values are applied together, although different nodes have sent them', async () => {
  await attachTwoRows('apart');
  const { name, numbered, edges } = cluster;
  await edges.stop();
  edges.start(0, 2);
  edges.start(2, 1);
  await cluster.query(0, swapSql('apart'));
  await edges.applied();
  const { logger } = listeningLogger();
  const { signal } = new AbortController();
  const options = {
    cluster: name,
    target: numbered[1]!,
    keeps: { kind: 'waiting' },
    logger,
    signal,
  } as const;
  for (const [key, source] of Object.entries({ 1: numbered[0]!, 2: numbered[2]! })) {
    let parked = 0;
    for await (const { waiting } of copying({ ...options, source }, (copy) => copy.keys('apart', [[key]])))
      parked += waiting.length;
    expect(parked).toBe(1);
  }
  await eventually(
    'n2 has both rows',
    async () => (await rowsOf(cluster, 1, 'apart')).join() === swapped.join(),
  );
});
