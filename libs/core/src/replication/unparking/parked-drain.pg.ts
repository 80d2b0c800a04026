/**
 * Retries the parked changes of a node: changes of paused collections, of rows that were locked for long, and of rows
 * that waited for another row. When a change of a paused collection can be applied again, the pause ends. Parked
 * changes are stored on the node itself, so their origin need not be reachable.
 *
 * Each round first tries the transactions that are parked whole (transaction-drain.pg.ts), then the single changes,
 * which are parked without their transaction. Then it fetches the values that the remaining changes and the dead
 * letters have left out (whole-states.pg.ts).
 *
 * An advisory lock ensures that only one process retries the parked changes of a node.
 */
import type pg from 'pg';
import { keyText } from '../../model/changes/change.ts';
import { pauseTogether } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { isCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { applyTogether, deletesLast, type Obstacle } from '../apply/parking/apply-in-parts.pg.ts';
import { classifyFailure } from '../apply/parking/failure.ts';
import {
  storeDeadLetter,
  parkedLimit,
  pauseCollection,
  readFlows,
  readParked,
  removeParked,
  resumeCollection,
  oneTransactionLimit,
  type Flow,
  type ParkedChange,
} from '../apply/parking/parking.pg.ts';
import { reachedSql } from '../apply/reached.ts';
import { originPrefix } from '../../model/names.ts';
import { ApplySession } from '../apply/target/session.pg.ts';
import type { ForeignKeyActions } from '../apply/transaction/transaction.pg.ts';
import { findBlockingRow, noteClash } from './blocking-row.pg.ts';
import { DriftRecovery, type ParkedDrainOptions } from './drift-recovery.pg.ts';
import { IdleTime } from './idle-time.ts';
import { ParkedApplier } from './parked-applier.pg.ts';
import { TransactionDrain } from './transaction-drain.pg.ts';
import { wantsStateSql } from './whole-states.pg.ts';

const roundMsDefault = 500;
/**
 * The longest pause for a flow (the parked changes of one collection from one origin) in which all remaining changes
 * wait for missing rows. The pause is long because each attempt writes these changes and rolls them back.
 */
const backoffMaxMs = 60_000;
const otherWithinMsDefault = 60_000;
/**
 * After this fraction of `otherWithinMs`, a change that triggers foreign key actions, such as `on delete cascade`,
 * stops waiting. It is applied, and the actions run on this node. On other nodes, changes may be waiting for the rows
 * that are deleted here. So the actions must run before those nodes turn such changes into dead letters.
 */
const actingPart = 0.5;
/** A change that will soon be overdue is retried after this fraction of `otherWithinMs` at the latest. */
const dueSoonPart = 1 / 12;
const lockTimeoutMs = 1000;
/** For this fraction of `otherWithinMs`, a transaction that a constraint refuses is not split into rows. */
const wholePart = 1 / 12;
/** An edge lags if its last applied commit is older than this. */
const laggingMs = 120_000;
/**
 * Whether changes may still be missing here: a collection is paused, or an edge lags. A commit time in the future
 * counts as lag too: a clock was set back, so that time proves nothing.
 */
const laggingSql = `exists (select from pgquorum.pause)
  or exists (select from pgquorum.full_source s where (s.state <> 'ready' or not exists (
    select from pgquorum.progress p where p.origin = s.origin and p.log = s.log
      and p.commit_time > clock_timestamp() - interval '${laggingMs} milliseconds'
      and p.commit_time < clock_timestamp() + interval '${laggingMs} milliseconds')))`;
const factsSql = `select ${laggingSql} as "isLagging",
  (select coalesce(max(id), 0) from pgquorum.parked)::float8 as last`;
const firstTransactionSql = `select coalesce(min(transaction), 0)::float8 as first from pgquorum.parked
  where transaction > 0`;
const rowLost = 'the change has left out unchanged values, and no node has its whole row';
/** In an error message, the text after this separator contains keys, which must not be logged. */
const bothRows = ': the row with key ';
const anyWorkSql = `(exists (select from pgquorum.parked) or exists (select from pgquorum.pause)
  or exists (select from pgquorum.dead_letter w where ${wantsStateSql}))`;
/** Returns a row if this node has not yet applied the log of origin $1 up to the commit LSN $2. */
const behindSql = `select from pgquorum.progress p where p.origin = $1 and p.log <> 'capture'
  and ${reachedSql('p')} < $2::bigint`;

/** Runs until the signal aborts or something breaks. The caller starts it again. */
export async function drainParked(options: ParkedDrainOptions, signal: AbortSignal): Promise<void> {
  const taking = { beside: 'locks', onStandby: options.onHealthy } as const;
  const lock = await NodeLock.take(options.target.address, 'parked', signal, taking);
  if (lock === null) return;
  try {
    await new ParkedDrain(options, (client) => lock.join(client)).run(signal);
  } finally {
    await lock.release();
  }
}

class ParkedDrain {
  private readonly options: ParkedDrainOptions;
  private readonly join: (client: pg.Client) => Promise<void>;
  private readonly recovery: DriftRecovery;
  private readonly applier: ParkedApplier;
  private session: ApplySession | null = null;
  /** Origin -> the drain of its transactions. */
  private readonly transactions = new Map<number, TransactionDrain>();
  private readonly idle: IdleTime;
  /** The flows of the current round. */
  private flows: readonly Flow[] = [];
  /** The value of `idle.restarts` before the last round that has tried each waiting change on its own. */
  private triedAllAt: number | null = null;
  private triesEach = true;
  /** The ids of the changes that the current round has found overdue, and has left parked. */
  private overdue = new Set<string>();
  /**
   * The same for the last round that has tried each change. Only these become dead letters: when a change is first
   * found overdue, the change that it waits for may not have been tried on its own, or with its foreign key actions.
   */
  private overdueBefore: ReadonlySet<string> = new Set();
  /** Flow -> the time of its next attempt, and the length of the pause before that attempt. */
  private readonly backoffs = new Map<string, { readonly untilMs: number; readonly pauseMs: number }>();
  /** For the current flow: whether a change was applied, waits for another row, or waits to run foreign key actions. */
  private moved = false;
  private waits = false;
  private willAct = false;

  constructor(options: ParkedDrainOptions, join: ParkedDrain['join']) {
    this.options = options;
    this.join = join;
    this.recovery = new DriftRecovery(options);
    this.applier = new ParkedApplier(options);
    this.idle = new IdleTime(this.otherWithinMs);
  }

  async run(signal: AbortSignal): Promise<void> {
    await using checks = WorkChecks.on(this.options.target.address);
    try {
      while (!signal.aborted) {
        if (!(await this.round(checks, signal))) await pauseTogether(this.roundMs, signal);
      }
    } finally {
      await this.session?.close();
      await this.applier[Symbol.asyncDispose]();
    }
  }

  /** Returns true if the next round should follow at once. */
  private async round(checks: WorkChecks, signal: AbortSignal): Promise<boolean> {
    const { cluster, target, logger, onHealthy } = this.options;
    try {
      const isAny = await checks.isAny(anyWorkSql);
      onHealthy?.();
      if (!isAny) {
        await this.applier[Symbol.asyncDispose]();
        return false;
      }
      this.session ??= await ApplySession.open({
        node: target.address,
        application: `pgquorum parked ${target.name}`,
        originName: originPrefix(cluster, target.name),
        join: this.join,
      });
      const flows = await readFlows(this.session);
      if (flows.length > 0) await this.beginRound(flows);
      const hasMore = await this.tryTransactions(flows, signal);
      await this.tryFlows(flows, signal);
      return (await this.applier.wholeStates.store(this.session.client)) || hasMore;
    } catch (error) {
      if (classifyFailure(error).kind === 'fatal') throw error;
      logger.debug({ err: error }, 'the retry of parked changes was interrupted and will be repeated');
      await this.session?.close();
      this.session = null;
      return false;
    }
  }

  private async tryTransactions(flows: readonly Flow[], signal: AbortSignal): Promise<boolean> {
    const withTransactions = flows.filter(({ hasTransactions }) => hasTransactions);
    let hasMore = false;
    for (const [origin, ofOrigin] of Map.groupBy(withTransactions, (flow) => flow.origin)) {
      const drain =
        this.transactions.get(origin) ??
        new TransactionDrain({
          ...this.options,
          origin,
          recovery: this.recovery,
          applier: this.applier,
          roundMs: this.roundMs,
          wholeMs: wholePart * this.otherWithinMs,
          onPending: ({ order }) => this.idle.noteProgress(order),
        });
      this.transactions.set(origin, drain);
      if (await drain.round({ session: this.session!, flows: ofOrigin, signal })) hasMore = true;
    }
    if (hasMore) {
      const { rows } = await this.session!.run<{ first: number }>('first parked', firstTransactionSql, []);
      this.idle.noteProgress(rows[0]!.first);
    }
    return hasMore;
  }

  private async beginRound(flows: readonly Flow[]): Promise<void> {
    const { rows } = await this.session!.run<{ isLagging: boolean; last: number }>('late', factsSql, []);
    this.flows = flows;
    this.idle.beginRound({ ...rows[0]!, firstSingle: flows[0]!.firstSingle ?? Infinity });
  }

  /**
   * When the idle time restarts, the missing rows may have arrived. So no change is overdue until all waiting changes
   * were tried again, including those that are backing off.
   */
  private get triedAll(): boolean {
    return this.triedAllAt === this.idle.restarts;
  }

  /**
   * Whether a change has waited for another row for the fraction `part` of the allowed time, and that row can no longer
   * arrive. Everything that the origin wrote earlier has then been applied, or is parked here.
   */
  private async isOverdue(flow: Flow, parked: ParkedChange, part = 1): Promise<boolean> {
    if (!this.triedAll || !this.idle.hasLasted(part, Number(parked.id))) return false;
    if (monotonicMs() - parked.parkedAtMs < part * this.otherWithinMs) return false;
    return this.hasEarlierChanges(flow, parked);
  }

  /** Whether everything that the origin wrote before the change has been applied, or is parked here. */
  private async hasEarlierChanges(flow: Flow, parked: ParkedChange): Promise<boolean> {
    const values = [flow.origin, String(parked.commit.commitLsn)];
    return (await this.session!.run('behind', behindSql, values)).rows.length === 0;
  }

  private get roundMs(): number {
    return this.options.roundMs ?? roundMsDefault;
  }

  private get otherWithinMs(): number {
    return this.options.otherWithinMs ?? otherWithinMsDefault;
  }

  /** Tries one page of each flow, round-robin, because rows of one collection may wait for rows of another. */
  private async tryFlows(flows: readonly Flow[], signal: AbortSignal): Promise<void> {
    // Before a change becomes a dead letter, also try the flows that are backing off. They may hold the missing rows.
    if (this.overdue.size > 0 || (this.idle.hasLasted(actingPart) && !this.triedAll))
      for (const [name, { pauseMs }] of this.backoffs) this.backoffs.set(name, { untilMs: 0, pauseMs });
    const before = this.idle.restarts;
    this.triesEach = true;
    this.overdue = new Set();
    const tried = flows.filter((flow) => monotonicMs() >= (this.backoffs.get(nameOf(flow))?.untilMs ?? 0));
    let open = tried.map((flow) => ({ flow, after: '0' }));
    while (open.length > 0 && !signal.aborted) {
      const further: typeof open = [];
      for (const { flow, after } of open) {
        const parked = await readParked(this.session!, flow, after, parkedLimit);
        this.moved = false;
        this.waits = false;
        this.willAct = false;
        if (parked.length === 0) await this.endPause(flow);
        else if (await this.tryAll(flow, parked, signal)) further.push({ flow, after: parked.at(-1)!.id });
        this.backOff(flow);
      }
      open = further;
    }
    if (signal.aborted || tried.length < flows.length || !this.triesEach) return;
    this.triedAllAt = before;
    this.overdueBefore = this.overdue;
  }

  /** Doubles the pause of a flow in which no change could be applied. */
  private backOff(flow: Flow): void {
    const name = nameOf(flow);
    if (this.moved) this.backoffs.delete(name);
    else if (this.waits) {
      const isDueSoon = (this.willAct && !this.idle.isLagging) || this.idle.hasLasted(actingPart);
      const maxMs = isDueSoon ? dueSoonPart * this.otherWithinMs : backoffMaxMs;
      const pauseMs = Math.min(maxMs, 2 * (this.backoffs.get(name)?.pauseMs ?? this.roundMs / 2));
      this.backoffs.set(name, { untilMs: monotonicMs() + pauseMs, pauseMs });
    }
  }

  /** Ends the pause of a collection. While the flow has parked transactions, TransactionDrain does that instead. */
  private async endPause({ collection, origin, paused, hasTransactions }: Flow): Promise<void> {
    if (!paused || hasTransactions || !(await resumeCollection(this.session!, collection, origin))) return;
    this.options.logger.info({ collection, origin }, 'collection resumed');
  }

  /** Tries one page. Returns false if the whole flow must wait. */
  private async tryAll(flow: Flow, page: readonly ParkedChange[], signal: AbortSignal): Promise<boolean> {
    const obstacle = await this.apply(page);
    if (obstacle === null) {
      // End the pause now, although parked changes remain. New changes may then overtake them, which does no harm.
      // Under load, waiting until none is parked might never end.
      await this.endPause(flow);
      return true;
    }
    if (obstacle.kind === 'wait-for-other') return this.tryParts(flow, page);
    const left =
      obstacle.kind === 'operator'
        ? await this.recovery.recover(this.session!, { flow, parked: page }, signal)
        : null;
    return this.tryEach(flow, left ?? page);
  }

  /**
   * Rows that wait for one another are tried together. They are tried one by one only if the flow has waited before,
   * because other sessions may be writing the missing rows right now.
   */
  private async tryParts(flow: Flow, parked: readonly ParkedChange[]): Promise<boolean> {
    if (await this.tryTogether(flow, parked)) return true;
    const parts = deletesLast(parked);
    for (const part of parts) {
      if (parts.length > 1 && (await this.apply(part)) === null) continue;
      // A flow in which later changes are applied all the time never backs off.
      if (this.backoffs.has(nameOf(flow)) || this.idle.isOvertaken) {
        if (!(await this.tryEach(flow, part))) return false;
      } else {
        this.waits = true;
        this.triesEach = false;
      }
    }
    return true;
  }

  /**
   * Tries to apply more than one page of the flow in one transaction, because a page may contain only some of the
   * changes that must be applied together. Then tries them with the changes of the collection from other origins,
   * because a copied state is parked under the node that has sent it.
   */
  private async tryTogether(flow: Flow, page: readonly ParkedChange[]): Promise<boolean> {
    const all = await readParked(this.session!, flow, '0', oneTransactionLimit);
    if (all.length > page.length && (await this.apply(all)) === null) return true;
    const others = this.flows.filter(
      (other) => other !== flow && other.collection === flow.collection && other.firstSingle !== null,
    );
    const share = (max: number): number => Math.ceil(max / others.length);
    const more: ParkedChange[] = [];
    for (const other of others) {
      const limit = { changes: share(oneTransactionLimit.changes), bytes: share(oneTransactionLimit.bytes) };
      more.push(...(await readParked(this.session!, other, '0', limit)));
    }
    if (more.length === 0) return false;
    return (await this.apply([...all, ...more].toSorted((a, b) => Number(a.id) - Number(b.id)))) === null;
  }

  /** Applies all of these changes or none. Returns the reason if that fails. */
  private async apply(
    parked: readonly ParkedChange[],
    actions: ForeignKeyActions = 'wait',
  ): Promise<Obstacle | null> {
    const { target, logger } = this.options;
    const obstacle = await applyTogether(parked, {
      node: target.address,
      logger,
      retries: 0,
      session: () => this.session,
      apply: () => this.applier.apply(this.session!, parked, { lockTimeoutMs, actions }),
    });
    this.moved ||= obstacle === null;
    if (obstacle === null) for (const { id } of parked) this.idle.noteProgress(Number(id));
    return obstacle;
  }

  private async tryEach(flow: Flow, parked: readonly ParkedChange[]): Promise<boolean> {
    for (const row of parked) if (!(await this.tryOne(flow, row))) return false;
    return true;
  }

  private async tryOne(
    flow: Flow,
    parked: ParkedChange,
    actions: ForeignKeyActions = 'wait',
  ): Promise<boolean> {
    const obstacle = await this.apply([parked], actions);
    if (obstacle === null) return true;
    switch (obstacle.kind) {
      case 'retry':
      case 'too-slow':
        this.idle.noteProgress(Number(parked.id));
        return true;
      case 'needs-row':
        // If the origin was removed, no node can get the row any more, and the removal waits for this change.
        if (!this.applier.isAbsent(parked, flow.ended ? 0 : this.otherWithinMs)) return true;
        return this.deadLetter(parked, { ...obstacle, message: rowLost });
      case 'operator':
        // The removal of a node waits for its parked changes, so store a dead letter at once instead of pausing. The
        // dead letter can be replayed after the cause is repaired.
        if (flow.ended) return this.deadLetter(parked, obstacle);
        await pauseCollection(this.session!, flow.collection, flow.origin, obstacle);
        return false;
      case 'wait-for-other': {
        if (actions === 'wait' && obstacle.acts) {
          // A change that triggers the actions of foreign keys becomes a dead letter only after these actions were
          // tried, however late this round is.
          if (await this.isOverdue(flow, parked, actingPart)) return this.tryOne(flow, parked, 'version');
          this.willAct = true;
        } else {
          const message = await this.noteIfClash(flow, parked, obstacle);
          if (await this.isOverdue(flow, parked)) {
            if (this.overdueBefore.has(parked.id)) return this.deadLetter(parked, { ...obstacle, message });
            this.overdue.add(parked.id);
          }
        }
        this.waits = true;
        return true;
      }
      case 'poison':
        return this.deadLetter(parked, obstacle);
    }
  }

  /**
   * Notes a clash (clash.ts) if the change's unique value is still taken although no edge lags. Returns the message of
   * the obstacle. For a clash, the message also names the keys of both rows.
   */
  private async noteIfClash(
    flow: Flow,
    parked: ParkedChange,
    { sqlstate, message }: Obstacle,
  ): Promise<string> {
    if (!isCondition(sqlstate, 'unique_violation') || this.idle.isLagging) return message;
    if (!(await this.hasEarlierChanges(flow, parked))) return message;
    const other = await findBlockingRow(this.session!, parked.change);
    if (other === null) return message;
    await noteClash(this.session!, parked.change, other);
    return (
      `${message}${bothRows}${JSON.stringify(keyText(other.key))} exists here, and conflicts with the ` +
      `replicated row with key ${JSON.stringify(keyText(parked.change.key))}`
    );
  }

  private async deadLetter(parked: ParkedChange, failure: Obstacle): Promise<boolean> {
    const session = this.session!;
    await transaction(session.client, async () => {
      await storeDeadLetter(session, this.options.log, parked, failure);
      await removeParked(session, [parked.id]);
    });
    this.applier.forget(parked);
    this.options.logger.error(
      {
        collection: parked.change.collection,
        sqlstate: failure.sqlstate,
        reason: failure.message.split(bothRows)[0],
      },
      'a parked change cannot be applied here and was stored as a dead letter',
    );
    return true;
  }
}

const nameOf = ({ origin, collection }: Flow): string => `${origin} ${collection}`;
