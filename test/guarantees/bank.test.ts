/** Transactions arrive whole, and in the order of their origin. The chaos run tests the same tables under load. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { attach } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import * as schema from '../harness/workloads/shop-schema.ts';

const snapshotOf = async (cluster: Cluster, place: number): Promise<schema.Snapshot> =>
  (await cluster.query<schema.Snapshot>(place, schema.readSnapshot))[0]!;

/** Runs each call in its own transaction on the first node. */
async function write(cluster: Cluster, ...calls: string[]): Promise<void> {
  for (const call of calls) await cluster.query(0, `select ${call}`);
  await cluster.edges.caughtUp();
}

test('a row lock holds back its whole transaction, and the later ones of the same or linked tables', async () => {
  await using cluster = await startCluster({ count: 2, originPrivileges: true, started: 'nodes' });
  await cluster.everywhere(`${schema.createTables}; ${schema.createFunctions}`);
  for (const table of schema.tables) await attach(cluster, table, { table: `public.${table}` });
  cluster.edges.start(0, 1);
  await write(cluster, 'open_accounts(0)', 'place_order(0, 1)');
  const holder = await cluster.session(1);
  const shown = async () => {
    const { faults, transfers } = await snapshotOf(cluster, 1);
    const [lines] = await cluster.query(1, 'select count(*)::int from lines');
    return { faults, transfers: transfers[0] ?? 0, lines: lines!['count'] };
  };

  await holder.query('begin; select from accounts where id = 1 for share');
  await write(cluster, 'transfer(0, 0, 1, 30, false)', 'transfer(0, 2, 3, 5, false)', 'add_line(0, 7)');
  // The tables of orders are not linked to `accounts`, so the new order line is applied while the transfers wait.
  expect(await shown()).toEqual({ faults: [], transfers: 0, lines: 2 });

  await holder.query('select from orders for no key update');
  await write(cluster, 'add_line(0, 7)', 'place_order(0, 0)', 'add_line(0, 0)');
  expect(await shown()).toEqual({ faults: [], transfers: 0, lines: 2 });

  await holder.query('commit');
  await eventually('nothing is parked', async () => (await snapshotOf(cluster, 1)).parked === 0);
  expect(await shown()).toEqual({ faults: [], transfers: 2, lines: 4 });
});
