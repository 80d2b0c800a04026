/** Finds out whether a connection pooler runs in front of a server, and in which mode. */
import type pg from 'pg';
import { withConnection, type Server } from './connect.pg.ts';
import { announcedPid } from './driver/fields.pg.ts';
import { dryRun } from './transaction.pg.ts';

export type Pooler = 'none' | 'session' | 'transaction';

const connection = { application: 'pgquorum preflight', answerWithinMs: 5000, plain: true };
const poolerTries = 5;

/**
 * Detects a connection pooler. A server sends each new session the id of its process. A pooler sends an invented id
 * instead, by which it routes cancel requests. In transaction mode, a session also gets a different server process as
 * soon as another session uses its previous one.
 */
export async function poolerBetween(client: pg.Client, node: Server): Promise<Pooler> {
  if (await hasOwnProcess(client)) return 'none';
  try {
    return await withConnection(node, connection, async (other) => {
      for (let tries = 0; tries < poolerTries; tries++) {
        const before = await pidOf(client);
        const isShared = await dryRun(
          other,
          async () => (await pidOf(other)) === before || (await pidOf(client)) !== before,
        );
        if (isShared) return 'transaction';
      }
      return 'session';
    });
  } catch {
    return 'session'; // no second session could be used, so assume that the pooler is in session mode
  }
}

export const poolerAt = (node: Server): Promise<Pooler> =>
  withConnection(node, connection, (client) => poolerBetween(client, node));

const pidOf = async (client: pg.Client): Promise<number> =>
  (await client.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!.pid;

/** False behind a connection pooler. */
export const hasOwnProcess = async (client: pg.Client): Promise<boolean> =>
  announcedPid(client) === (await pidOf(client));
