/** The archive reads the WAL of one node also if Kafka carries the changes between the nodes. */
import { expect, test } from '@jest/globals';
import { Scene } from '../membership/scene.ts';
import { archivedKeys, archiveEnv, scheduleOn } from './scheduling.ts';
import { temporaryFolder } from './target-contract.ts';

test('with Kafka, the archive has the writes of all nodes', async () => {
  using folder = temporaryFolder();
  const env = archiveEnv(folder.path);
  await using scene = await Scene.start({ log: 'kafka', databases: 2, members: 2, env });
  scene.replicator.start();
  await scene.call('PUT', '/v1/collections/docs', { dimension: 3, index: { type: 'none' } });
  const backup = await scheduleOn(scene);
  for (const node of [0, 1]) await scene.query(node, `insert into docs values ('from ${node}', '[1,2,3]')`);
  await scene.converged([0, 1], 'docs');
  expect((await archivedKeys(scene, folder.path, backup)).toSorted()).toEqual(['from 0', 'from 1']);
});
