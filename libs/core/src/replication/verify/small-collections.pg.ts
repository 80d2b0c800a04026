/**
 * Compares many small collections with one statement on each node. It reads the same versions as a full pass
 * (collection-pass.pg.ts), but can only conclude that a collection is equal and has nothing to purge. Every other
 * collection is left to a full pass. Anti-entropy calls `compareSmall` first.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../tables/definition.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isDatabaseError, isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { summarySql } from './digest-sql.ts';

export interface SmallOptions {
  /** The node whose share of the shards is compared. Null: all shards. */
  readonly me: ClusterNode | null;
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
}

export interface SmallFound {
  /** The nodes that took part. The position of `me` among them decides which shards `me` verifies. */
  readonly nodes: readonly ClusterNode[];
  /** The collections in which the shards that `me` verifies are equal, each with the number of versions compared. */
  readonly equal: ReadonlyMap<string, number>;
}

interface Summary {
  readonly collection: string;
  readonly keys: number;
  readonly digest: string | null;
}

const connection = { application: 'pgquorum verify', answerWithinMs: 30_000 };
const collectionsPerStatement = 100;
/**
 * The statement locks many tables. With this short timeout it gives up before the deadlock check of a user who waits
 * for one of these tables.
 */
const lockTimeoutMs = 100;

export async function compareSmall(
  { me, nodes: all, logger }: SmallOptions,
  tables: readonly CollectionTable[],
  signal: AbortSignal,
): Promise<SmallFound> {
  const opened = await Promise.allSettled(all.map(({ address }) => connect(address, connection)));
  const clients = opened.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
  const nodes = all.filter((_, at) => opened[at]!.status === 'fulfilled');
  const share =
    me === null
      ? { place: 0, of: 1 }
      : { place: nodes.findIndex(({ name }) => name === me.name), of: nodes.length };
  const equal = new Map<string, number>();
  const close = () => Promise.all(clients.map((client) => closeClient(client)));
  const abort = (): void => void close();
  signal.addEventListener('abort', abort, { once: true });
  try {
    for (const outcome of opened)
      if (outcome.status === 'rejected' && !isUnreachable(outcome.reason)) throw outcome.reason;
    if (nodes.length < 2 || share.place < 0) return { nodes, equal };
    const common = await onAllNodes(clients, tables);
    for (let at = 0; at < common.length; at += collectionsPerStatement) {
      signal.throwIfAborted();
      const parts = common.slice(at, at + collectionsPerStatement).map((table) => summarySql(table, share));
      for (const { collection, keys } of await equalOf(clients, parts.join(' union all '), logger))
        equal.set(collection, keys);
    }
    return { nodes, equal };
  } finally {
    signal.removeEventListener('abort', abort);
    await close();
  }
}

/**
 * Sets up the sessions, and returns the collections that exist on all nodes. A new collection reaches the nodes one
 * after the other, and a server would log an error for a missing table.
 */
async function onAllNodes(
  clients: readonly pg.Client[],
  tables: readonly CollectionTable[],
): Promise<CollectionTable[]> {
  const sql = `select set_config('lock_timeout', '${lockTimeoutMs}', false), set_config('jit', 'off', false),
    array(select c.name from pgquorum.collection c) as names`;
  try {
    const found = await awaitAll(clients.map((client) => client.query<{ names: string[] }>(sql)));
    const names = found.map(({ rows }) => new Set(rows[0]!.names));
    return tables.filter(({ collection }) => names.every((ofNode) => ofNode.has(collection)));
  } catch (cause) {
    if (!isDatabaseError(cause)) throw cause;
    // The passes over single collections (collection-pass.pg.ts) continue without the failing node, or report its
    // error.
    return [];
  }
}

async function equalOf(clients: readonly pg.Client[], sql: string, logger: Logger): Promise<Summary[]> {
  try {
    const found = await awaitAll(
      clients.map(async (client) => {
        return new Map((await client.query<Summary>(sql)).rows.map((row) => [row.collection, row]));
      }),
    );
    return [...found[0]!.values()].filter(
      ({ collection, digest }) =>
        digest !== null && found.every((other) => other.get(collection)?.digest === digest),
    );
  } catch (cause) {
    if (!isDatabaseError(cause)) throw cause;
    // A table is locked, or was dropped just now. The pass of its collection waits for it, or reports it.
    logger.debug({ err: cause }, 'small collections are compared one by one');
    return [];
  }
}
