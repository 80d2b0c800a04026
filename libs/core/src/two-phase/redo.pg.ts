/**
 * Redoes a part of a committed transaction on one node: merges the node's share of the write set and writes the marker,
 * in one transaction. It may be repeated, also by several processes at once.
 *
 * The states of the write set are merged like replicated changes. So the states of a dropped collection are skipped,
 * and a state whose key was deleted and purged since becomes a conflict record.
 */
import type pg from 'pg';
import { wallClockMs } from '../platform/runtime.ts';
import type { NodeNumber } from '../model/clocks/dot.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { destroySocket } from '../postgres/driver/fields.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { classifyFailure } from '../replication/index.ts';
import { ApplySession, applyTransaction, park } from '../replication/index.pg.ts';
import type { Node } from '../nodes/index.pg.ts';
import { markersKeptMs, type WriteSet } from './port.ts';
import type { Topology } from '../topology/index.ts';
import { sharesOf, type DecidedPart, type Share } from './part-progress.ts';
import { statesOf } from './write-set.ts';

const writeSetSql = `select d.request, d.body_hash as "bodyHash", d.redo_answer as "redoAnswer",
    to_json(p.states) as states
  from pgquorum.transaction_part p join pgquorum.transaction_decision d on d.id = p.id where p.id = $1 and p.node = $2`;

/** Returns null if the decision was forgotten in the meantime. */
export async function readWriteSet(client: pg.ClientBase, part: DecidedPart): Promise<WriteSet | null> {
  const { rows } = await client.query<Omit<WriteSet, 'part' | 'states'> & { states: string[] }>(writeSetSql, [
    part.id,
    part.node,
  ]);
  return rows[0] === undefined ? null : { ...rows[0], part, states: rows.flatMap(statesOf) };
}

/**
 * Writes the marker. It overwrites a marker that says "not committed", which may have been written when a client asked
 * for the outcome of the transaction.
 */
const markSql = `insert into pgquorum.transaction_marker as m (id, node, is_committed, expires_at, redo_answer)
  values ($1, $2, true, clock_timestamp() + interval '${markersKeptMs} ms', $3)
  on conflict (id, node) do update
  set is_committed = true, expires_at = excluded.expires_at, redo_answer = $3 where not m.is_committed`;

/** Records the idempotency key. */
const recordSql = `insert into pgquorum.request_record (request, kind, name, body_hash, content)
  values ($1, 'commit', $2::text || ' redo', $3, $4) on conflict do nothing`;

const lockTimeoutMs = 500;

type RedoTarget = Pick<Node, 'address' | 'whenLost'>;

/** Opens one session to each node that needs a redo. */
export class Redoer implements AsyncDisposable {
  readonly #sessions = new Map<RedoTarget, ApplySession>();

  async redo(node: RedoTarget, writeSet: WriteSet, shares: readonly Share[]): Promise<void> {
    const { part, states } = writeSet;
    const session = await this.#sessionOn(node);
    const changes = states.filter((state) =>
      shares.some(
        ({ collection, shards }) => collection === state.collection && shards.includes(state.shard),
      ),
    );
    const request = { kind: 'delivery', ifDropped: 'skip', lockTimeoutMs } as const;
    const mark = () => this.#mark(session, writeSet, shares);
    const unregister = node.whenLost(() => destroySocket(session.client));
    try {
      await applyTransaction(session, { ...request, changes, sendStatements: mark });
    } catch (cause) {
      const { kind } = classifyFailure(cause);
      if (kind !== 'wait-for-other' && kind !== 'poison') throw cause;
      // A constraint refuses the rows. Park them like replicated changes. At worst they become dead letters.
      const commit = { origin: part.origin as NodeNumber, commitLsn: 0n, commitTimeMs: wallClockMs() };
      const items = changes.map((change) => ({ change, commit }));
      const sendStatements = () => awaitAll([park(session, part.origin, items), mark()]);
      await applyTransaction(session, { ...request, changes: [], sendStatements });
    } finally {
      unregister();
    }
  }

  /**
   * Writes the marker, and checks that the node knows that it holds the shards. A node that does not know this yet
   * would skip their states, and must not get the marker.
   */
  #mark(
    { client }: ApplySession,
    { part, request, bodyHash, redoAnswer }: WriteSet,
    shares: readonly Share[],
  ) {
    return awaitAll([
      ...shares.flatMap(({ collection, shards, epochs }) =>
        epochs === null
          ? []
          : client.query('select pgquorum.check_holders($1, $2, $3)', [collection, shards, epochs]),
      ),
      client.query(markSql, [part.id, part.node, redoAnswer]),
      request === null ? undefined : client.query(recordSql, [request, part.id, bodyHash, redoAnswer]),
    ]);
  }

  async #sessionOn(node: RedoTarget): Promise<ApplySession> {
    const options = { node: node.address, application: 'pgquorum redo', originName: null };
    if (!this.#sessions.has(node)) this.#sessions.set(node, await ApplySession.open(options));
    return this.#sessions.get(node)!;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#sessions.values()].map((session) => session.close()));
  }
}

/**
 * Finds the committed parts that this node may lack. pgquorum.check_settled refuses transactions while the node lacks
 * one of these parts.
 */
const lackingSql = `select p.id, p.node, min(p.origin) as origin, bool_and(p.is_finished) as "isFinished",
    json_agg(json_build_object('collection', p.collection, 'shards', p.shards)) as collections
  from pgquorum.transaction_part p, pgquorum.node own
  where case when p.node = own.name then p.origin < own.number else not p.is_finished end
    and not exists (select from pgquorum.transaction_marker m where m.id = p.id and m.node = p.node and m.is_committed)
  group by p.id, p.node having bool_or(p.collection = any ($1) and p.shards && coalesce($2, p.shards))`;

export interface TakenShards {
  readonly node: ClusterNode;
  readonly topology: Topology;
  readonly collections: readonly string[];
  /** Null: all shards. */
  readonly shards: readonly number[] | null;
  readonly signal: AbortSignal;
}

/**
 * For a node that takes over shards from a writer that may be gone: redoes the committed parts that it may lack, and
 * asks no other node. A finished part of another node is not redone: it has reached the replicas that were up, so the
 * caller can get it from them.
 */
export async function redoLacking(client: pg.ClientBase, taken: TakenShards): Promise<void> {
  const { node, topology, collections, shards, signal } = taken;
  const { rows } = await client.query<DecidedPart>(lackingSql, [collections, shards]);
  const target: RedoTarget = {
    address: node.address,
    whenLost: (cut) => {
      signal.addEventListener('abort', cut, { once: true });
      return () => signal.removeEventListener('abort', cut);
    },
  };
  await using redoer = new Redoer();
  for (const part of rows) {
    const writeSet = await readWriteSet(client, part);
    if (writeSet !== null) await redoer.redo(target, writeSet, sharesOf(topology, part).get(node.name) ?? []);
  }
}
