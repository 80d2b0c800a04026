/** The archive reads the WAL of one node also if Kafka carries the changes between the nodes. */
import { expect, test } from '@jest/globals';
import { startCluster } from '../../harness/cluster.ts';
import { archivedKeys, archiveEnv, scheduleOn } from './scheduling.ts';
import { temporaryFolder } from './target-contract.ts';

test('with Kafka, the archive has the writes of all nodes', async () => {
  using folder = temporaryFolder();
  const env = archiveEnv(folder.path);
  await using cluster = await startCluster({ log: 'kafka', count: 2, env });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3 });
  const backup = await scheduleOn(cluster);
  for (const node of [0, 1]) await cluster.query(node, `insert into docs values ('from ${node}', '[1,2,3]')`);
  await cluster.converged('docs', [0, 1]);
  expect((await archivedKeys(cluster, folder.path, backup)).toSorted()).toEqual(['from 0', 'from 1']);
});
