/** The main path of replication, with all defaults: writes by SQL, a replicator, and each change log. */
import { expect, test } from '@jest/globals';
import type { LogName } from '#testing/change-logs.ts';
import { skipped } from '#testing/variables.ts';
import { startCluster } from '../harness/cluster.ts';

// If Kafka cannot start although the run has not left it out, this test fails. Other tests would only skip it.
const logs: LogName[] = skipped.has('kafka') ? ['wal'] : ['wal', 'kafka'];

test.each(logs)('inserts, updates and deletes by SQL reach all nodes through %s', async (log) => {
  await using cluster = await startCluster({ log, gateways: 0, collections: ['docs'] });
  await cluster.query(0, `insert into docs values ('changed', '[1,2,3]'), ('deleted', '[4,5,6]')`);
  await cluster.converged('docs');
  await cluster.query(1, `update docs set embedding = '[7,8,9]' where id = 'changed'`);
  await cluster.query(2, `delete from docs where id = 'deleted'`);
  await cluster.converged('docs');
  const rows = [{ id: 'changed', embedding: '[7,8,9]' }];
  expect(await cluster.everywhere('select id, embedding::text from docs')).toEqual([rows, rows, rows]);
  expect(await cluster.query(0, 'select log from pgquorum.node')).toEqual([{ log }]);
});
