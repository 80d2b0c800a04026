/** Faults of one database, caused by an administrator or an accident. */
import { appendFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { archiveSlotPattern } from '#core/model/names.ts';
import { query } from '#testing/query.pg.ts';
import { startServers, type TestNode, type TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { baseBackup, identityOf, promote } from '../../identity/copies.ts';
import type { Choice } from '../choice.ts';
import { surely, type Fault, type Target } from '../run.ts';

export const sessionsEnded: Fault<'server'> = async ({ server }) => {
  const sql = `select pg_terminate_backend(pid) from pg_stat_activity where application_name ~ '^pgquorum'`;
  await eventually('sessions are ended', async () => (await query(server, sql)).length > 0);
  return () => undefined;
};

/** Drops a random slot of the change log. Returns false if the node has no such slot at the moment. */
export async function dropSlot(node: TestNode, choice: Choice): Promise<boolean> {
  const sql = `select slot_name as slot from pg_replication_slots
    where database = current_database() and not temporary and slot_name !~ '${archiveSlotPattern}' order by 1`;
  const slots = await query<{ slot: string }>(node, sql);
  if (slots.length === 0) return false;
  const where = `from pg_replication_slots where slot_name = '${choice.of(slots).slot}'`;
  const drop = `select pg_terminate_backend(active_pid, 2000) ${where};
    select pg_drop_replication_slot(slot_name) ${where}`;
  // Retry on object_in_use (55006), because the reader of the slot may reconnect before the drop.
  await surely('the slot is dropped', () => query(node, drop), '55006');
  return true;
}

/**
 * Makes a fault from damage that forces a resync. The fault ends when a resync was reported and all edges are ready.
 */
const withResync =
  (damage: (target: Target) => Promise<unknown>): Fault =>
  async (target) => {
    const { run, cluster } = target;
    const sql = `select max(at)::text from pgquorum.event where type = 'resync'`;
    const lastResyncs = async () => JSON.stringify(await cluster.everywhere(sql));
    const before = await lastResyncs();
    run.isCopying = true;
    await damage(target);
    return async () => {
      await eventually('a resync is reported', async () => (await lastResyncs()) !== before);
      await cluster.caughtUp();
      await eventually('health reports no gap', async () => {
        const { problems } = await cluster.client().cluster.health();
        return !problems.some(({ code }) => code === 'edge_resync');
      });
      await cluster.ready();
      run.isCopying = false;
    };
  };

export const slotDropped = withResync(({ server, choice }) =>
  eventually('a slot is dropped', () => dropSlot(server, choice)),
);

export const publicationRemade = withResync(({ server }) => {
  const sql = `drop publication pgquorum;
    create publication pgquorum for table pgquorum.heartbeat with (publish = 'insert')`;
  return surely('the publication is made again', () => query(server, sql));
});

/**
 * Gives the node a synchronous standby. When the fault ends, the node is killed, and the standby is promoted at the
 * same address.
 */
export const failsOverAtEnd: Fault<'server'> = async ({ server }) => {
  const asSuper = <R extends object>(sql: string) => query<R>({ url: server.superUrl }, sql);
  const before = await identityOf(server);
  const others = await startServers({ count: 1 });
  const standby = others.nodes[0]!;
  await standby.stop('immediate');
  await baseBackup(server, standby.dataDir, ['--write-recovery-conf', '--no-sync']);
  appendFileSync(join(standby.dataDir, 'postgresql.auto.conf'), `cluster_name = 'standby'\n`);
  await standby.start();
  await asSuper(`alter system set synchronous_standby_names = 'standby'`);
  await asSuper('select pg_reload_conf()');
  const [now] = await asSuper<{ lsn: string }>('select pg_current_wal_lsn()::text as lsn');
  const sql = `select from pg_stat_replication where sync_state = 'sync' and flush_lsn >= '${now!.lsn}'`;
  await eventually('the standby is synchronous', async () => (await asSuper(sql)).length === 1);
  return async () => {
    await using _ = others;
    await server.kill9();
    await standby.stop();
    rmSync(server.dataDir, { recursive: true });
    renameSync(standby.dataDir, server.dataDir);
    writeFileSync(join(server.dataDir, 'postgresql.auto.conf'), '');
    await server.start();
    await promote(server);
    await eventually(
      'the node has a new number',
      async () => (await identityOf(server)).number !== before.number,
    );
  };
};

/**
 * Freezes the WAL sender from one node to another. Both nodes must still have their initial node numbers, because the
 * slot is found by these. Returns a function that lets it continue.
 */
export async function stopLog(from: TestServer, to: TestServer): Promise<() => void> {
  const edge = [from, to].map(({ name }) => name.slice(1)).join('_');
  const { pid } = await eventually('the change log is read', async () => {
    const sql = `select active_pid as pid from pg_replication_slots where active and slot_name ~ '_${edge}$'`;
    return (await query<{ pid: number }>(from, sql))[0];
  });
  return freezeSender(from, pid);
}

/** Freezes all WAL senders of a server, so that its next commits reach no other node and no broker. */
export const logsStopped: Fault<'server'> = async ({ server }) => {
  const sql = 'select active_pid as pid from pg_replication_slots where active';
  const senders = await query<{ pid: number }>(server, sql);
  const resumes = await Promise.all(senders.map(({ pid }) => freezeSender(server, pid)));
  return () => resumes.map((resume) => resume());
};

/** Freezes a WAL sender only while it waits for WAL. Then it holds no lock that other processes need. */
async function freezeSender(from: TestServer, pid: number): Promise<() => void> {
  await eventually('it is frozen while it waits', async () => {
    process.kill(pid, 'SIGSTOP');
    const sql = `select from pg_stat_activity where pid = $1 and wait_event ~* '^WalSenderWaitForWal$'`;
    const waiting = query({ url: from.superUrl }, sql, [pid]).then(({ length }) => length === 1);
    if (await Promise.race([waiting, sleep(5000, false, { ref: false })])) return true;
    process.kill(pid, 'SIGCONT');
    return false;
  });
  return () => process.kill(pid, 'SIGCONT');
}
