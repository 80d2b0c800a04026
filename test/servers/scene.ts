/** Three servers with a replicator, and a writer on each. Nothing is verified, so no loss is repaired unnoticed. */
import { expect } from '@jest/globals';
import { appendFileSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import { testDefinition } from '#testing/cluster.pg.ts';
import { query } from '#testing/query.pg.ts';
import { withServers, type ServersOptions, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { runCli, type Ended } from '../cli/run.ts';
import { AppProcess } from '../harness/processes.ts';
import { audit, baseBackup, identityOf, promote, settled, Writer, type Scene } from '../identity/scene.ts';

export interface Stage extends Scene {
  readonly cluster: string;
  readonly nodes: readonly NodeAddress[];
  /** The node that is upgraded or fails over. */
  readonly first: TestServer;
  /** A further server that is no node, if `major` lists four. */
  readonly standby: TestServer;
  readonly replicator: AppProcess;
  readonly logFile: string;
  readonly cli: (...args: string[]) => Promise<Ended>;
}

interface StageOptions extends Pick<ServersOptions, 'major'> {
  readonly brokers?: readonly string[];
}

/** Afterwards it checks that all nodes are equal, and have all acknowledged writes. */
export const withStage = (
  { major, brokers }: StageOptions,
  work: (stage: Stage) => Promise<void>,
): Promise<void> =>
  withServers({ major }, async ({ nodes: all, folder }) => {
    const servers = all.slice(0, 3);
    const nodes = servers.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const cluster = `up-${Math.random().toString(36).slice(2, 8)}`;
    await foundCluster({ nodes, cluster, log: brokers === undefined ? 'wal' : 'kafka' });
    await createCollection({ nodes, name: 'docs', definition: { ...testDefinition, shards: 4 } });
    const env = {
      PGQUORUM_NODES: JSON.stringify(nodes),
      PGQUORUM_CLUSTER: cluster,
      PGQUORUM_VERIFY_ROWS_PER_S: '0',
      ...(brokers === undefined ? {} : { PGQUORUM_KAFKA_BROKERS: brokers.join(',') }),
    };
    const logFile = join(folder, 'replicator.log');
    const replicator = new AppProcess('replicator', env, logFile);
    const writers = servers.map((server) => new Writer(server));
    const cli = (...args: string[]) => runCli(args, { env });
    const stage = {
      cluster,
      nodes,
      servers,
      writers,
      first: all[0]!,
      standby: all[3]!,
      replicator,
      logFile,
      cli,
    };
    try {
      replicator.start();
      await replicates(stage);
      await work(stage);
      await Promise.all(writers.map((writer) => writer.stop()));
      await audit(stage);
      replicator.checkRunning();
    } finally {
      await Promise.all([...writers.map((writer) => writer.stop()), replicator.kill('SIGKILL')]);
    }
  });

/** Waits for new writes of each writer, and returns the last key of each. */
export async function written({ writers }: Scene): Promise<string[]> {
  const before = writers.map(({ kept }) => kept.length);
  await eventually('all writers write', () => writers.every(({ kept }, at) => kept.length > before[at]! + 2));
  return writers.map(({ kept }) => kept.at(-1)!);
}

/** Waits until new writes of each node are on all nodes. */
export async function replicates(scene: Scene): Promise<void> {
  const keys = await written(scene);
  for (const server of scene.servers)
    await eventually(
      `${server.name} has ${keys.join(', ')}`,
      async () => (await query(server, 'select from docs where id = any($1)', [keys])).length === keys.length,
    );
  await settled(scene);
}

/** All that has made a node copy: resyncs, new slots of feeds, and gaps of single collections. */
export async function copiesOf({ servers, logFile }: Stage): Promise<string[]> {
  const sql = `select body ->> 'reason' as reason from pgquorum.event
    where type = 'resync' and body ->> 'happened' <> 'renumbered'`;
  const found = await Promise.all(servers.map((server) => query<{ reason: string }>(server, sql)));
  const gaps = readFileSync(logFile, 'utf8').match(/.*changes of a collection were missed.*/g) ?? [];
  return [...found.flat().map(({ reason }) => reason), ...gaps];
}

/** The standby has the passwords of its primary. */
export function standbyOf({ first, standby }: Stage): Pick<TestServer, 'url' | 'superUrl'> {
  const moved = (url: string): string => Object.assign(new URL(url), { port: standby.port }).href;
  return { url: moved(first.url), superUrl: moved(first.superUrl) };
}

export async function configure(
  server: Pick<TestServer, 'superUrl'>,
  settings: Readonly<Record<string, string>>,
): Promise<void> {
  for (const [name, value] of Object.entries(settings))
    await query({ url: server.superUrl }, `alter system set ${name} = '${value}'`);
  await query({ url: server.superUrl }, 'select pg_reload_conf()');
}

/** The settings of docs/operating/postgres-upgrades.md. */
export const onStandby = { hot_standby_feedback: 'on', sync_replication_slots: 'on' };
export const onPrimary = { synchronous_standby_names: 'standby1', synchronized_standby_slots: 'standby1' };

/** Starts a standby of the first node, with a physical slot and none of the further settings. */
export async function startStandby({ first, standby }: Stage): Promise<void> {
  await standby.stop('immediate');
  await baseBackup(first, standby.dataDir, ['-R', '--no-sync', '--create-slot', '--slot=standby1']);
  appendFileSync(join(standby.dataDir, 'postgresql.auto.conf'), `cluster_name = 'standby1'\n`);
  await standby.start();
}

/** Waits until the standby has all slots of the first node, and a token that was drawn with all settings. */
export async function untilMirrored(stage: Stage): Promise<void> {
  const [first, standby] = [stage.first, standbyOf(stage)];
  const slots = `select slot_name from pg_replication_slots where slot_type = 'logical' and not temporary order by 1`;
  await eventually('the standby has the slots', async () => {
    // An idle server would log the running transactions only every 15 seconds, and a slot advances with that record.
    await query({ url: first.superUrl }, 'select pg_log_standby_snapshot()');
    expect(await query(standby, slots)).toEqual(await query(first, slots));
    return (await query(standby, 'select from pgquorum.token where mirrored')).length > 0;
  });
}

/** Kills the first node, and promotes this data folder of its standby at its address. */
export async function failOver({ first, standby }: Stage, dataDir = standby.dataDir): Promise<void> {
  await first.kill9();
  await standby.stop();
  rmSync(first.dataDir, { recursive: true });
  renameSync(dataDir, first.dataDir);
  writeFileSync(join(first.dataDir, 'postgresql.auto.conf'), '');
  await first.start();
  await promote(first);
}

/** The replicator is frozen meanwhile, so the slots have changes that no peer has read. */
export async function failOverWithBacklog(stage: Stage): Promise<void> {
  const { first, replicator } = stage;
  const { spare } = await identityOf(first);
  replicator.signal('SIGSTOP');
  await written(stage);
  await failOver(stage);
  await written(stage);
  replicator.signal('SIGCONT');
  await eventually('the node has its spare number', async () => (await identityOf(first)).number === spare);
  await replicates(stage);
}
