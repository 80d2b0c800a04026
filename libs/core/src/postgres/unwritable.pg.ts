/**
 * A node that answers, but cannot write, counts as down for writes and decisions. Every process asks the node itself
 * (pgquorum.unwritable in migrations/000008_replication.sql), so all of them agree. That function watches pgquorum's
 * own sessions to see whether writes fail or hang, above all the session that writes the heartbeat
 * (changelog/wal/heartbeat.pg.ts).
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import type { Unwritable } from './cluster-node.ts';

export type { Unwritable };

/** SQL: an Unwritable, or null if the node can write. */
export const unwritableSql = 'pgquorum.unwritable()';

const reasons: Readonly<Record<Unwritable, string>> = {
  read_only: 'it is read-only',
  disk_full: 'its disk is full',
  commits_hang: 'its commits hang',
};

export const cannotWrite = (node: string, why: Unwritable): PgquorumError =>
  new PgquorumError('node_cannot_serve', `node ${node} cannot write: ${reasons[why]}`);

export async function readUnwritable(client: pg.ClientBase): Promise<Unwritable | null> {
  return (await client.query<{ why: Unwritable | null }>(`select ${unwritableSql} as why`)).rows[0]!.why;
}

/** Throws `node_cannot_serve` if the node cannot write. */
export async function requireWritable(client: pg.ClientBase, node: string): Promise<void> {
  const why = await readUnwritable(client);
  if (why !== null) throw cannotWrite(node, why);
}
