/**
 * Checks whether a node may be read from. After a server start, changes written since then may leave the node only
 * after the database was confirmed to be the one that its peers remember (identity.ts). The confirmation usually takes
 * only moments, so readers wait for it.
 *
 * A confirmation holds only for the connection on which it was checked: the server may restart before the next
 * connection. So each reader checks on the connection that it reads from.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';

/** How long the confirmation may take after a server start before it is reported as a problem. */
const confirmedWithinMs = 10_000;
const confirmedPollMs = 50;
const answerWithinMs = 10_000;

type Named = Pick<ClusterNode, 'name' | 'number'>;

/**
 * Checks the confirmation early, on a new connection, to avoid starting work that would be refused later. Throws like
 * `requireConfirmedOn`.
 */
export async function requireConfirmed(node: ClusterNode, signal?: AbortSignal): Promise<void> {
  await withConnection(
    node.address,
    { application: 'pgquorum identity', patience: 'brief', answerWithinMs },
    (client) => requireConfirmedOn(client, node, signal),
  );
}

/**
 * Throws `not_ready` unless the node has the node number that the caller expects, and was confirmed to be the same
 * database since its server started.
 */
export async function requireConfirmedOn(
  client: pg.Client,
  node: Named,
  signal?: AbortSignal,
): Promise<void> {
  const notReady = (why: string) => new PgquorumError('not_ready', `node ${node.name}: ${why}`);
  const isConfirmed = async (): Promise<boolean> => {
    const { confirmed, problem } = await confirmationOf(client, node);
    if (!confirmed && problem !== null) throw notReady(problem);
    return confirmed;
  };
  if (!(await until(isConfirmed, { everyMs: confirmedPollMs, withinMs: confirmedWithinMs, stop: signal })))
    throw notReady(unconfirmed);
}

const unconfirmed =
  'its server was restarted, and the other nodes have not yet confirmed that it still has the same database';

/** SQL, with `n` as the row of pgquorum.node: whether the database was confirmed since its server started. */
export const confirmedSql = 'coalesce(n.started = pg_postmaster_start_time(), false)';

/** SQL, with `n` as the row of pgquorum.node: whether the database has all writes that it has acknowledged. */
export const hasAcknowledgedSql = `${confirmedSql} and not exists (select from pgquorum.resync r where r.went_back)
  and not exists (select from pgquorum.source s where s.awaited is not null
    and s.origin not in (select l.number from pgquorum.learner l))`;

async function confirmationOf(
  client: pg.Client,
  node: Named,
): Promise<{ confirmed: boolean; problem: string | null }> {
  const { rows } = await client.query<{ number: number; confirmed: boolean; problem: string | null }>(
    `select n.number, ${confirmedSql} as confirmed, n.identity_problem as problem from pgquorum.node n`,
  );
  const number = rows[0]?.number ?? 'none';
  if (number === (node.number as number)) return rows[0]!;
  throw new PgquorumError(
    'not_ready',
    `node ${node.name} now has the number ${number} instead of ${node.number}`,
  );
}
