/**
 * The loop `sql-waits` of a replicator. It answers the calls of pgquorum.await_replicas on its node
 * (migrations/000026_sql_waits.sql).
 *
 * Each calling session draws a ticket from a sequence. The loop reads the last ticket, waits for the replicas
 * (replica-waits.pg.ts), and stores the ticket as the answer. It uses the connection of its lock, so no answer outlives
 * a crash of the server, which resets the sequences. A waiting session draws again four times a second, so nothing has
 * to survive a restart of the loop.
 *
 * The answers for the levels `quorum` and `all` are in sequences. Calls with copies or zones are counted in the table
 * pgquorum.wait_demand instead, and answered in pgquorum.wait_answer.
 */
import { setMaxListeners } from 'node:events';
import { hasDemand, type Need } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { clearTimer, monotonicMs, setTimer } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { ReplicaWaits } from './replica-waits.pg.ts';
import { majority, needText } from './tickets.ts';

export interface SqlWaitsOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly onAnswered: (level: Consistency, tookMs: number) => void;
}

const channel = 'pgquorum_wait';
/** The next ticket is read when a wait has ended, or after this time. */
const overlapMs = 20;
/** If no session has asked for a need for this time, all its callers have given up. */
const abandonedMs = 1000;
/** How often the reasons for open waits are stored. */
const reportEveryMs = 100;
/** Limits the open waits of a need while a replica is down. A later ticket also answers the earlier ones. */
const openMax = 4096;

/** A session counts its call before it draws its ticket, so the counts are read afterwards. */
const takeSql = `select setval('pgquorum.wait_taken', w.ticket)::float8 as ticket,
    coalesce(pg_sequence_last_value('pgquorum.wait_calls_for_all'), 0)::float8 as "callsForAll",
    (select coalesce(json_agg(d), '[]') from pgquorum.wait_demand d) as demands
  from (select pg_sequence_last_value('pgquorum.wait_ticket') as ticket offset 0) w where w.ticket > $1`;
const answerDemandSql = `insert into pgquorum.wait_answer (ticket, level, copies, zones) values ($1, $2, $3, $4)
  on conflict (level, copies, zones) do update set ticket = excluded.ticket`;
const reportSql = `with earlier as (delete from pgquorum.wait_problem)
  insert into pgquorum.wait_problem (ticket, problem) select $1, unnest($2::text[])`;

/** Runs until the signal aborts or an error occurs. It sends no statement while nobody calls. */
export async function runSqlWaits(options: SqlWaitsOptions, schedule: Schedule): Promise<void> {
  await NodeLock.hold(options.node.address, 'sql waits', schedule, async (lock) => {
    await using waits = new SqlWaits(options, lock);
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

/** A need, with the number of times that sessions have asked for it. */
type Counted = Need & { readonly calls: number };

interface Taken {
  readonly ticket: number;
  readonly callsForAll: number;
  readonly demands: readonly Counted[];
}

/** The waits of one need. */
class Calls {
  readonly need: Need;
  readonly abandoned = new AbortController();
  askedAtMs = -Infinity;
  open = 0;

  constructor(need: Need) {
    this.need = need;
    setMaxListeners(openMax, this.abandoned.signal);
  }

  get areWanted(): boolean {
    return monotonicMs() < this.askedAtMs + abandonedMs;
  }
}

class SqlWaits implements AsyncDisposable {
  readonly #options: SqlWaitsOptions;
  readonly #lock: NodeLock;
  readonly #replicas: ReplicaWaits;
  /** These two are by `needText`. */
  readonly #calls = new Map<string, Calls>();
  readonly #counts = new Map<string, number>();
  #ticket = 0;
  #reported = { atMs: -Infinity, problems: 0 };
  #mayHaveTickets = false;
  #failure: Error | undefined;
  #onChange: (() => void) | undefined;

  constructor(options: SqlWaitsOptions, lock: NodeLock) {
    const { node, nodes } = options;
    this.#options = options;
    this.#lock = lock;
    this.#replicas = new ReplicaWaits({ node, nodes: () => nodes, application: 'pgquorum sql waits' });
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

  /** Waits for a call of pgquorum.await_replicas, and begins the waits for it. */
  async step(signal: AbortSignal): Promise<void> {
    const isBusy = this.#calls.values().some(({ open }) => open > 0);
    await this.#waitFor(() => this.#mayHaveTickets, isBusy ? reportEveryMs : null);
    if (signal.aborted) return;
    if (this.#failure !== undefined) throw this.#failure;
    if (this.#mayHaveTickets) await this.#take();
    for (const [text, calls] of this.#calls) {
      if (calls.open === 0 || (calls.areWanted && calls.open < openMax)) continue;
      calls.abandoned.abort();
      this.#calls.delete(text);
    }
    await this.#report();
  }

  async #take(): Promise<void> {
    this.#mayHaveTickets = false;
    const statement = { name: 'take ticket', text: takeSql, values: [this.#ticket] };
    const [taken] = (await this.#lock.query<Taken>(statement)).rows;
    if (taken === undefined) return;
    // Sessions that draw a ticket during this statement may send no notification. So check again in the next step.
    this.#mayHaveTickets = true;
    this.#ticket = taken.ticket;
    // Calls for a majority have no count of their own, so each ticket may be one.
    const levels: Counted[] = [
      { ...majority, calls: taken.ticket },
      { level: 'all', calls: taken.callsForAll },
    ];
    for (const need of [...levels, ...taken.demands]) {
      const text = needText(need);
      if (need.calls === (this.#counts.get(text) ?? 0)) continue;
      this.#counts.set(text, need.calls);
      if (!this.#calls.has(text)) this.#calls.set(text, new Calls(need));
      this.#calls.get(text)!.askedAtMs = monotonicMs();
    }
    const wanted = [...this.#calls.values()].filter(({ areWanted }) => areWanted);
    for (const calls of wanted) void this.#answer(calls, taken.ticket);
    await this.#waitFor(() => wanted.some(({ open }) => open === 0), overlapMs);
  }

  async #answer(calls: Calls, ticket: number): Promise<void> {
    const { level, copies, zones } = calls.need;
    const beganMs = monotonicMs();
    calls.open += 1;
    try {
      await this.#replicas.wait(level, calls.abandoned.signal, { copies, zones });
      await this.#lock.query(
        hasDemand(calls.need)
          ? { name: 'answer demand', text: answerDemandSql, values: [ticket, level, copies, zones] }
          : {
              name: `answer ${level}`,
              text: `select setval('pgquorum.wait_${level}', $1)`,
              values: [ticket],
            },
      );
      this.#options.onAnswered(level, monotonicMs() - beganMs);
    } catch (cause) {
      // A session finds out by itself that its demand has become impossible.
      if (cause !== calls.abandoned.signal.reason && !hasCode(cause, 'demand_impossible')) this.fail(cause);
    }
    calls.open -= 1;
    this.#onChange?.();
  }

  async #report(): Promise<void> {
    if (monotonicMs() < this.#reported.atMs + reportEveryMs) return;
    const { problems } = this.#replicas;
    if (problems.length + this.#reported.problems === 0) return;
    this.#reported = { atMs: monotonicMs(), problems: problems.length };
    await this.#lock.query(reportSql, [this.#ticket, problems]);
  }

  async #waitFor(condition: () => boolean, withinMs: number | null): Promise<void> {
    if (condition()) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = withinMs === null ? null : setTimer(resolve, withinMs);
    this.#onChange = () => void (condition() && resolve());
    await promise;
    clearTimer(timer);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#replicas[Symbol.asyncDispose]();
  }
}
