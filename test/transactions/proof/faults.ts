/** Faults of the nodes. Each first kills a coordinator, so that it meets a transaction in doubt. */
import { appendFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { readMap } from '#core/collections/shard-map.pg.ts';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { withClient } from '../../guarantees/convergence/states.ts';
import { baseBackup, identityOf, promote } from '../../identity/scene.ts';
import type { Scene } from './scene.ts';

/** Returns the nodes, those with a prepared transaction first. */
async function inDoubtFirst(scene: Scene): Promise<TestServer[]> {
  const sql = `select coalesce(date_part('epoch', now() - min(prepared)), 0) as age from pg_prepared_xacts`;
  const ages = new Map<TestServer, number>();
  for (const server of scene.servers) ages.set(server, (await query<{ age: number }>(server, sql))[0]!.age);
  return scene.servers.toSorted((a, b) => ages.get(b)! - ages.get(a)!);
}

/** `whileDown` runs before the server starts again. */
export async function restartParticipant(
  scene: Scene,
  point: Failpoint,
  whileDown?: (server: TestServer) => Promise<unknown>,
): Promise<void> {
  await scene.killCoordinatorAt(point);
  const server = (await inDoubtFirst(scene))[0]!;
  await server.kill9();
  try {
    await whileDown?.(server);
  } finally {
    await server.start();
  }
  await scene.whole();
  scene.count('server killed');
}

/**
 * Replaces a node by its standby. A standby that is `behind` has stopped before the coordinator started, so the node
 * loses commits and prepared transactions.
 */
export async function failOver(
  scene: Scene,
  point: Failpoint,
  { server, standby: kind }: { readonly server: TestServer; readonly standby: 'synchronous' | 'behind' },
): Promise<void> {
  const before = await identityOf(server);
  await using others = await startServers({ count: 1 });
  const standby = others.nodes[0]!;
  await standby.stop('immediate');
  await baseBackup(server, standby.dataDir, ['--write-recovery-conf', '--no-sync']);
  if (kind === 'synchronous') await follow(server, standby);
  await scene.killCoordinatorAt(point);
  await server.kill9();
  await standby.stop();
  // The standby takes the address of the node.
  rmSync(server.dataDir, { recursive: true });
  renameSync(standby.dataDir, server.dataDir);
  writeFileSync(join(server.dataDir, 'postgresql.auto.conf'), '');
  await server.start();
  await promote(server);
  await eventually(
    'the node has a new number',
    async () => (await identityOf(server)).number !== before.number,
  );
  await scene.whole();
  scene.count(`failover, standby ${kind}`);
}

async function follow(primary: TestServer, standby: TestServer): Promise<void> {
  const asSuper = (sql: string) => query({ url: primary.superUrl }, sql);
  appendFileSync(join(standby.dataDir, 'postgresql.auto.conf'), `cluster_name = 'standby'\n`);
  await standby.start();
  await asSuper(`alter system set synchronous_standby_names = 'standby'`);
  await asSuper('select pg_reload_conf()');
  const [{ lsn }] = (await asSuper('select pg_current_wal_lsn()::text as lsn')) as [{ lsn: string }];
  const sql = `select from pg_stat_replication where sync_state = 'sync' and flush_lsn >= '${lsn}'`;
  await eventually('the standby is synchronous', async () => (await asSuper(sql)).length === 1);
}

/** In each collection, moves a shard away from the node that runs its transactions, unless a lease says otherwise. */
export async function moveShards(
  scene: Scene,
  point: Failpoint,
  collections: readonly string[],
): Promise<void> {
  await scene.killCoordinatorAt(point);
  const names = (await inDoubtFirst(scene)).map(({ name }) => name);
  const client = scene.client();
  for (const collection of collections) {
    const map = await withClient(scene.servers[0]!, (session) => readMap(session, collection));
    const place = ({ replicas }: (typeof map)[number]) => names.indexOf(replicas.toSorted()[0]!);
    const { shard, replicas } = map.toSorted((a, b) => place(a) - place(b))[0]!;
    const move = { from: replicas.toSorted()[0]!, to: names.findLast((name) => !replicas.includes(name))! };
    await client.jobs.wait(await client.cluster.moveShard(collection, shard, move), { deadlineMs: 300_000 });
    scene.count('shard moved');
  }
}

/** Hands all shards of a leased collection that a node holds to that node. */
export async function handOver(scene: Scene, point: Failpoint, collection: string): Promise<void> {
  await scene.killCoordinatorAt(point);
  const to = (await inDoubtFirst(scene)).at(-1)!.name;
  await scene.client().cluster.transferWriters(collection, { to, timeoutMs: 120_000 });
  scene.count('writers handed over');
}
