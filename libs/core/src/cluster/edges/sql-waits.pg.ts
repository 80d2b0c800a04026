/**
 * The loop `sql-waits` of a replicator. It answers the calls of pgquorum.await_replicas on its node
 * (migrations/000018_sql_waits.sql).
 *
 * Each calling session draws a ticket from a sequence. The loop works in rounds. A round reads the last ticket that was
 * drawn, and then the WAL position. Invariant: this position covers the commits of all sessions up to that ticket. A
 * peer counts towards the consistency level if it has read the log up to that position, has all values of these
 * changes, and has flushed its WAL afterwards. The changes may be parked or dead letters: the peer passes them on if
 * this node is lost (replication/copy/set-aside.pg.ts).
 *
 * The query to a peer travels at the same time as the replicated commit, and waits on the peer until that commit is
 * applied. So a call takes one round trip. A waiting session asks again four times a second, so nothing here is
 * retried, and nothing has to survive a restart.
 */
import type pg from 'pg';
import { confirmedSql, mayHaveSkippedSql, publicationsIdSql } from '../../changelog/index.pg.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { clearTimer, monotonicMs, setTimer } from '../../platform/runtime.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { flushIfBehindSql } from '../../postgres/flush.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { edgesIndexSql } from '../../replication/apply/reached.ts';
import { beatSql, expediteSql } from '../../replication/index.pg.ts';
import { ControlConnections } from '../control/connections.pg.ts';
import { readTopology } from '../control/tables.pg.ts';
import { replicaSetsOf } from '../topology/edges.ts';
import { Tickets, waitLevels, type Round, type WaitLevel } from './tickets.ts';

export interface SqlWaitsOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly onAnswered: (level: WaitLevel, tookMs: number) => void;
}

const channel = 'pgquorum_wait';
/** The next round begins when a majority has answered, or after this time. So rounds overlap if the peers are far. */
const overlapMs = 20;
/**
 * A peer runs its queries in order, and each waits up to `waitMs`. At most `max` queries are open for each peer, so
 * that their waits together stay below the timeout of the connection.
 */
const queries = { max: 16, waitMs: 200 };
/** After a peer has reported a problem, it gets no queries for this time. */
const retryPauseMs = 200;
/**
 * How often a peer is asked to expedite its edge from this node, so that the edge advances its position without delay.
 * The effect of one request lasts a second.
 */
const expediteEveryMs = 400;
/** After this time without a call, the connections are closed. */
const idleMs = 300_000;

/**
 * SQL: the reason why this node cannot confirm a wait now, or null.
 * - After a restore, the positions that the peers have for this node's number belong to other commits.
 * - A new collection exists on the node a moment before the node has the topology that names its replicas.
 */
const ownProblemSql = `case
  when not ${confirmedSql} or n.former is not null or n.number <> $2
    then 'has not been confirmed since its server started'
  when ${mayHaveSkippedSql} then 'has tables that are not fully published'
  when exists (select from pgquorum.reconciled r left join pgquorum.topology_collection c on c.name = r.collection
    where r.revision > coalesce(c.revision, 0)) then 'does not know the replicas of a new collection yet' end`;

/**
 * Begins a round: reads the last ticket and the WAL position. It also writes a heartbeat, so that the peers get a
 * commit after that position. That commit flushes the WAL of this node.
 */
const roundSql = `with taken as materialized (
    select setval('pgquorum.wait_taken', w.ticket) as ticket
    from (select pg_sequence_last_value('pgquorum.wait_ticket') as ticket offset 0) w where w.ticket > $1
  ), beat as (${beatSql} and exists (select from taken))
  select k.ticket::float8, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::text as position,
    ${edgesIndexSql} as "edgesIndex", t.index::float8,
    ${publicationsIdSql} as publication, ${ownProblemSql} as problem
  from taken k, pgquorum.node n, pgquorum.topology t`;

/**
 * Waits on a peer for a position. It also compares the publications, because an edge takes some seconds to notice that
 * the publications of its origin were created again.
 */
const repeatedQuerySql = `select a.stored, a.problem, exists (select from pgquorum.source s
    where s.origin = $1 and s.log = 'wal' and s.publication <> $4) as "hasMissed"
  from pgquorum.await_stored($1::bigint, $2, $3, $5, ${queries.waitMs}) a`;
/** Runs on the peer after the wait: flushes its WAL, and returns the index of its topology. */
const flushedSql = `select t.index::float8, (select count(*) from (${flushIfBehindSql}) f) from pgquorum.topology t`;

const answerSql = (level: WaitLevel): string => `select setval('pgquorum.wait_${level}', $1)`;
const problemSql = `insert into pgquorum.wait_problem (node, ticket, problem) values ($1, $2, $3)
  on conflict (node) do update set ticket = excluded.ticket, problem = excluded.problem`;

interface Begun {
  readonly ticket: number;
  readonly position: string;
  readonly edgesIndex: number;
  readonly index: number;
  readonly publication: number | null;
  readonly problem: string | null;
}

interface PeerAnswer {
  /** The position that the peer has on disk, and the index of its topology. */
  readonly reached?: { readonly position: bigint; readonly index: number };
  /** With a problem, the position may still be enough for earlier rounds. */
  readonly problem: string | null;
}

interface Peer {
  readonly node: ClusterNode;
  queries: number;
  pausedUntilMs: number;
  expeditedAtMs: number;
  hasProblem: boolean;
}

/** Runs until the signal aborts or an error occurs. It sends no statement while nobody calls. */
export async function runSqlWaits(options: SqlWaitsOptions, schedule: Schedule): Promise<void> {
  await NodeLock.hold(options.node.address, 'sql waits', schedule, async (lock) => {
    await using waits = new SqlWaits(options);
    const ended = new AbortController();
    const signal = AbortSignal.any([schedule.signal, ended.signal]);
    signal.addEventListener('abort', () => waits.notice(), { once: true });
    lock.whenLost().catch((cause: unknown) => waits.fail(cause));
    try {
      await lock.listen(channel, () => waits.notice(), signal);
      await every({ ...schedule, signal }, () => waits.step(signal));
    } finally {
      ended.abort();
    }
  });
}

class SqlWaits implements AsyncDisposable {
  readonly #options: SqlWaitsOptions;
  readonly #connections = new ControlConnections([], { application: 'pgquorum sql waits' });
  readonly #tickets: Tickets;
  readonly #peers: readonly Peer[];
  /** The queries to peers that have no answer yet. They never reject. */
  readonly #asking = new Set<Promise<void>>();
  #lastTicket = 0;
  #mayHaveTickets = false;
  #failure: Error | undefined;
  #isDisposed = false;
  #onChange: (() => void) | undefined;

  constructor(options: SqlWaitsOptions) {
    this.#options = options;
    this.#tickets = new Tickets(options.node.name);
    const fresh = { queries: 0, pausedUntilMs: 0, expeditedAtMs: -Infinity, hasProblem: false };
    this.#peers = options.nodes.map((node) => ({ node, ...fresh }));
  }

  notice(): void {
    this.#mayHaveTickets = true;
    this.#onChange?.();
  }

  /** Records an error. The next call of `step` throws it. */
  fail(cause: unknown): void {
    this.#failure ??= cause as Error;
    this.notice();
  }

  /** Waits for a call of pgquorum.await_replicas, and begins a round for it. */
  async step(signal: AbortSignal): Promise<void> {
    if (!(await this.#waitFor(() => this.#mayHaveTickets, idleMs)))
      return this.#connections[Symbol.asyncDispose]();
    if (signal.aborted) return;
    if (this.#failure !== undefined) throw this.#failure;
    this.#mayHaveTickets = false;
    const { name, number } = this.#options.node;
    const [begun] = await this.#onOwn<Begun>('round', roundSql, [this.#lastTicket, number]);
    if (begun === undefined) return;
    // Sessions that draw a ticket during this statement may send no notification. So check for new tickets again in the
    // next step.
    this.#lastTicket = begun.ticket;
    this.#mayHaveTickets = true;
    if (begun.problem !== null) {
      await this.#onOwn('problem', problemSql, [name, begun.ticket, begun.problem]);
      return;
    }
    const round = { ticket: begun.ticket, position: BigInt(begun.position), beganMs: monotonicMs() };
    await this.#learnTopology(begun.index);
    this.#tickets.begin(round);
    const counting = this.#tickets.peers;
    for (const peer of this.#peers)
      if (
        counting.includes(peer.node.name) &&
        peer.queries < queries.max &&
        monotonicMs() >= peer.pausedUntilMs
      )
        this.#track(this.#ask(peer, round, begun));
    await this.#answer();
    await this.#waitFor(() => this.#tickets.isAnswered('quorum', round), overlapMs);
  }

  /** Returns false if the time is over first. */
  async #waitFor(condition: () => boolean, withinMs: number): Promise<boolean> {
    if (condition()) return true;
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const timer = setTimer(() => resolve(false), withinMs);
    this.#onChange = () => void (condition() && resolve(true));
    return promise.finally(() => clearTimer(timer));
  }

  #track(work: Promise<void>): void {
    const tracked: Promise<void> = work
      .catch((cause: unknown) => this.fail(cause))
      .finally(() => this.#asking.delete(tracked));
    this.#asking.add(tracked);
  }

  async #ask(peer: Peer, round: Round, begun: Begun): Promise<void> {
    const { name } = peer.node;
    peer.queries += 1;
    const answer = await this.#query(peer, round, begun).finally(() => (peer.queries -= 1));
    if (this.#isDisposed) return;
    const { reached } = answer;
    if (answer.problem !== null) peer.pausedUntilMs = monotonicMs() + retryPauseMs;
    if (reached !== undefined) {
      await this.#learnTopology(reached.index);
      this.#tickets.heard(name, reached);
      await this.#answer();
    }
    const problem = answer.problem ?? (reached?.position === round.position ? null : 'is behind');
    if (problem !== null) await this.#onOwn('problem', problemSql, [name, this.#lastTicket, problem]);
    else if (peer.hasProblem)
      await this.#onOwn('no problem', 'delete from pgquorum.wait_problem where node = $1', [name]);
    peer.hasProblem = problem !== null;
  }

  async #query(
    peer: Peer,
    { position }: Round,
    { edgesIndex, publication, index }: Begun,
  ): Promise<PeerAnswer> {
    const { name, number } = this.#options.node;
    try {
      const client = await this.#connections.on(peer.node.address);
      const expedites = monotonicMs() > peer.expeditedAtMs + expediteEveryMs;
      if (expedites) peer.expeditedAtMs = monotonicMs();
      // Three transactions, but one round trip.
      const [, [found], [flushed]] = await awaitAll([
        expedites ? rowsOf(client, 'expedite', expediteSql, [[name]]) : undefined,
        rowsOf<{ stored: string | null; problem: string | null; hasMissed: boolean }>(
          client,
          'query',
          repeatedQuerySql,
          [number, String(position), edgesIndex, publication, index],
        ),
        rowsOf<{ index: number }>(client, 'flushed', flushedSql, []),
      ]);
      const { stored, problem, hasMissed } = found!;
      if (stored === null) return { problem };
      if (hasMissed) return { problem: 'has missed changes' };
      // A peer that knows of no edge from this node answers with the greatest possible position. So limit the answer to
      // the position of this round.
      const reached = BigInt(stored) < position ? BigInt(stored) : position;
      return { reached: { position: reached, index: flushed!.index }, problem };
    } catch (cause) {
      if (!isDatabaseError(cause)) throw cause;
      return { problem: `does not answer (${connectionProblem(cause)})` };
    }
  }

  async #learnTopology(index: number): Promise<void> {
    if (index <= this.#tickets.index) return;
    const { name, address } = this.#options.node;
    const topology = await readTopology(await this.#connections.on(address));
    this.#tickets.useSets(topology.index, replicaSetsOf(topology, name));
  }

  async #answer(): Promise<void> {
    const storing = waitLevels.map(async (level) => {
      const round = this.#tickets.advance(level);
      if (round === undefined) return;
      await this.#onOwn(level, answerSql(level), [round.ticket]);
      this.#options.onAnswered(level, monotonicMs() - round.beganMs);
    });
    this.#onChange?.();
    await awaitAll(storing);
  }

  async #onOwn<R extends object>(name: string, text: string, values: unknown[]): Promise<R[]> {
    return rowsOf<R>(await this.#connections.on(this.#options.node.address), name, text, values);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isDisposed = true;
    await this.#connections[Symbol.asyncDispose]();
    await Promise.all(this.#asking);
    // An answer that was still being handled may have opened a connection again.
    await this.#connections[Symbol.asyncDispose]();
  }
}

async function rowsOf<R extends object>(
  client: pg.Client,
  name: string,
  text: string,
  values: unknown[],
): Promise<R[]> {
  return (await runPrepared<R>(client, { name, text, values })).rows;
}
