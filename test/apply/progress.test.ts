/** An idle edge rarely writes its progress. A caller that waits for the progress can ask the edge to write it now. */
import { expect, test } from '@jest/globals';
import { barriersOf, drain } from '#core/replication/drain/drain.ts';
import { logsOf, PostgresLog } from '#core/replication/drain/log-replica.pg.ts';
import { eventually } from '#testing/wait.ts';
import { sleep } from '#core/platform/runtime.ts';
import { startCluster } from '../harness/cluster.ts';

test('an edge writes its progress at once when it is asked to', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.start(0, 1, { idleProgressMs: 3_600_000 });
  const from = { node: cluster.numbered[0]!, client: await cluster.session(0) };
  const to = { node: cluster.numbered[1]!, client: await cluster.session(1) };
  const origins = logsOf([from]);
  const targets = logsOf([to]);
  // An edge writes its first progress at once. So only the second round tests that the edge reacts to the request.
  for (const _ of ['first', 'second'])
    expect(await drain(origins, targets, { withinMs: 30_000 })).toEqual([]);
  const unasked = async () => {
    const barriers = await barriersOf(origins);
    await sleep(500);
    return (await targets[0]!.lacking(barriers)).length > 0;
  };
  expect(await eventually('the edge is slow again', unasked)).toBe(true);
});

test('idle edges into a node share one session, and one whose origin is being removed writes no progress', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  const removed = cluster.edges.start(0, 2);
  const other = cluster.edges.start(1, 2);
  const from = await cluster.session(0);
  const to = await cluster.session(2);
  const sessions = `select application_name as name from pg_stat_activity
    where datname = current_database() and application_name ~ '^pgquorum (edge|apply)'`;
  const read = 'select from pg_replication_slots where active and database = current_database()';
  for (const place of [0, 1])
    await eventually('the edge has started', async () => (await cluster.query(place, read)).length > 0);
  await eventually('only one session is left', async () => {
    expect(await cluster.query(2, sessions)).toEqual([{ name: 'pgquorum edges' }]);
    return true;
  });
  await to.query('delete from pgquorum.lock where resource = $1', [
    `edge wal ${cluster.numbered[0]!.number}`,
  ]);
  await new PostgresLog({ node: cluster.numbered[0]!, client: from }).barrier();
  await eventually('the edge ends', () => removed.failures.length > 0);
  expect(removed.failures[0]).toMatchObject({ code: 'lock_lost' });
  expect(other.failures).toEqual([]);
});
