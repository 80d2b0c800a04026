/**
 * A node as the sink of a copy. It merges states with the same apply transaction as the change log, and so with the
 * same locks, compare-and-set and conflict records. If a user or an edge has locked a row, the sink waits only briefly,
 * and retries later.
 */
import { applyInParts, type Obstacle } from '../apply/parking/apply-in-parts.pg.ts';
import {
  storeDeadLetter,
  park,
  readSetAside,
  setAsideTables,
  type ApplyItem,
} from '../apply/parking/parking.pg.ts';
import { ApplySession } from '../apply/target/session.pg.ts';
import { applyTransaction } from '../apply/transaction/transaction.pg.ts';
import { keyText, type DataChange, type WriteChange } from '../../model/changes/change.ts';
import { emptyClock, includes, join, type Clock } from '../../model/clocks/clock.ts';
import { originPrefix } from '../../model/names.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { countRowByRow } from '../../platform/observability/row-by-row.ts';
import { until } from '../../platform/loops.ts';
import { jittered, monotonicMs, sleep, wallClockMs } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { RefusedState, StateBatch, StateSink, SinkResult } from './port.ts';

export interface NodeSinkOptions {
  readonly cluster: string;
  readonly source: ClusterNode;
  readonly target: ClusterNode;
  readonly application: string;
  readonly logger: Logger;
  /**
   * Set this only if the source has all data, and the target has lost these keys or never had them. Then states under
   * the purge horizon are merged too (see CopyRequest).
   */
  readonly copied?: boolean;
  /**
   * Whether the target keeps states that it cannot write now, as it keeps such changes from the source's log.
   * `waiting`: a state that waits for another row is parked, because that row may be copied later. `all`: in addition,
   * a state that is refused or could not be sent becomes a dead letter of the change log `log`.
   */
  readonly keeps?: { readonly kind: 'waiting' } | { readonly kind: 'all'; readonly log: string };
}

interface Left {
  readonly change: DataChange;
  readonly obstacle: Obstacle;
}

const lockTimeoutMs = 300;
const retries = 2;
/** How long to wait for a locked key before the copy fails. */
const keyWithinMs = 60_000;
const pauseMs = 300;

/** Uses one connection to the target, for one batch at a time. */
export class NodeSink implements StateSink {
  readonly #options: NodeSinkOptions;
  #session: ApplySession | null = null;

  constructor(options: NodeSinkOptions) {
    this.#options = options;
  }

  /**
   * Rejects if the node is unreachable, if the collection is different there (`schema_drift`), or if a key stays locked
   * (`timeout`).
   */
  async take(batch: StateBatch, signal: AbortSignal): Promise<SinkResult> {
    const counts = { written: 0, conflicts: 0 };
    const left = await this.#merge(batch, counts, signal);
    const keeps = this.#options.keeps?.kind;
    const waits = ({ obstacle }: Left): boolean => keeps !== undefined && obstacle.kind === 'wait-for-other';
    const waiting = left.filter(waits);
    const refused = left.filter((row) => !waits(row));
    const known = await this.#known(batch.collection, keeps === 'waiting' ? changesOf(left) : []);
    // A parked copy has no position, so the next writer would have to take it for an acknowledged commit.
    const unknown = waiting.filter(({ change }) => !known.has(change));
    if (unknown.length > 0) await this.#park(unknown);
    if (keeps === 'all') await this.#deadLetter(batch, refused);
    const stateOf = ({ change, obstacle }: Left): RefusedState => ({
      key: change.key,
      sqlstate: obstacle.sqlstate,
      reason: obstacle.message,
      isKnown: known.has(change),
    });
    return { ...counts, refused: refused.map(stateOf), waiting: waiting.map(stateOf) };
  }

  /** Returns the states whose writes the target has already got from change logs, and has set aside. */
  async #known(collection: string, states: readonly DataChange[]): Promise<Set<DataChange>> {
    if (states.length === 0) return new Set();
    const { client } = await this.session();
    const where = 'w.collection = $1 and w.key = any ($2) and w.position is not null and not w.lacks_row';
    const values = [collection, states.map(({ key }) => keyText(key))];
    const clocks = new Map<string, Clock>();
    const clockOf = ({ key }: DataChange): Clock => clocks.get(keyText(key)) ?? emptyClock;
    for (const table of setAsideTables)
      for (let after: string | undefined = '0'; after !== undefined;) {
        const page = await readSetAside(client, { table, after, where, values });
        for (const { change } of page)
          if (change.kind === 'write') clocks.set(keyText(change.key), join(clockOf(change), seenBy(change)));
        after = page.at(-1)?.id;
      }
    return new Set(
      states.filter((state) => state.kind === 'write' && includes(clockOf(state), seenBy(state))),
    );
  }

  /** Returns the changes that the target did not accept. */
  async #merge(
    { collection, changes }: StateBatch,
    counts: { written: number; conflicts: number },
    signal: AbortSignal,
  ): Promise<Left[]> {
    const deadline = monotonicMs() + keyWithinMs;
    let left = await this.#applyAll(changes, counts, signal);
    // Rows that exchange unique values can only be written together. If that fails too, each row is retried alone
    // below.
    if (left.length > 1)
      await this.#apply(changesOf(left), counts).then(
        () => (left = []),
        () => undefined,
      );
    // Retry every row once, because another row may have freed its unique value. Then retry only rows that are locked.
    const isNoneLocked = async (): Promise<boolean> => {
      const changesLeft = changesOf(left);
      left = [];
      for (const change of changesLeft) left.push(...(await this.#applyAll([change], counts, signal)));
      if (left.some(isLocked) && monotonicMs() > deadline)
        throw new PgquorumError(
          'timeout',
          `another transaction has locked a key of ${collection} on ${this.#options.target.name} for too long`,
        );
      return !left.some(isLocked);
    };
    if (left.some(isLocked)) await sleep(jittered(pauseMs), signal);
    await until(isNoneLocked, { everyMs: () => jittered(pauseMs), signal });
    return left;
  }

  async #applyAll(
    changes: readonly DataChange[],
    counts: { written: number; conflicts: number },
    signal: AbortSignal,
  ): Promise<Left[]> {
    const { target, logger } = this.#options;
    const left: Left[] = [];
    await applyInParts(changes, {
      node: target.address,
      logger,
      signal,
      retries,
      session: () => this.#session,
      apply: (part) => this.#apply(part, counts),
      reconnect: async (cause) => {
        await this.close();
        throw cause;
      },
      left: ([change], obstacle, cause) => {
        if (obstacle.kind !== 'operator') left.push({ change: change!, obstacle });
        else if (obstacle.sqlstate === null) throw cause;
        else throw new PgquorumError('schema_drift', `${target.name}: ${obstacle.message}`, { cause });
      },
    });
    signal.throwIfAborted();
    return left;
  }

  async #apply(
    changes: readonly DataChange[],
    counts: { written: number; conflicts: number },
  ): Promise<void> {
    const applied = await applyTransaction(await this.session(), {
      kind: 'copy',
      changes,
      lockTimeoutMs,
      mayLackData: this.#options.copied ?? false,
    });
    countRowByRow(this.#options.target.name, 'copy', applied.written);
    counts.written += applied.written;
    counts.conflicts += applied.conflicts;
  }

  get #commit(): ApplyItem['commit'] {
    return { origin: this.#options.source.number, commitTimeMs: wallClockMs(), commitLsn: 0n };
  }

  async #park(waiting: readonly Left[]): Promise<void> {
    const items = changesOf(waiting).map((change) => ({ change, commit: this.#commit }));
    await park(await this.session(), this.#options.source.number, items);
  }

  async #deadLetter({ collection, unsendable }: StateBatch, refused: readonly Left[]): Promise<void> {
    const { source, keeps, logger } = this.#options;
    if (keeps?.kind !== 'all' || refused.length + unsendable.length === 0) return;
    const session = await this.session();
    for (const { change, obstacle } of refused)
      await storeDeadLetter(session, keeps.log, { change, commit: this.#commit }, obstacle);
    const reason =
      `a value is too long for Postgres to send as text: shorten or delete the row on ${source.name}, then ` +
      'discard this dead letter';
    const change = { kind: 'gap', collection, reason } as const;
    const failure = { code: 'not_supported', sqlstate: null, message: reason };
    for (const key of unsendable)
      await storeDeadLetter(session, keeps.log, { change, key, commit: this.#commit }, failure);
    logger.error(
      { collection, keys: refused.length + unsendable.length },
      'some rows cannot be copied and were stored as dead letters',
    );
  }

  /** The session on the target. Other code may use it between two batches. */
  async session(): Promise<ApplySession> {
    const { cluster, target, application } = this.#options;
    return (this.#session ??= await ApplySession.open({
      node: target.address,
      application,
      originName: originPrefix(cluster, target.name),
    }));
  }

  async close(): Promise<void> {
    const session = this.#session;
    this.#session = null;
    await session?.close();
  }
}

const changesOf = (left: readonly Left[]): DataChange[] => left.map(({ change }) => change);

const isLocked = ({ obstacle }: Left): boolean => obstacle.kind === 'retry' || obstacle.kind === 'too-slow';

const seenBy = ({ seen, version }: WriteChange): Clock => seen ?? version.clock;
