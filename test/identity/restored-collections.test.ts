/**
 * A node is restored from an old copy. Since that copy was made, collections were created and dropped. The node must
 * get the new collections. Dropped collections, and rows that were deleted and purged, must not return. The other nodes
 * keep their identity.
 */
import { expect, test } from '@jest/globals';
import { join } from 'node:path';
import { attachCollection } from '#features/attach/table/attach.pg.ts';
import { parseAttach } from '#core/ddl/existing/attach-request.ts';
import { detachCollection } from '#features/attach/table/detach.pg.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { copyFolder, identityOf } from './copies.ts';
import { impatient } from './writers.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { startCluster } from '../harness/cluster.ts';

const logs = await changeLogs(['wal']);
const shards = 2;

async function putBack(log: LogName): Promise<void> {
  const env = { ...impatient, PGQUORUM_TOMBSTONE_GRACE_MS: '0' };
  await using cluster = await startCluster({
    servers: true,
    log,
    gateways: 0,
    env,
    tuning: { verifyIntervalMs: 1000 },
  });
  const { replicator, servers } = cluster;
  const [first, second, third] = servers as [TestServer, TestServer, TestServer];
  const nodes = cluster.addresses();
  const write = (server: typeof first, table: string, prefix: string) =>
    query(
      server,
      `insert into ${table} (id, embedding) select '${prefix}' || n, '[1,2,3]' from generate_series(1, 50) n`,
    );
  const rows = async (table: string): Promise<(number | null)[]> =>
    Promise.all(
      servers.map(
        async (server) =>
          (
            await query<{ count: number }>(server, `select count(*)::int as count from ${table}`).catch(
              () => [{ count: null }],
            )
          )[0]!.count,
      ),
    );
  const settled = (table: string, count: number | null) =>
    eventually(`${count} rows of ${table} everywhere`, async () =>
      (await rows(table)).every((nodeCount) => nodeCount === count),
    );
  for (const name of ['reborn', 'other', 'gone', 'thinned']) {
    await cluster.create(name, { shards });
    for (const server of servers) await write(server, name, `old-${server.name}-`);
    await settled(name, 150);
  }
  for (const server of servers)
    await query(server, 'create table mine (id bigint primary key, embedding vector(3))');
  const request = parseAttach({ table: 'public.mine' }, { shards, strategy: 'lww' });
  await attachCollection({ nodes, name: 'mine', request });
  await query(first, `insert into mine values (1, '[1,2,3]')`);
  await settled('mine', 1);
  const copy = join(cluster.folder, 'copy');
  await second.stop();
  await copyFolder(second.dataDir, copy);
  await second.start();
  await query(first, `delete from thinned where id like 'old-n1-%'`);

  await eventually('collections can be dropped', async () => {
      await dropCollection({ nodes, name: 'reborn' });
      return true;
    }); // prettier-ignore
  for (const name of ['other', 'gone']) await dropCollection({ nodes, name });
  await detachCollection({ nodes, name: 'mine', waitMs: 200_000 });
  await cluster.create('reborn', { shards });
  await cluster.create('other', { shards, dimension: 2 });
  await cluster.create('fresh', { shards });
  for (const name of ['reborn', 'fresh']) await write(first, name, 'new-');
  await query(first, `insert into other (id, embedding) values ('new', '[1,2]')`);
  for (const name of ['reborn', 'fresh']) await settled(name, 50);
  await settled('other', 1);
  await eventually(
    'the tombstones are purged everywhere',
    async () => (await rows('pgquorum.version_thinned')).every((count) => count === 100),
    longWait,
  );
  // Nodes forget their identity nonces after a minute. Deleting the nonces makes the copy seem older than that.
  const before = await Promise.all([first, third].map(identityOf));
  for (const server of [first, third])
    await query(
      server,
      `delete from pgquorum.nonce t where t.at < (select max(at) from pgquorum.nonce) - interval '1 second'`,
    );

  await second.stop();
  await copyFolder(copy, second.dataDir);
  // The restored node still has the dropped collection `reborn`. A running replicator would replace that collection
  // before the test can write rows into it.
  await replicator.stop();
  await second.start();
  await write(second, 'reborn', 'late-');
  await replicator.start();
  await eventually(
    'it goes on under another number',
    async () => {
      const { number, confirmed } = await identityOf(second);
      return confirmed && number !== before[0]!.number && number > 3;
    },
    longWait,
  );
  await settled('reborn', 50);
  await settled('fresh', 50);
  await settled('other', 1);
  await settled('gone', null);
  // The restored node updates all its rows. This must not bring back the rows that were deleted and purged.
  await query(second, `update thinned set embedding = '[4,5,6]'`);
  await eventually('the update is everywhere', async () =>
    (await rows(`thinned where embedding = '[4,5,6]'`)).every((count) => count === 100),
  );
  await settled('thinned', 100);
  expect(await rows('pgquorum.conflict')).toEqual([0, 0, 0]);
  // The table of the detached collection stays on the node, but is no longer a collection.
  await settled('mine', 1);
  expect(await query(second, `select name from pgquorum.collection where name = 'mine'`)).toEqual([]);
  expect((await Promise.all([first, third].map(identityOf))).map(({ number }) => number)).toEqual(
    before.map(({ number }) => number),
  );
  // When these last writes have arrived everywhere, no older change is still on its way.
  for (const server of servers) await write(server, 'fresh', `end-${server.name}-`);
  await settled('fresh', 200);
  await settled('reborn', 50);
  await replicator.stop();
}

test.each(logs)(
  'a node that was put back gets the collections that there are now, and brings none back, through %s',
  putBack,
);
