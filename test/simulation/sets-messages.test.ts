/** Counts the messages of simulated nodes (docs/internals/simulation.md#replica-sets). */
import { expect, test } from '@jest/globals';
import { peersOf } from '#core/topology/edges.ts';
import { sleep } from '#core/platform/runtime.ts';
import { Prng } from './prng.ts';
import { onVirtualClock } from './requests/clock.ts';
import { History } from './sets/history.ts';

/**
 * Grows the cluster to this size by adding one replica set, and counts the messages during a minute of writes. Without
 * the small table, each server has slots for only five peers.
 */
const measure = (nodes: number, hasSmallTable = false) =>
  onVirtualClock(new Prng(1), 3_600_000, async () => {
    const history = new History(nodes - 3, 700);
    const { cluster } = history;
    await history.create('docs', { replicationFactor: 3, shards: nodes });
    cluster.peersMax = hasSmallTable ? Infinity : 5;
    if (hasSmallTable) await history.create('small', { shards: 1 });
    await history.grow(3);
    await history.settle();
    for (const node of cluster.members) node.messages = 0;
    await sleep(60_000);
    const messages = Math.max(...cluster.members.map((node) => node.messages));
    const peers = Math.max(...cluster.members.map(({ name }) => peersOf(cluster.topology, name).length));
    expect(await history.finish()).toEqual([]);
    return { messages, peers };
  });

test('a node that does not lead has as many messages among 96 nodes as among 12', async () => {
  const few = await measure(12);
  const many = await measure(96);
  const withTable = await measure(12, true);
  process.stdout.write(
    `messages of the busiest node in a minute: ${few.messages} with 12 nodes, ${many.messages} with 96, and ` +
      `${withTable.messages} with 12 and a table on all nodes\n`,
  );
  expect([few.peers, many.peers, withTable.peers]).toEqual([2, 2, 11]);
  expect(many.messages / few.messages).toBeLessThan(1.25);
}, 36_000_000);
