/** The baseline: Postgres's own logical replication of one table between the same two nodes, in binary format. */
import { setTimeout as delay } from 'node:timers/promises';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { makePlainTable, type Pair } from './servers.ts';

export interface NativeReplication extends AsyncDisposable {
  /** Starts replication. Before this, all changes wait in the slot. */
  enable(): Promise<void>;
  /** From now on, a commit with `synchronous_commit = remote_apply` waits until the peer has it on disk. */
  synchronize(): Promise<void>;
}

/** `originUrl` is the address by which the peer reaches the origin. */
export async function replicateNatively(
  pair: Pick<Pair, 'origin' | 'peer' | 'atOrigin' | 'atPeer'>,
  table: string,
  index: CollectionDefinition['index'],
  originUrl = pair.origin.superUrl,
): Promise<NativeReplication> {
  const { origin, peer, atOrigin, atPeer } = pair;
  await makePlainTable(atOrigin, table, index);
  await makePlainTable(atPeer, table, index);
  await withClient(origin.superUrl, (client) =>
    client.query(`create publication native_${table} for table public.${table}`),
  );
  await withClient(peer.superUrl, (client) =>
    client.query(
      `create subscription native_${table} connection ${client.escapeLiteral(originUrl)}
        publication native_${table}
       with (binary = true, origin = none, copy_data = false, enabled = false)`,
    ),
  );
  return {
    enable: async () => {
      await withClient(peer.superUrl, (client) => client.query(`alter subscription native_${table} enable`));
    },
    synchronize: async () => {
      await withClient(peer.superUrl, (client) =>
        client.query(`alter subscription native_${table} set (synchronous_commit = local)`),
      );
      await withClient(origin.superUrl, async (client) => {
        await client.query(`alter system set synchronous_standby_names = 'native_${table}'`);
        await client.query(`alter system set synchronous_commit = local`);
        await client.query('select pg_reload_conf()');
        const isSynchronous = `select from pg_stat_replication where sync_state = 'sync' and state = 'streaming'
          and replay_lsn >= pg_current_wal_lsn()`;
        while ((await client.query(isSynchronous)).rowCount === 0) await delay(200);
      });
    },
    [Symbol.asyncDispose]: async () => {
      await withClient(peer.superUrl, async (client) => {
        await client.query(`alter subscription native_${table} disable`);
        await dropWhenIdle(() => client.query(`drop subscription native_${table}`));
      });
      await withClient(origin.superUrl, (client) => client.query(`drop publication native_${table}`));
      await atOrigin.query(`drop table public.${table}`);
      await atPeer.query(`drop table public.${table}`);
    },
  };
}

/** After the subscription was disabled, its walsender may still hold the slot for a moment (55006). */
async function dropWhenIdle(drop: () => Promise<unknown>): Promise<void> {
  for (let tries = 0; ; tries += 1) {
    try {
      await drop();
      return;
    } catch (cause) {
      if ((cause as { code?: string }).code !== '55006' || tries === 50) throw cause;
      await delay(100);
    }
  }
}
