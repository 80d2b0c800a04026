/** Eight nodes, on which only the Raft members run. Tests which nodes are voters when a voter fails and returns. */
import { test } from '@jest/globals';
import { runControlMember } from '#core/topology/control/member.pg.ts';
import { raftNodeDefaults } from '#core/raft/raft-node-settings.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';

test('a voter that is down is replaced by the eighth node, and returns as a learner', async () => {
  await using fresh = await freshNodes({ count: 8 });
  const listed = fresh.nodes.map(({ name, url }) => ({ name, url, zone: 'one', weight: 1 }));
  await initCluster({ nodes: listed, cluster: fresh.cluster, log: 'wal' });
  const settings = { ...raftNodeDefaults, heartbeatIntervalMs: 300 };
  // No collection exists, so a node that returns has nothing to catch up on.
  const watch = { failureTimeoutMs: 2000, hasCaughtUp: () => true };
  const start = (at: number): (() => Promise<void>) => {
    const stopping = new AbortController();
    const schedule = { everyMs: 0, signal: stopping.signal };
    const running = runControlMember({ node: listed[at]!, listed, settings, watch }, schedule);
    return () => {
      stopping.abort();
      return running;
    };
  };
  const becomes = (wanted: string): Promise<unknown> =>
    eventually(`the nodes that are down or do not vote are: ${wanted}`, async () => {
      const rows = await query<{ line: string }>(
        listed[7]!,
        `select concat_ws(' ', name, liveness, case when votes then 'votes' end) as line
        from pgquorum.topology_node where not votes or liveness <> 'up' order by name`,
      );
      return rows.map(({ line }) => line).join() === wanted;
    });
  const stops = listed.map((_, at) => start(at));
  try {
    await becomes('n8 up');
    await stops[1]!();
    await becomes('n2 down');
    stops[1] = start(1);
    await becomes('n2 up');
    await stops[2]!();
    await becomes('n3 down');
  } finally {
    await Promise.all(stops.map((stop) => stop()));
  }
});
