/** Three servers with a replicator, and a writer on each. Anti-entropy is off, so that it cannot hide lost writes. */
import { expect } from '@jest/globals';
import { appendFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { runCli, type Ended } from '../cli/run.ts';
import type { ClusterOptions } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { baseBackup, identityOf, promote } from '../identity/copies.ts';
import { audit, replicates, startWriting, written, type WrittenCluster } from '../identity/writers.ts';

export interface Stage extends WrittenCluster {
  /** The node that is upgraded or fails over. */
  readonly first: TestServer;
  /** An extra server that is not a node. It exists only with `spare: 1`. */
  readonly standby: TestServer;
  readonly replicator: Program;
  readonly cli: (...args: string[]) => Promise<Ended>;
}

/** Runs `work` on a new cluster. Then checks that all nodes are equal and have all acknowledged writes. */
export async function withStage(
  options: ClusterOptions,
  work: (stage: Stage) => Promise<void>,
): Promise<void> {
  await using writing = await startWriting({ ...options, env: { PGQUORUM_VERIFY_ROWS_PER_S: '0' } });
  const { cluster } = writing;
  const cli = (...args: string[]) => runCli(args, { env: cluster.env() });
  await work({
    ...writing,
    first: cluster.servers[0]!,
    standby: cluster.servers[3]!,
    replicator: cluster.replicator,
    cli,
  });
  await audit(writing);
}

/** The reasons why any node had to copy data: resyncs, new slots of feeds, and gaps in single collections. */
export async function copiesOf({ servers, cluster }: Stage): Promise<string[]> {
  const sql = `select body ->> 'reason' as reason from pgquorum.event
    where type = 'resync' and body ->> 'happened' <> 'renumbered'`;
  const found = await Promise.all(servers.map((server) => query<{ reason: string }>(server, sql)));
  const gaps = cluster.log.match(/.*changes of a collection were missed.*/g) ?? [];
  return [...found.flat().map(({ reason }) => reason), ...gaps];
}

/** The URLs of the standby. It has the passwords of its primary, so only the port differs. */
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

/** The settings of docs/operating/upgrades.md#upgrades-and-failovers-of-postgres. */
export const onStandby = { hot_standby_feedback: 'on', sync_replication_slots: 'on' };
export const onPrimary = { synchronous_standby_names: 'standby1', synchronized_standby_slots: 'standby1' };

/** Starts a standby of the first node with a physical slot, but without the settings `onStandby` and `onPrimary`. */
export async function startStandby({ first, standby }: Stage): Promise<void> {
  await standby.stop('immediate');
  await baseBackup(first, standby.dataDir, ['-R', '--create-slot', '--slot=standby1']);
  appendFileSync(join(standby.dataDir, 'postgresql.auto.conf'), `cluster_name = 'standby1'\n`);
  await standby.start();
}

/**
 * Waits until the standby has all logical slots of the first node, and an identity nonce that was created while commits
 * and the readers of failover slots waited for the standby.
 */
export async function untilMirrored(stage: Stage): Promise<void> {
  const first = stage.first;
  const standby = standbyOf(stage);
  const slots = `select slot_name from pg_replication_slots where slot_type = 'logical' and not temporary order by 1`;
  await eventually(
    'the standby has the slots',
    async () => {
      // An idle server would log the running transactions only every 15 seconds, and a slot advances with that record.
      await query({ url: first.superUrl }, 'select pg_log_standby_snapshot()');
      expect(await query(standby, slots)).toEqual(await query(first, slots));
      return (await query(standby, 'select from pgquorum.nonce where mirrored')).length > 0;
    },
    longWait,
  );
}

/** Kills the first node, and promotes the standby's data folder `dataDir` at the address of the first node. */
export async function failOver({ first, standby }: Stage, dataDir = standby.dataDir): Promise<void> {
  await first.kill9();
  await standby.stop();
  rmSync(first.dataDir, { recursive: true });
  renameSync(dataDir, first.dataDir);
  writeFileSync(join(first.dataDir, 'postgresql.auto.conf'), '');
  await first.start();
  await promote(first);
}

/** Fails over while the replicator is frozen, so that the slots have changes that no peer has read. */
export async function failOverWithBacklog(stage: Stage): Promise<void> {
  const { first, replicator, writers } = stage;
  const { spare } = await identityOf(first);
  replicator.signal('SIGSTOP');
  await Promise.all(writers.map((writer) => written(writer)));
  await failOver(stage);
  await Promise.all(writers.map((writer) => written(writer)));
  replicator.signal('SIGCONT');
  await eventually(
    'the node has its spare number',
    async () => (await identityOf(first)).number === spare,
    longWait,
  );
  await replicates(stage);
}
