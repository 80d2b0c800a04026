/**
 * A node that joins through the node list is not checked first. So it may lack something that a collection's table
 * needs, such as a type. This must not affect the other nodes.
 */
import { expect, test } from '@jest/globals';
import { startCluster } from '../harness/cluster.ts';

test('a column whose type is missing on a new node is left out there, and the cluster begins', async () => {
  await using cluster = await startCluster({
    count: 2,
    spare: 1,
    collections: ['docs', 'chunks'],
    started: 'nodes',
  });
  await cluster.everywhere(`create type mood as enum ('good');
    alter table docs add column mood mood; alter table chunks add column note text`);
  cluster.places = [0, 1, 2];
  await cluster.initialize();
  expect(cluster.numbered.map(({ joining }) => joining)).toEqual([false, false, true]);
  const rows = await cluster.query(
    2,
    `select attrelid::regclass::text || '.' || attname as name from pg_attribute
        where attrelid in ('docs'::regclass, 'chunks'::regclass) and attnum > 3`,
  );
  expect(rows).toEqual([{ name: 'chunks.note' }]);
});
