/**
 * A process starts while a node switches to its spare number. The process has read the spare number before the switch,
 * and must not write it back as unused.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

test('a spare number that was taken between two looks stays taken', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const client = await cluster.session(0);
  // Simulates a node that has not yet reconciled the last membership change.
  await client.query('update pgquorum.node set members_index = 0');
  await client.query('begin');
  const taken = await client.query<{ number: number }>(
    'update pgquorum.node set former = number, number = spare, spare = null returning number',
  );
  const again = cluster.initialize();
  await eventually('it waits for the row', async () => {
    const rows = await cluster.query(
      0,
      `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'
          and query like 'update pgquorum.node%'`,
    );
    return rows.length === 1;
  });
  await client.query('commit');
  await again;
  expect((await client.query('select number, spare from pgquorum.node')).rows).toEqual([
    { number: taken.rows[0]!.number, spare: null },
  ]);
});
