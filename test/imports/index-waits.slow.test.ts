/** A large import while a node has a long transaction. The job waits several times for that transaction to end. */
import { test } from '@jest/globals';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { createIndexed, endlessImport, indexNames } from './large-imports.ts';
import { shardedCluster } from '../shards/sharded.ts';

test('a node with a long transaction keeps its index, and does not hold up the index of the other', async () => {
  await using cluster = await shardedCluster({ count: 2 });
  await createIndexed(cluster, 'dumped');
  const names = async () => (await indexNames(cluster, 'dumped')).join();
  await withConnection(cluster.gateway.nodes[1]!, { application: 'a dump' }, async (reader) => {
    await reader.query('set idle_in_transaction_session_timeout = 0; begin; select from dumped');
    await using running = await endlessImport(cluster, 'dumped');
    await eventually('only n1 lacks the index', async () => (await names()) === ',dumped_embedding');
    await running.cutOff();
    await eventually('both have it', async () => (await names()) === 'dumped_embedding,dumped_embedding');
  });
});
