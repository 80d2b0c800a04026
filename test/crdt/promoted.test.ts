/** Operations on CRDT fields after a failover to a standby. */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { startCluster } from '../harness/cluster.ts';
import { identityOf, promote } from '../identity/copies.ts';

test('a promoted standby operates under its spare number, because writes under the old one are refused', async () => {
  await using cluster = await startCluster({ count: 1, servers: true, started: 'nodes' });
  const server = cluster.servers[0]!;
  await cluster.create('docs', { conflicts: { strategy: 'crdt', crdt: { likes: 'g-counter' } } });
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  const operate = async () =>
    (
      await cluster.query<{ origin: number }>(
        0,
        `select origin from pgquorum.crdt_change('docs', 'a', '{"likes": {"increment": 1}}')`,
      )
    )[0]!.origin;
  const { number, spare } = await identityOf(server);
  expect(await operate()).toBe(number);
  await server.stop();
  writeFileSync(join(server.dataDir, 'standby.signal'), '');
  await server.start();
  await promote(server);
  expect(await operate()).toBe(spare);
});
