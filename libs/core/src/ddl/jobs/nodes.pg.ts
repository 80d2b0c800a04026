/**
 * Connections to all nodes for a job that changes tables or indexes. If our process dies, the servers notice the closed
 * connections, cancel the statement, and roll back.
 */
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { jobWaits, type JobNode } from '../../jobs/job.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { sqlStateOf, isCondition } from '../../postgres/sqlstate.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { DecidedCollection } from '../../topology/index.ts';
import { readReconciled } from '../create/reconcile-collection.pg.ts';

export type OpenNode = Session<JobNode>;

/**
 * Runs `work` with a connection to each node, or to each that can be reached. The connections are closed when it ends,
 * or when the signal aborts.
 */
export async function withNodes<T>(
  nodes: readonly JobNode[],
  signal: AbortSignal,
  work: (open: readonly OpenNode[]) => Promise<T>,
  which: 'all' | 'live' = 'all',
): Promise<T> {
  await using sessions = new Sessions(nodes, { application: 'pgquorum ddl' });
  const open = await (which === 'live' ? sessions.onLive() : sessions.onAll('the statement needs all nodes'));
  const onAbort = (): void => void sessions.close();
  try {
    for (const { client } of open)
      await client.query('set client_connection_check_interval = 500').catch((cause: unknown) => {
        if (sqlStateOf(cause) === null) throw cause; // an SQL error: the server's platform lacks this setting
      });
    signal.addEventListener('abort', onAbort, { once: true });
    signal.throwIfAborted();
    return await work(open);
  } catch (cause) {
    signal.throwIfAborted();
    throw cause;
  } finally {
    signal.removeEventListener('abort', onAbort);
  }
}

/** Like `withNodes`, with the nodes that can be reached and have the collection as it is decided. */
export function withCurrentNodes<T>(
  { nodes, decided, signal }: { nodes: readonly JobNode[]; decided: DecidedCollection; signal: AbortSignal },
  work: (open: readonly OpenNode[]) => Promise<T>,
): Promise<T> {
  const { name, live, revision } = decided;
  if (live === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  const onCurrent = async (open: readonly OpenNode[]): Promise<T> => {
    const done = await awaitAll(open.map(({ client }) => readReconciled(client, name)));
    const current = open.filter((_, at) => done[at]!.revision >= revision);
    if (current.length === 0) waitForOthers(nodes, []);
    return work(current);
  };
  return withNodes(nodes, signal, onCurrent, 'live');
}

/**
 * Throws `jobWaits` if `open` lacks some of the nodes. The job then runs again later, until it has reached all nodes.
 */
export function waitForOthers(nodes: readonly JobNode[], open: readonly OpenNode[]): void {
  const away = nodes.filter(({ name }) => !open.some((node) => node.name === name)).map(({ name }) => name);
  if (away.length > 0)
    throw jobWaits(`${away.join(', ')} cannot take part now: the job continues there later`);
}

/**
 * Whether the message of an error with this SQLSTATE may contain values from rows, or from whatever an expression has
 * read.
 */
const isAboutValues = (sqlstate: string): boolean =>
  isCondition(sqlstate, 'any_data_exception', 'any_integrity_constraint_violation', 'any_plpgsql_error');

/**
 * Describes a failure on a node. Never shows data from rows: for an error about values, the text contains only the
 * SQLSTATE.
 */
export function failedOn(node: string, cause: unknown): string {
  const sqlstate = sqlStateOf(cause);
  if (sqlstate === null)
    return `${node}: ${isPgquorumError(cause) ? cause.detail : 'the connection was lost'}`;
  if ((cause as Error).message.endsWith('out of range for type halfvec'))
    return `${node}: an existing row has a value that is too large for half precision (SQLSTATE ${sqlstate})`;
  return isAboutValues(sqlstate)
    ? `${node}: existing rows do not allow the statement (SQLSTATE ${sqlstate})`
    : `${node}: ${(cause as Error).message} (SQLSTATE ${sqlstate})`;
}
