/**
 * Waits until the change log has brought writes to one node, for requests that need the node's acknowledgement.
 *
 * A query that waits for the writes is sent to the node at once. The query travels while the change log carries the
 * writes, so it costs only one round trip. All queries are pipelined on one connection of the node's pool.
 *
 * A write has arrived when one transaction finds three things: the node has seen the write, remembers its request, and
 * expects the same replicas as the gateway. That transaction must also flush the WAL, because replication commits
 * without waiting for the disk.
 */
import type pg from 'pg';
import type { Node, Nodes } from '../../../nodes/index.pg.ts';
import { roundTripTo } from '../../../nodes/index.ts';
import type { CollectionTable } from '../../../tables/definition.ts';
import { inVersions } from '../../../tables/key-sql.ts';
import { hasIdSql } from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { statement, type NamedStatement } from '../../../tables/write-statements.ts';
import { mergedStateSql } from '../../../model/columns/state.ts';
import type { Clock } from '../../../model/clocks/clock.ts';
import { versionFrom, type Version, type VersionFields } from '../../../model/versioning/version.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '../../../platform/runtime.ts';
import { isConnectionError, isStalePlan } from '../../../postgres/classify.ts';
import { deadlineIn } from '../../../postgres/deadline.ts';
import { inOneAnswer } from '../../../postgres/driver/pipeline.pg.ts';
import { runPrepared, type Prepared, type Querying } from '../../../postgres/driver/statements.pg.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { answerTimeoutMs } from '../../../postgres/timeouts.ts';
import { expediteEveryMs, expediteSql } from '../../../replication/index.pg.ts';
import { expectAssigned, type ExpectedTopology } from '../expected-topology.ts';
import type { LogLatency } from '../log-latency.ts';
import type { AwaitedKey, AwaitedWrites, Arrived, Patient, Winner } from '../port.ts';
import { topologyCheck } from './topology-check.pg.ts';

interface Waiting extends AwaitedWrites {
  readonly latency: LogLatency;
  readonly beganMs: number;
  /** The nodes from which the caller needs acknowledgements. If this set has changed, the result is invalid. */
  readonly among: readonly Node[];
  readonly isPatient: boolean;
  /**
   * How long the query may wait on the node. It is 0 for a repeated query, which must not delay the queries behind it.
   */
  patienceMs: number;
  isOver: boolean;
  readonly end: (arrived: Arrived) => void;
}

/** The connection for the queries. It is held for as long as there are queries. */
interface Poller {
  /** Null until the pool has provided the connection. */
  client: pg.PoolClient | null;
  /** The times at which the unanswered queries were sent. */
  readonly askedAtMs: number[];
  /** Returns the connection to the pool, or closes it after an error. */
  readonly release: PromiseWithResolvers<void>;
  readonly cut: AbortController;
}

/**
 * The least time between two queries while the first is unanswered, because each query makes the node flush its WAL. A
 * near node answers within this time, so it gets one query at a time.
 */
const apartMs = 10;
const queriesMax = 200;
/** The most keys in one query. Further requests are left for the next query. */
const queryKeysMax = 1000;
/** A node that needs this much longer than expected for its answer may be gone. Then the writes are sent directly. */
const lateMs = 250;
/** A connection on which a query has waited this long is closed. */
const silentMs = 5000;
/** The connection is replaced after this time, even if it is always busy. */
const pollerMsMax = 1_800_000;

const nothing: Arrived = new Map();
const expediteStatement = statement(expediteSql);

export class ArrivalWatcher {
  readonly #node: Node;
  readonly #nodes: Nodes;
  readonly #logger: Logger;
  /** Requests whose query has not been sent yet. */
  readonly #next = new Set<Waiting>();
  /** By the number of the origin. */
  readonly #expeditedAtMs = new Map<number, number>();
  #poller: Poller | null = null;
  #timer: Timer | undefined;
  #isStarting = false;
  #isClosed = false;

  constructor(parts: { readonly node: Node; readonly nodes: Nodes; readonly logger: Logger }) {
    this.#node = parts.node;
    this.#nodes = parts.nodes;
    this.#logger = parts.logger;
  }

  /**
   * Resolves with the keys whose writes the node has on its disk. The caller must send the other keys directly: the log
   * is late, the node cannot be asked, or it knows another topology.
   */
  wait(writes: AwaitedWrites, latency: LogLatency, patient?: Patient): Promise<Arrived> {
    const beganMs = monotonicMs();
    const isPatient = patient !== undefined;
    if (this.#isClosed || !(isPatient || latency.isFast(beganMs))) return Promise.resolve(nothing);
    return new Promise((resolve) => {
      const end = (arrived: Arrived): void => {
        waiting.isOver = true;
        this.#next.delete(waiting);
        clearTimer(timer);
        resolve(arrived);
      };
      const { patienceMs } = latency;
      const among = this.#nodes.all;
      const waiting: Waiting = {
        ...writes,
        latency,
        beganMs,
        among,
        isPatient,
        patienceMs,
        isOver: false,
        end,
      };
      const timer = isPatient
        ? undefined
        : setTimer(() => this.#take(waiting, nothing), roundTripTo(this.#node) + patienceMs + lateMs);
      patient?.add(() => end(nothing));
      this.#enqueue(waiting);
    });
  }

  /** Requests that were committed together come in the same turn of the event loop, and share a query. */
  #enqueue(waiting: Waiting): void {
    if (waiting.isOver) return;
    if (this.#isClosed) return waiting.end(nothing);
    this.#next.add(waiting);
    if (this.#isStarting) return;
    this.#isStarting = true;
    setImmediate(() => {
      this.#isStarting = false;
      this.#proceed();
    });
  }

  /** Takes the connection, sends the next queries, or returns the connection. */
  #proceed(): void {
    clearTimer(this.#timer);
    const poller = this.#poller;
    if (poller === null) return this.#next.size > 0 ? this.#open() : undefined;
    if (poller.client === null) return;
    const { askedAtMs } = poller;
    if (askedAtMs.length === 0 && this.#next.size === 0) {
      this.#poller = null;
      return poller.release.resolve();
    }
    const nowMs = monotonicMs();
    const leftMs = (askedAtMs[0] ?? nowMs) + answerTimeoutMs(this.#node.address, silentMs) - nowMs;
    if (leftMs <= 0) return poller.cut.abort();
    const mayAsk = this.#next.size > 0 && askedAtMs.length < queriesMax;
    const waitMs = mayAsk ? (askedAtMs.at(-1) ?? -Infinity) + apartMs - nowMs : leftMs;
    if (waitMs > 0) {
      this.#timer = setTimer(() => this.#proceed(), waitMs);
      return;
    }
    // An error may concern only one collection, so each collection has its own query.
    for (const group of Map.groupBy(this.#takeNext(), ({ collection }) => collection).values())
      void this.#ask(poller, group);
    this.#proceed();
  }

  #takeNext(): Waiting[] {
    const taken: Waiting[] = [];
    let keys = 0;
    for (const waiting of this.#next) {
      if (keys >= queryKeysMax) break;
      keys += waiting.keys.length;
      taken.push(waiting);
      this.#next.delete(waiting);
    }
    return taken;
  }

  #open(): void {
    const poller: Poller = {
      client: null,
      askedAtMs: [],
      release: Promise.withResolvers(),
      cut: new AbortController(),
    };
    this.#poller = poller;
    const held = this.#node.run(deadlineIn(pollerMsMax, poller.cut.signal), (client) => {
      poller.client = client;
      this.#proceed();
      return poller.release.promise;
    });
    held.catch((cause: unknown) => {
      if (poller.client !== null) return; // the queries have reported it
      this.#poller = null;
      this.#giveUp([...this.#next], cause);
    });
  }

  async #ask(poller: Poller, asked: readonly Waiting[]): Promise<void> {
    const client = poller.client!;
    const { collection } = asked[0]!;
    const keys = asked.flatMap((waiting) => waiting.keys);
    poller.askedAtMs.push(monotonicMs());
    try {
      const expected = expectAssigned(collection, keys, this.#nodes);
      const [, arrived] = await awaitAll([
        this.#expedite(client, keys),
        waitForWrites(client, collection.table, keys, { expected, ...this.#limitsOf(asked) }),
      ]);
      for (const waiting of asked)
        if (waiting.among === this.#nodes.all) this.#take(waiting, arrived);
        else waiting.end(nothing);
    } catch (cause) {
      this.#giveUp(asked, cause);
      if (
        this.#poller === poller &&
        (isConnectionError(cause) || isStalePlan(cause) || poller.cut.signal.aborted)
      ) {
        this.#poller = null;
        poller.release.reject(cause);
      }
    }
    poller.askedAtMs.shift();
    this.#proceed();
  }

  /** Tells the edges that somebody waits. Otherwise they would pause between small transactions (lane-pause.ts). */
  async #expedite(client: Querying, keys: readonly AwaitedKey[]): Promise<void> {
    const nowMs = monotonicMs();
    const due = this.#nodes.all.filter(
      ({ number }) =>
        nowMs > (this.#expeditedAtMs.get(number) ?? -Infinity) + expediteEveryMs &&
        keys.some(({ dots }) => dots.some(({ origin }) => origin === number)),
    );
    if (due.length === 0) return;
    for (const { number } of due) this.#expeditedAtMs.set(number, nowMs);
    await runPrepared(client, { ...expediteStatement, values: [due.map(({ name }) => name)] });
  }

  /**
   * Returns how long a query may wait. The pipelined queries run one after the other on the node, so each also gets a
   * deadline on the node's clock. Otherwise their waits would add up.
   */
  #limitsOf(asked: readonly Waiting[]): WaitLimits {
    const { nowMs } = this.#node;
    const withinMs = Math.max(...asked.map(({ patienceMs }) => patienceMs));
    const aheadMs = roundTripTo(this.#node) / 2 + withinMs + lateMs / 2;
    return { withinMs, untilMs: nowMs === null ? null : nowMs + aheadMs };
  }

  /** Handles the result of a query for one request. `all` may also contain the keys of other requests. */
  #take(waiting: Waiting, all: Arrived): void {
    if (waiting.isOver) return;
    const { keys, latency, beganMs, isPatient, patienceMs } = waiting;
    const arrived = new Map(keys.filter((key) => all.has(key)).map((key) => [key, all.get(key)!]));
    const atMs = monotonicMs();
    const times = { atMs, tookMs: atMs - beganMs };
    if (arrived.size === keys.length) {
      if (patienceMs > 0) latency.arrived(times);
    } else if (isPatient) {
      waiting.patienceMs = 0;
      setTimer(() => this.#enqueue(waiting), times.tookMs / 8);
      return;
    } else latency.timedOut(times);
    waiting.end(arrived);
  }

  /** Ends the waits because the node could not be queried. This does not count as a slow change log. */
  #giveUp(asked: readonly Waiting[], cause: unknown): void {
    this.#logger.debug({ err: cause, node: this.#node.name }, 'a node does not say which writes it has');
    for (const waiting of asked) waiting.end(nothing);
  }

  /** Ends the waiting of all requests. */
  close(): void {
    this.#isClosed = true;
    clearTimer(this.#timer);
    for (const waiting of this.#next) waiting.end(nothing);
    this.#poller?.cut.abort();
  }
}

type WinnerColumns = Pick<Version, 'clock' | 'deleted' | 'request' | 'crdt'> & {
  readonly fields: VersionFields;
  readonly seen: Clock | null;
};

interface Found {
  /**
   * The writes that are not the winning version of their key, by their place in the query. The value is the winner, or
   * null if the node lacks the write.
   */
  readonly others: Readonly<Record<number, WinnerColumns | null>> | null;
}

/** $1 ids, $2 origins, $3 counters, $4 requests. `offset 0` keeps the planner from turning the lookups into joins. */
const foundStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select not bool_and(w.has) as lacks_any, bool_or(w.has) as has_any,
      jsonb_object_agg(u.place, case when w.has then jsonb_build_object(
          'fields', jsonb_build_array(v.epoch::text, v.hlc::text, v.origin, v.counter::text),
          'clock', v.clock, 'seen', v.seen, 'deleted', v.deleted, 'request', v.request,
          'crdt', ${mergedStateSql}) end)
        filter (where not w.has or (v.origin, v.counter) <> (u.origin, u.counter)) as others
    from unnest($1::text[], $2::smallint[], $3::bigint[], $4::uuid[]) with ordinality
      u(id, origin, counter, request, place)
    left join lateral (select * from ${versionTable(table)} v
      where ${hasIdSql(inVersions(table), 'v', 'u.id')} offset 0) v on true
    cross join lateral (select coalesce((coalesce(v.seen, v.clock) ->> u.origin::text)::bigint >= u.counter, false)
      and (u.request is null or (v.origin, v.counter) = (u.origin, u.counter) or exists (select from pgquorum.request r
        where r.collection = ${quoteText(table.collection)} and r.key = u.id collate "C" and r.request = u.request
        offset 0)) as has offset 0) w`,
  );

/** The parameters of `foundStatement`. The arrays are sent as text, which for a single write is shorter than binary. */
function valuesOf(keys: readonly AwaitedKey[]): unknown[] {
  const dots = keys.flatMap((key) => key.dots);
  const requests = keys.flatMap((key) => key.dots.map(() => key.request ?? null));
  return [
    keys.flatMap((key) => key.dots.map(() => key.id)),
    `{${dots.map(({ origin }) => origin).join()}}`,
    `{${dots.map(({ counter }) => counter).join()}}`,
    requests.every((request) => request === null) ? null : requests,
  ];
}

interface WaitLimits {
  readonly withinMs: number;
  /** A time on the clock of the node, in ms since 1970. */
  readonly untilMs: number | null;
}

/** A locked version table must not delay the queries about other collections for long. */
const settingsStatement = statement(
  `select set_config('lock_timeout', '50', true), set_config('plan_cache_mode', 'force_generic_plan', true)`,
);

/**
 * The query is a single statement, because each further statement would add about a hundred bytes of network traffic.
 * Its subqueries run from the inside out. The check of the topology takes a lock, so it comes after the wait. Then the
 * writes are looked up again, and the commit waits until those that were found are on disk. `pg_logical_emit_message`
 * causes that: it gives the transaction a record in the WAL, which its commit must flush with all earlier ones.
 */
function arrivalStatement(found: NamedStatement, check: Prepared): NamedStatement {
  const [ids, origins, counters, requests, withinMs, untilMs] = [1, 2, 3, 4, 5, 6].map(
    (place) => `$${check.values.length + place}`,
  );
  const wait = (until: string): string =>
    `pgquorum.wait_for_writes('${found.name}', ${ids}, ${origins}, ${counters}, ${requests}, ${until})`;
  const until = `least(clock_timestamp() + ${withinMs}::int * interval '1 ms',
    to_timestamp(${untilMs}::float8 / 1000))`;
  return statement(
    `select case when not (f.found).has_any or pg_logical_emit_message(true, 'pgquorum', 'flush') is not null
      then (f.found).others end as others
    from (select ${wait(`'-infinity'`)} as found
      from (${check.text}
        from (select ${wait(until)} from (${settingsStatement.text} offset 0) s offset 0) w
        offset 0) c
      offset 0) f`,
  );
}

/** The names of the statements that each connection has prepared for `wait_for_writes`. */
const preparedFor = new WeakMap<Querying, Set<string>>();

/**
 * `wait_for_writes` repeats a prepared statement until it finds the writes, because planning would cost more than the
 * check. This code runs the statement directly once on each connection, to prepare it. Running it directly more often
 * would be slow: the SQL function uses another search path, and each change of the path makes Postgres plan the
 * statement again.
 */
async function waitForWrites(
  client: Querying,
  table: CollectionTable,
  keys: readonly AwaitedKey[],
  { expected, withinMs, untilMs }: WaitLimits & { readonly expected: ExpectedTopology },
): Promise<Arrived> {
  const found = foundStatement(table);
  const check = topologyCheck(expected);
  const prepared = preparedFor.get(client) ?? new Set();
  const isNew = !prepared.has(found.name);
  const values = [...check.values, ...valuesOf(keys), Math.ceil(withinMs), untilMs && Math.ceil(untilMs)];
  const [, , { rows }] = await inOneAnswer(client, () =>
    awaitAll([
      isNew ? runPrepared(client, { ...settingsStatement, values: [] }) : undefined,
      isNew ? runPrepared(client, { ...found, values: valuesOf([]) }) : undefined,
      runPrepared<Found>(client, { ...arrivalStatement(found, check), values }),
    ]),
  );
  preparedFor.set(client, prepared.add(found.name));
  return arrivedOf(keys, rows[0]!);
}

/**
 * Looks up the writes in a transaction that has just merged their states. The merge has stored their request ids too,
 * so these ids are not checked.
 */
export async function findWrites(
  client: Querying,
  table: CollectionTable,
  keys: readonly AwaitedKey[],
): Promise<Arrived> {
  const values = valuesOf(keys.map((key) => ({ ...key, request: undefined })));
  return arrivedOf(keys, (await runPrepared<Found>(client, { ...foundStatement(table), values })).rows[0]!);
}

function arrivedOf(keys: readonly AwaitedKey[], { others }: Found): Arrived {
  const arrived = new Map<AwaitedKey, Winner | null>();
  let place = 0;
  for (const key of keys) {
    const found = key.dots.map((_, at) => others?.[place + at + 1]);
    place += found.length;
    if (!found.includes(null)) arrived.set(key, found[0] == null ? null : winnerFrom(found[0]));
  }
  return arrived;
}

const winnerFrom = ({ fields, seen, ...version }: WinnerColumns): Winner => ({
  version: versionFrom(fields, version),
  seen: seen ?? version.clock,
});
