/**
 * A process starts while a node switches to its spare number. The process has read the spare number before the switch,
 * and must not write it back as unused.
 */
import { expect, test } from '@jest/globals';
import { connect } from '#core/postgres/connect.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';

test('a spare number that was taken between two looks stays taken', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const nodes = fresh.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  const init = () => initCluster({ nodes, cluster: fresh.cluster, log: 'wal' });
  await init();
  const client = await connect(fresh.nodes[0]!, { application: 'test' });
  const watching = await connect(fresh.nodes[0]!, { application: 'test' });
  try {
    // Simulates a node that has not yet reconciled the last membership change.
    await client.query('update pgquorum.node set members_index = 0');
    await client.query('begin');
    const taken = await client.query<{ number: number }>(
      'update pgquorum.node set former = number, number = spare, spare = null returning number',
    );
    const again = init();
    await eventually('it waits for the row', async () => {
      const { rows } = await watching.query(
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
  } finally {
    await Promise.all([client.end(), watching.end()]);
  }
});
