/**
 * Applies those transactions of an edge that contain schema changes. Rows and statements are applied in the order of
 * the origin, in one transaction together with the progress, however large that transaction is. The lanes are idle
 * meanwhile.
 *
 * A node that has replayed a schema change has it in its own log too. An edge from that node does not run the change,
 * but waits until the target has it. So no row arrives before the schema under which it was written.
 *
 * If a statement fails, everything is rolled back and the edge stops with the reason. The edge is then started again,
 * so it continues when the obstacle is gone.
 */
import type { EdgeStart } from '../../../changelog/index.pg.ts';
import { versionTable } from '../../../tables/trigger.ts';
import type { DataChange, LogBatch } from '../../../model/changes/change.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '../../../platform/runtime.ts';
import { destroySocket } from '../../../postgres/driver/fields.pg.ts';
import { keepAwake } from '../../../postgres/transaction.pg.ts';
import type { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { applyInParts, splitBatch } from '../parking/apply-in-parts.pg.ts';
import { park, recordMissed, type ApplyItem } from '../parking/parking.pg.ts';
import { collectionsOf } from '../parking/waits.ts';
import type { ApplyCounts } from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { applyTransaction } from '../transaction/transaction.pg.ts';
import { writeProgress, type ProgressWrite } from '../transaction/write-progress.pg.ts';
import {
  awaitEarlierRows,
  noteReached,
  obtain,
  runMissedSchemaChanges,
  type CatchUpOptions,
} from './catch-up.pg.ts';
import {
  awaited,
  beginSchemaTransaction,
  openSchemaSession,
  parseSchemaChange,
  readSchemaNumber,
  runSchemaChange,
  stoppedAt,
  type SchemaChangeRow,
} from './run.pg.ts';
import { authentic } from './signature.pg.ts';

export interface ReplayOptions extends CatchUpOptions {
  readonly log: string;
  readonly start: EdgeStart;
  readonly lock: NodeLock;
  readonly batchSize: number;
  /** See ProgressWrite. */
  readonly late: Pick<ProgressWrite, 'fence'>;
  readonly onApplied?: (counts: ApplyCounts, durationMs: number) => void;
}

interface OpenTransaction {
  readonly session: ApplySession;
  changes: number;
  /** Whether the transaction has run a statement that may have computed new values from existing rows. */
  hasAltered: boolean;
}

/**
 * Finds parked changes of the origin $1 for the tables $2; on a learner, those of all origins. A schema change must
 * wait for them. Paused collections do not count: their changes do not fit the table, and are fetched again when the
 * table is the same on both nodes.
 */
const parkedSql = `select c.name from pgquorum.collection c
  where format('%I.%I', c.table_schema, c.table_name) = any($2::text[])
  and exists (select from pgquorum.parked p where p.collection = c.name and p.transaction > 0
    and (p.origin = $1 or (select n.learners ? n.name from pgquorum.node n)))
  and not exists (select from pgquorum.pause u where u.collection = c.name and u.origin = $1 and not u.missed)`;

/**
 * How often a waiting transaction sends a keepalive. This is well below the idle timeout of a session that shares the
 * lock of an edge (postgres/node-lock.pg.ts).
 */
const awakeEveryMs = 2000;

/**
 * How long a session waits for the next schema change. Most tools commit each statement by itself, and a new session
 * costs several times as much as a statement: it must load the catalog, and compile our functions.
 */
const idleMsMax = 2000;

export class SchemaReplay {
  readonly #options: ReplayOptions;
  readonly #abort = (): void => void (this.#open !== null && destroySocket(this.#open.session.client));
  #open: OpenTransaction | null = null;
  #idle: { readonly session: ApplySession; readonly timer: Timer } | null = null;
  /** Set while the open transaction waits for its next batch, which a slow link may delay. */
  #awake: Disposable | undefined;
  /** The number of the schema change at which the edge stopped last time, or 0. */
  readonly #stoppedAt: number;

  constructor(options: ReplayOptions) {
    this.#options = options;
    this.#stoppedAt = stoppedAt(options.start.problem);
    options.signal.addEventListener('abort', this.#abort);
  }

  /**
   * Whether the target now has the schema change at which the edge stopped before. Until then health keeps showing that
   * problem, although the edge reads again.
   */
  async isPastProblem(): Promise<boolean> {
    return this.#stoppedAt === 0 || (await readSchemaNumber(this.#options.control)) >= this.#stoppedAt;
  }

  /**
   * Call this before the change log is read. If the edge needs a resync, this runs the schema changes that the target
   * has missed.
   */
  async start(): Promise<void> {
    if (this.#options.start.source.state === 'resync') await runMissedSchemaChanges(this.#options);
  }

  /** Whether the batch belongs to a transaction with a schema change. */
  takes({ changes }: LogBatch): boolean {
    return this.#open !== null || changes.some(({ kind }) => kind === 'schema');
  }

  async apply(batch: LogBatch): Promise<void> {
    this.#awake?.[Symbol.dispose]();
    let rows: DataChange[] = [];
    for (const change of batch.changes) {
      if (change.kind === 'write' || change.kind === 'conflict') rows.push(change);
      if (change.kind !== 'schema') continue;
      const row = await authentic(parseSchemaChange(change.row), this.#options);
      if (row === null) {
        this.#options.logger.error(
          { number: change.number },
          'skipped a forged schema change in the change log',
        );
        continue;
      }
      if (row.node !== this.#options.origin.name && this.#open === null) {
        await noteReached(row, this.#options);
        await obtain(row, this.#options);
      } else {
        if (this.#open === null) await this.#begin(row);
        await this.#applyRows(rows, batch);
        rows = [];
        await this.#run(row);
      }
    }
    await this.#applyRows(rows, batch);
    if (batch.position !== null) await this.#commit(batch, batch.position);
    else if (this.#open !== null) this.#awake = keepAwake([this.#open.session.client], awakeEveryMs);
  }

  /**
   * Begins the transaction. Missing earlier schema changes are obtained first, so that the transaction holds no locks
   * while it waits for them.
   */
  async #begin(row: SchemaChangeRow): Promise<void> {
    const { number } = row;
    if ((await readSchemaNumber(this.#options.control)) < number - 1)
      await runMissedSchemaChanges(this.#options, number - 1);
    await awaitEarlierRows(row, this.#options);
    await this.#transaction();
  }

  async #transaction(): Promise<OpenTransaction> {
    if (this.#open !== null) return this.#open;
    const { target, lock, start } = this.#options;
    const join = lock.join.bind(lock);
    const session =
      this.#takeIdle() ??
      (await openSchemaSession({ node: target.address, join, started: start.serverStarted }));
    this.#open = { session, changes: 0, hasAltered: false };
    await beginSchemaTransaction(session.client);
    return this.#open;
  }

  async #run(row: SchemaChangeRow): Promise<void> {
    const open = await this.#transaction();
    // The parked changes of a dropped table are discarded.
    const tables = Object.keys(row.fingerprint).filter(
      (table) => !row.tag.startsWith('DROP ') || row.fingerprint[table] !== null,
    );
    const values = [this.#options.origin.number, tables];
    const [parked] = (await open.session.client.query<{ name: string }>(parkedSql, values)).rows;
    if (parked !== undefined) throw awaited(row, `earlier changes of ${parked.name}, which are parked`);
    const hasRun = await runSchemaChange(open.session, this.#options.target.address, row);
    if (hasRun && row.tag === 'ALTER TABLE') open.hasAltered = true;
  }

  async #applyRows(changes: readonly DataChange[], commit: LogBatch): Promise<void> {
    const { batchSize, origin, target, logger } = this.#options;
    for (let at = 0; at < changes.length; at += batchSize) {
      const open = await this.#transaction();
      const { session } = open;
      const items = changes.slice(at, at + batchSize).map((change): ApplyItem => ({ change, commit }));
      open.changes += items.length;
      await applyInParts(items, {
        node: target.address,
        logger,
        retries: 2,
        session: () => session,
        apply: (part) =>
          this.#write(
            open,
            part.map(({ change }) => change),
          ),
        partsOf: (part, { kind }) =>
          kind === 'operator'
            ? [...Map.groupBy(part, ({ change }) => change.collection).values()]
            : splitBatch(part),
        // A row that does not fit the table may have been read from the origin after a later schema change. Record it
        // as missed, so that its collection is copied. Park all other failed rows.
        left: (part, { kind, message: reason }) =>
          kind === 'operator'
            ? recordMissed(session.client, {
                collection: part[0]!.change.collection,
                origin: origin.number,
                reason,
              })
            : park(session, origin.number, part),
      });
    }
  }

  async #write({ session, hasAltered }: OpenTransaction, changes: readonly DataChange[]): Promise<void> {
    const began = monotonicMs();
    const request = { kind: 'nested', changes } as const;
    let counts = await applyTransaction(session, request);
    if (hasAltered && counts.skipped > 0 && (await this.#distrustEarly(session, changes)))
      counts = await applyTransaction(session, request);
    this.#options.onApplied?.(counts, monotonicMs() - began);
  }

  /**
   * Handles writes that were made after a schema change, but reached the target before it, by a copy or a gateway. The
   * schema change may then have converted their values a second time, for example with `using price * 100`. So these
   * rows get a version from before the schema change, and are written or copied again. The target's own writes stay.
   * Returns true if any such rows were found.
   */
  async #distrustEarly(session: ApplySession, changes: readonly DataChange[]): Promise<boolean> {
    const { number: origin } = this.#options.origin;
    const counters = changes.flatMap((change) =>
      change.kind === 'write' && change.version.dot.origin === origin ? [change.version.dot.counter] : [],
    );
    if (counters.length === 0) return false;
    let isAny = false;
    for (const collection of collectionsOf(changes)) {
      const { rowCount } = await session.client.query(
        `update ${versionTable(await session.catalog.table(collection))} v
          set origin = $1::smallint, counter = $2::bigint, hlc = 0, seen = null, request = null, applied = true,
            clock = jsonb_build_object($1::smallint, $2::bigint)
          where not v.deleted and v.origin <> $3::smallint
            and (coalesce(v.seen, v.clock) ->> $1::smallint::text)::bigint > $2::bigint`,
        [origin, Math.min(...counters) - 1, session.localNumber],
      );
      if (rowCount === 0) continue;
      isAny = true;
      const reason = 'rows had arrived before the schema change that they follow';
      await recordMissed(session.client, { collection, origin, reason });
    }
    return isAny;
  }

  async #commit({ origin, commitLsn, commitTimeMs }: LogBatch, position: bigint): Promise<void> {
    if (this.#open === null) return;
    const { session, changes } = this.#open;
    const { number } = this.#options.origin;
    const watermark = {
      position,
      commitLsn: origin === number ? commitLsn : 0n,
      commitTimeMs,
      changes,
    };
    const { log, late } = this.#options;
    await writeProgress(session, { origin: number, log, watermark, fence: late.fence });
    await session.client.query('commit');
    failpoint('apply-committed');
    this.#open = null;
    if (session.isOld) await session.close();
    else this.#idle = { session, timer: setTimer(() => void this.#takeIdle()?.close(), idleMsMax) };
  }

  #takeIdle(): ApplySession | undefined {
    const idle = this.#idle;
    this.#idle = null;
    clearTimer(idle?.timer);
    // Other sessions may have changed the collections meanwhile.
    idle?.session.catalog.forgetAll();
    return idle?.session;
  }

  /** A transaction that is still open is rolled back. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#options.signal.removeEventListener('abort', this.#abort);
    this.#awake?.[Symbol.dispose]();
    const session = this.#open?.session ?? this.#takeIdle();
    this.#open = null;
    await session?.close();
  }
}
