/**
 * Waits until other nodes have the commits of a node on disk. The SQL port and pgquorum.await_replicas
 * (sql-waits.pg.ts) use it.
 *
 * Callers share rounds. A round reads the WAL position of the node. Invariant: a caller is answered only by a round
 * that began after its call. A peer counts towards the level, the copies and the zones if it has read the log up
 * to that position, has all values of these changes, and has flushed its WAL afterwards. The changes may be parked or
 * dead letters: the peer passes them on if the node is lost (replication/copy/set-aside.pg.ts).
 *
 * The query to a peer travels at the same time as the replicated commit, and waits on the peer until that commit is
 * applied. So a wait takes one round trip. No query is repeated: while somebody waits, further rounds begin.
 */
import type pg from 'pg';
import {
  confirmedSql,
  mayHaveSkippedSql,
  publicationsIdSql,
  skipFingerprintSql,
} from '../../changelog/index.pg.ts';
import { writerLease } from '../../tables/writers.ts';
import type { Demand, Need } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { activeSpan, type Span } from '../../platform/observability/tracing.ts';
import { PendingWork } from '../../platform/pending-work.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '../../platform/runtime.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { inOneAnswer } from '../../postgres/driver/pipeline.pg.ts';
import { runPrepared } from '../../postgres/driver/statements.pg.ts';
import { flushIfBehindSql } from '../../postgres/flush.pg.ts';
import { edgesIndexSql } from '../../replication/apply/reached.ts';
import { beatSql, expediteEveryMs, expediteSql } from '../../replication/index.pg.ts';
import { ControlConnections, readTopology } from '../../topology/index.pg.ts';
import type { Nodes } from '../../nodes/index.pg.ts';
import { countedNodes, nodeNamed, replicaSetsOf, type Topology } from '../../topology/index.ts';
import { majority, NearPeers, needText, Tickets, type Round } from './tickets.ts';

export interface ReplicaWaitsOptions {
  readonly node: ClusterNode;
  readonly nodes: () => readonly ClusterNode[];
  readonly application: string;
  /** Connections that were opened ahead. They then belong to this object. */
  readonly connections?: ControlConnections | undefined;
  /** Set this if the callers write no collection with a replication factor. */
  readonly ignoresShards?: boolean;
  /** A node counts only while it knows no other writer generation than this one. */
  readonly generation?: number;
  /**
   * The start of the node's server, as `extract(epoch from pg_postmaster_start_time())::text`. By default, the start
   * that the first round finds. Waits reject after another start, because a crash may have lost their commits.
   */
  readonly started?: string;
}

/**
 * A peer runs its queries in order, and each waits up to `waitMs`. At most `max` queries are open for each peer, so
 * that their waits together stay below the timeout of the connection.
 */
const queries = { max: 16, waitMs: 200 };
/** After a peer has reported a problem, it gets no queries for this time. */
const retryPauseMs = 200;
/** While somebody waits, a round begins at least this often. */
const repeatMs = 250;
/** After this time, a wait looks for its reason on the node itself. */
const slowMs = 1000;
/** After this time without a call, the connections are closed. */
const idleMs = 300_000;

/**
 * SQL: the reason why this node cannot confirm a wait now, or null.
 * - After a restore, the positions that the peers have for this node's number belong to other commits.
 * - A new collection exists on the node a moment before the node has the topology that names its replicas.
 */
const ownProblemSql = `case
  when not ${confirmedSql} or n.former is not null
    then 'has not been confirmed since its server started'
  when exists (select from pgquorum.reconciled r left join pgquorum.topology_collection c on c.name = r.collection
    where r.revision > coalesce(c.revision, 0)) then 'does not know the replicas of a new collection yet' end`;

/**
 * SQL, with `t` as the row of pgquorum.topology: how the leases of the node relate to a writer generation. A node that
 * has not yet applied the command that began the generation knows no later one either.
 */
const leasesSql = (generation: string): string => `case when ${generation}::bigint is null then 'agree'
  when t.current_since is distinct from pg_postmaster_start_time() then 'stale'
  when t.lease_index < ${generation} or exists (select from pgquorum.lease l where l.resource = '${writerLease}'
    and (l.details -> 'generation' ->> 'epoch')::bigint = ${generation}) then 'agree'
  else 'differ' end`;
type Leases = 'agree' | 'stale' | 'differ';

/**
 * Begins a round: reads the WAL position. It usually writes a heartbeat too. That commit flushes the WAL of this node,
 * and takes the peers past the position.
 *
 * With $2, there is no heartbeat if the WAL is on disk already. The position is then most likely the end of the
 * caller's commit. If not, the peers get it a little later with a keepalive. Kafka carries neither of these positions.
 * With $3, a caller has waited for long, so the round also asks whether Kafka is the reason.
 */
const roundSql = `with wal as materialized (select pg_current_wal_insert_lsn() as lsn),
  beat as (${beatSql} and (select pg_current_wal_flush_lsn() < w.lsn or not $2
    or exists (select from pgquorum.source s where s.log <> 'wal') from wal w))
  select (w.lsn - '0/0'::pg_lsn)::text as position, n.number,
    extract(epoch from pg_postmaster_start_time())::text as started, ${edgesIndexSql} as "edgesIndex", t.index::float8,
    ${skipFingerprintSql} as published, ${ownProblemSql} as problem, ${leasesSql('$1')} as leases,
    case when $3 then pgquorum.why_not_in_kafka() end as unfed
  from wal w, pgquorum.node n, pgquorum.topology t`;

/** The crash of a backend may lose commits, but keeps the start time of the server. It ends all connections. */
const runSql = `insert into pgquorum.server_run as r default values
  on conflict (only_row) do update set id = r.id returning r.id`;

const publishedSql = `select ${skipFingerprintSql} as fingerprint, ${publicationsIdSql} as publication,
  ${mayHaveSkippedSql} as "mayHaveSkipped"`;

/**
 * Waits on a peer for a position. It also compares the publications, because an edge takes some seconds to notice that
 * the publications of its origin were created again.
 */
const storedSql = `select a.stored, a.problem, exists (select from pgquorum.source s
    where s.origin = $1 and s.log = 'wal' and s.publication <> $4) as "hasMissed"
  from pgquorum.await_stored($1::bigint, $2, $3, $5, ${queries.waitMs}) a`;
/** Runs on the peer after the wait: flushes its WAL, and reads its topology and its leases. */
const flushedSql = `select t.index::float8, ${leasesSql('$1')} as leases,
  (select count(*) from (${flushIfBehindSql}) f) from pgquorum.topology t`;

interface Begun {
  readonly position: string;
  readonly number: number;
  readonly started: string;
  readonly edgesIndex: number;
  readonly index: number;
  readonly published: string;
  readonly problem: string | null;
  readonly leases: Leases;
  readonly unfed: string | null;
}

interface Published {
  readonly fingerprint: string;
  readonly publication: number | null;
  readonly mayHaveSkipped: boolean;
}

interface Stored {
  readonly stored: string | null;
  readonly problem: string | null;
  readonly hasMissed: boolean;
}

interface Peer {
  queries: number;
  pausedUntilMs: number;
  expeditedAtMs: number;
}

interface Waiter {
  readonly need: Need;
  /** The first round that may answer. */
  readonly ticket: number;
  readonly sinceMs: number;
  readonly span: Span | undefined;
  readonly end: (error?: Error) => void;
}

/** For a caller whose time is over. Returns null if Kafka is not the reason, or if the node does not say so at once. */
export async function whyNotInKafka(nodes: Nodes, name: string): Promise<string | null> {
  try {
    const found = await nodes
      .byName(name)
      ?.run(deadlineIn(300), (client) =>
        client.query<{ why: string | null }>('select pgquorum.why_not_in_kafka() as why'),
      );
    return found?.rows[0]!.why ?? null;
  } catch (cause) {
    if (!isDatabaseError(cause) && !isPgquorumError(cause)) throw cause;
    return null;
  }
}

/** Sends nothing while nobody waits, and holds one connection to each node. */
export class ReplicaWaits implements AsyncDisposable {
  readonly #options: ReplicaWaitsOptions;
  readonly #connections: ControlConnections;
  readonly #configured = new WeakSet<pg.Client>();
  readonly #tickets: Tickets;
  readonly #peers = new Map<string, Peer>();
  readonly #problems = new Map<string, string>();
  /** By `needText`, oldest first. No set is empty. */
  readonly #waiters = new Map<string, Set<Waiter>>();
  readonly #running = new PendingWork();
  /** Set while Kafka keeps the commits from all peers. */
  #unfed: string | null = null;
  #run: string | undefined;
  #started: string | undefined;
  readonly #lastRound = { ticket: 0, beganMs: -Infinity };
  readonly #near = new NearPeers();
  #published: Published | undefined;
  #wantedTicket = 0;
  #isBeginning = false;
  #timer: Timer | undefined;
  #failure: Error | undefined;

  constructor(options: ReplicaWaitsOptions) {
    this.#options = options;
    this.#connections =
      options.connections ?? new ControlConnections([], { application: options.application });
    this.#tickets = new Tickets(options.node.name);
    this.#started = options.started;
  }

  /**
   * Resolves when enough replicas have on disk all that the node had committed before the call. There is no time limit.
   * Rejects when the signal aborts, at disposal, or when no wait of this object can succeed any more. Rejects with
   * `demand_impossible` if the replicas are too few for the demand.
   */
  wait(level: Consistency, signal: AbortSignal, demand: Demand = {}): Promise<void> {
    const need = { ...demand, level };
    return new Promise((resolve, reject) => {
      signal.throwIfAborted();
      if (this.#failure !== undefined) throw this.#failure;
      const onAbort = (): void => waiter.end(signal.reason as Error);
      const alike = this.#waiters.get(needText(need)) ?? new Set();
      const waiter: Waiter = {
        need,
        ticket: this.#lastRound.ticket + 1,
        sinceMs: monotonicMs(),
        span: activeSpan(),
        end: (error) => {
          signal.removeEventListener('abort', onAbort);
          if (alike.delete(waiter) && alike.size === 0) this.#waiters.delete(needText(need));
          if (error === undefined) resolve();
          else reject(error);
        },
      };
      signal.addEventListener('abort', onAbort);
      this.#waiters.set(needText(need), alike.add(waiter));
      this.#wantedTicket = waiter.ticket;
      this.#schedule();
    });
  }

  /** Opens the connections ahead of the first wait. Never throws. */
  prepare(): void {
    const { node: own, nodes } = this.#options;
    for (const node of nodes()) this.#attempt(node.name, () => this.#on(node).then(() => null));
    // Each of these would cost the first wait a round trip, while applications wait for a new writer.
    this.#attempt(own.name, async () => {
      const client = await this.#connections.on(own.address);
      const [[published], topology] = await awaitAll([
        rowsOf<Published>(client, 'published', publishedSql, []),
        readTopology(client),
      ]);
      this.#published ??= published;
      this.#useSetsOf(topology);
      return null;
    });
    this.#schedule();
  }

  get isWaiting(): boolean {
    return this.#waiters.size > 0;
  }

  /** Why waits do not end now, as sentences. */
  get problems(): string[] {
    const counting = [this.#options.node.name, ...(this.#chosenPeers ?? this.#tickets.peers)];
    const isToBlame = (name: string, problem: string): boolean =>
      counting.includes(name) && !(this.isForKafka && problem === 'is behind');
    const ofNodes = [...this.#problems].flatMap(([name, problem]) =>
      isToBlame(name, problem) ? `Node ${name} ${problem}.` : [],
    );
    return [...(this.isForKafka ? [`${this.#unfed}.`] : []), ...ofNodes.sort()];
  }

  /** Whether the callers wait because Kafka does not take the commits. */
  get isForKafka(): boolean {
    return this.#unfed !== null && this.isWaiting;
  }

  /** Undefined: all peers. */
  get #chosenPeers(): readonly string[] | undefined {
    return this.#waiters.keys().every((text) => text === needText(majority)) ? this.#near.peers : undefined;
  }

  /** The oldest waiter of each need. */
  get #oldest(): Waiter[] {
    return [...this.#waiters.values()].map(([waiter]) => waiter!);
  }

  /** Begins a round if one is due, or sets the timer. */
  #schedule(): void {
    if (this.#isBeginning || this.#failure !== undefined) return;
    clearTimer(this.#timer);
    if (!this.isWaiting) {
      this.#timer = setTimer(() => this.#track(this.#connections[Symbol.asyncDispose]()), idleMs);
      return;
    }
    const last = this.#lastRound;
    const isWanted = this.#wantedTicket > last.ticket && !this.#problems.has(this.#options.node.name);
    const wantedMs = this.#tickets.isAnswered(last) ? 0 : this.#near.overlapMs;
    const [oldest] = this.#waiters.get(needText(majority)) ?? [];
    const nearForMs = this.#near.check(monotonicMs(), oldest?.sinceMs);
    const dueInMs = Math.min(last.beganMs + (isWanted ? wantedMs : repeatMs) - monotonicMs(), nearForMs);
    if (dueInMs > 0) {
      this.#timer = setTimer(() => this.#schedule(), dueInMs);
      return;
    }
    this.#isBeginning = true;
    last.beganMs = monotonicMs();
    this.#attempt(this.#options.node.name, () => this.#begin().finally(() => (this.#isBeginning = false)));
  }

  /** Runs work that returns the problem of a node, or null. Then answers the callers that it has satisfied. */
  #attempt(name: string, work: () => Promise<string | null>): void {
    const explain = (cause: unknown): string => {
      if (!isDatabaseError(cause)) throw cause;
      return `does not answer (${connectionProblem(cause)})`;
    };
    const finish = (problem: string | null): void => {
      if (problem === null) this.#problems.delete(name);
      else this.#problems.set(name, problem);
      if (problem !== null && problem !== 'is behind')
        this.#peer(name).pausedUntilMs = monotonicMs() + retryPauseMs;
      this.#answer();
      this.#schedule();
    };
    this.#track(work().catch(explain).then(finish));
  }

  #track(work: Promise<void>): void {
    this.#running.add(work.catch((cause: unknown) => this.#fail(cause as Error)));
  }

  async #begin(): Promise<string | null> {
    const { node, nodes, generation = null } = this.#options;
    const client = await this.#on(node);
    // Callers that have come in the meantime share this round.
    const ticket = (this.#lastRound.ticket += 1);
    const { beganMs } = this.#lastRound;
    const chosen = this.#chosenPeers;
    const isSlow = this.#oldest.some(({ sinceMs }) => beganMs > sinceMs + slowMs);
    const [begun] = await rowsOf<Begun>(client, 'round', roundSql, [
      generation,
      chosen !== undefined,
      isSlow,
    ]);
    if (begun === undefined) return 'has no topology yet';
    this.#unfed = begun.unfed;
    this.#started ??= begun.started;
    if (begun.started !== this.#started) return this.#giveUp(node, 'has restarted');
    if (begun.number !== node.number) return this.#giveUp(node, 'has taken a new number');
    const problem = this.#checkLeases(node, begun.leases) ?? begun.problem;
    if (problem !== null) return problem;
    if (this.#published?.fingerprint !== begun.published || this.#published.mayHaveSkipped)
      [this.#published] = await rowsOf<Published>(client, 'published', publishedSql, []);
    const { fingerprint, mayHaveSkipped, publication } = this.#published!;
    // If the tables were published again in between, the report of the gap may follow the position of this round.
    if (mayHaveSkipped || fingerprint !== begun.published) return 'has tables that are not fully published';
    const values = [node.number, begun.position, begun.edgesIndex, publication, begun.index];
    const round = { ticket, position: BigInt(begun.position), beganMs };
    await this.#learnTopology(begun.index);
    this.#tickets.begin(round);
    this.#refuseImpossible(ticket);
    for (const name of chosen ?? this.#tickets.peers) {
      const peer = this.#peer(name);
      const peerNode = nodes().find((candidate) => candidate.name === name);
      if (peerNode === undefined) this.#problems.set(name, 'has not been reached yet');
      else if (peer.queries < queries.max && monotonicMs() >= peer.pausedUntilMs) {
        peer.queries += 1;
        this.#attempt(name, () => this.#ask(peerNode, round, values).finally(() => (peer.queries -= 1)));
      }
    }
    return null;
  }

  /** `values` are the parameters of `storedSql`. */
  async #ask(peerNode: ClusterNode, { position }: Round, values: unknown[]): Promise<string | null> {
    const { node, generation = null } = this.#options;
    const peer = this.#peer(peerNode.name);
    const client = await this.#on(peerNode);
    const expedites = monotonicMs() > peer.expeditedAtMs + expediteEveryMs;
    if (expedites) peer.expeditedAtMs = monotonicMs();
    // One round trip. The notification needs a transaction of its own, because it is sent at the commit.
    const [, [[found], [flushed]]] = await awaitAll([
      expedites ? rowsOf(client, 'expedite', expediteSql, [[node.name]]) : undefined,
      inOneAnswer(client, () =>
        awaitAll([
          rowsOf<Stored>(client, 'query', storedSql, values),
          rowsOf<{ index: number; leases: Leases }>(client, 'flushed', flushedSql, [generation]),
        ]),
      ),
    ]);
    const { stored, problem, hasMissed } = found!;
    if (flushed === undefined) return 'has no topology yet';
    if (flushed.leases !== 'agree') return this.#checkLeases(peerNode, flushed.leases);
    if (stored === null) return problem;
    if (hasMissed) return 'has missed changes';
    // A peer that knows of no edge from this node answers with the greatest possible position. So limit the answer to
    // the position of this round. A lower position may still be enough for earlier rounds.
    const reached = BigInt(stored) < position ? BigInt(stored) : position;
    await this.#learnTopology(flushed.index);
    this.#tickets.heard(peerNode.name, { position: reached, index: flushed.index });
    return problem ?? (reached === position ? null : 'is behind');
  }

  #checkLeases(node: ClusterNode, leases: Leases): string | null {
    if (leases === 'differ') return this.#giveUp(node, 'knows that the writer has been replaced');
    return leases === 'stale' ? 'has not caught up with the leases since its server started' : null;
  }

  #peer(name: string): Peer {
    let peer = this.#peers.get(name);
    if (peer === undefined)
      this.#peers.set(name, (peer = { queries: 0, pausedUntilMs: 0, expeditedAtMs: -Infinity }));
    return peer;
  }

  async #on({ name, address }: ClusterNode): Promise<pg.Client> {
    if (this.#failure !== undefined) throw this.#failure;
    const client = await this.#connections.on(address);
    if (this.#configured.has(client)) return client;
    // Planning the statements takes longer than running them. If this fails, the next statement fails too.
    client.query('set plan_cache_mode = force_generic_plan').catch(() => undefined);
    const { node } = this.#options;
    if (name === node.name) {
      const [run] = await rowsOf<{ id: string }>(client, 'run', runSql, []);
      this.#run ??= run!.id;
      if (run!.id !== this.#run) this.#giveUp(node, 'has crashed');
    }
    this.#configured.add(client);
    return client;
  }

  async #learnTopology(index: number): Promise<void> {
    if (index <= this.#tickets.index) return;
    this.#useSetsOf(await readTopology(await this.#on(this.#options.node)));
  }

  #useSetsOf(topology: Topology): void {
    const { node, ignoresShards = false } = this.#options;
    const sets = ignoresShards
      ? [countedNodes(topology).map(({ name }) => name)]
      : replicaSetsOf(topology, node.name);
    this.#tickets.useSets(topology.index, sets, (name) => nodeNamed(topology, name)?.zone);
  }

  /** SQL has refused such a demand before the commit, unless the cluster has become smaller since. */
  #refuseImpossible(ticket: number): void {
    for (const { need } of this.#oldest) {
      const shortfall = this.#tickets.whyImpossible(need);
      if (shortfall === null) continue;
      const error = new PgquorumError('demand_impossible', `all replicas give only ${shortfall}`);
      for (const waiter of this.#waiters.get(needText(need))!) if (waiter.ticket <= ticket) waiter.end(error);
    }
  }

  #answer(): void {
    // The majority comes first, and is followed even if nobody waits for it, because it chooses the near peers.
    for (const need of [majority, ...this.#oldest.map((waiter) => waiter.need)]) {
      const round = this.#tickets.advance(need);
      if (round === undefined) continue;
      if (need === majority)
        this.#near.noteAnswer(this.#tickets.peersWith(round), round.beganMs, monotonicMs());
      for (const waiter of this.#waiters.get(needText(need)) ?? []) {
        if (waiter.ticket > round.ticket) break;
        waiter.span?.note({ 'pgquorum.nodes': this.#tickets.peersWith(round) });
        waiter.end();
      }
    }
    this.#tickets.forgetBefore(Math.min(...this.#oldest.map(({ ticket }) => ticket)));
  }

  #giveUp({ name }: ClusterNode, problem: string): string {
    this.#fail(
      new PgquorumError('write_outcome_unknown', `the commits cannot be confirmed: node ${name} ${problem}`),
    );
    return problem;
  }

  #fail(error: Error): void {
    this.#failure ??= error;
    clearTimer(this.#timer);
    for (const alike of this.#waiters.values()) for (const waiter of alike) waiter.end(this.#failure);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#giveUp(this.#options.node, 'is no longer watched by this process');
    await this.#connections[Symbol.asyncDispose]();
    await this.#running.ended();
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
