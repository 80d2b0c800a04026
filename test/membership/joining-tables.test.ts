/**
 * A node that joins through the node list is not checked first. So it may lack something that a collection's table
 * needs, such as a type. This must not affect the other nodes.
 */
import { expect, test } from '@jest/globals';
import { connect } from '#core/postgres/connect.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

test('a column whose type is missing on a new node is left out there, and the cluster begins', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const addresses = fresh.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  const found = (count: number) =>
    initCluster({ nodes: addresses.slice(0, count), cluster: fresh.cluster, log: 'wal' });
  await found(2);
  for (const name of ['docs', 'chunks'])
    await createCollection({ nodes: addresses.slice(0, 2), name, definition: testDefinition });
  const clients = await Promise.all(fresh.nodes.map((node) => connect(node, { application: 'test' })));
  try {
    for (const client of clients.slice(0, 2)) {
      await client.query(`create type mood as enum ('good')`);
      await client.query('alter table docs add column mood mood');
      await client.query('alter table chunks add column note text');
    }
    expect((await found(3)).map(({ joining }) => joining)).toEqual([false, false, true]);
    const { rows } = await clients[2]!.query(
      `select attrelid::regclass::text || '.' || attname as name from pg_attribute
        where attrelid in ('docs'::regclass, 'chunks'::regclass) and attnum > 3`,
    );
    expect(rows).toEqual([{ name: 'chunks.note' }]);
  } finally {
    await Promise.all(clients.map((client) => client.end()));
  }
});
