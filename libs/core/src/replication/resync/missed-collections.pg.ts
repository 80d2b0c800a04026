/**
 * Copies collections that have missed changes (pgquorum.pause, `missed`) from their origin. Each collection is
 * independent: one that cannot be copied now records the reason, and is retried until it succeeds.
 *
 * Invariant: the pause of such a collection ends only after a complete copy. That copy must have begun after the last
 * time that changes were missed, and after these changes were visible on the origin.
 */
import type pg from 'pg';
import { classifyFailure } from '../apply/parking/failure.ts';
import { isPgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { StatePlace } from '../../model/changes/change.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { waitForRunningTransactions, withWaitSql } from './recreate-slot.pg.ts';

interface Missed {
  readonly collection: string;
  readonly times: string;
  /**
   * The progress of an unfinished copy, with the value of `times` (how often changes were missed) when the copy began.
   */
  readonly place: (StatePlace & { readonly times: string }) | null;
}

/** Copies a collection from `place` on. Reports each place that it reaches. */
export type CopyCollection = (
  collection: string,
  place: StatePlace,
  reached: (place: StatePlace) => Promise<void>,
) => Promise<void>;

const retryMs = { first: 500, max: 30_000 };

/** If the error concerns only one collection, returns its code and reason. Throws all other errors. */
export function ofCollection(cause: unknown, signal: AbortSignal): { code: string; reason: string } {
  if (signal.aborted || isUnreachable(cause)) throw cause;
  if (isPgquorumError(cause)) return { code: cause.code, reason: cause.detail };
  const failure = classifyFailure(cause);
  return {
    code: 'code' in failure ? failure.code : 'internal',
    reason: cause instanceof Error ? cause.message : String(cause),
  };
}

export class MissedCollections {
  readonly #origin: { readonly name: string; readonly number: number };
  readonly #logger: Logger;
  /** Collection -> the time of its next attempt, and the length of the pause before that attempt. */
  readonly #retries = new Map<string, { readonly untilMs: number; readonly pauseMs: number }>();

  constructor(origin: { readonly name: string; readonly number: number }, logger: Logger) {
    this.#origin = origin;
    this.#logger = logger;
  }

  /** The collections that may be tried now. */
  async due(control: pg.Client): Promise<readonly Missed[]> {
    const { rows } = await control.query<Missed>(
      // A collection that was dropped here needs no copy. If it is created again, it is copied in full.
      `with dropped as (
         delete from pgquorum.pause p using pgquorum.reconciled o
         where p.origin = $1 and p.missed and o.collection = p.collection and o.revision > 0
           and not exists (select from pgquorum.collection c where c.name = p.collection)
         returning p.collection
       )
       select p.collection, p.times::text, p.place from pgquorum.pause p
       where p.origin = $1 and p.missed and p.collection not in (select collection from dropped) order by 1`,
      [this.#origin.number],
    );
    return rows.filter(({ collection }) => monotonicMs() >= (this.#retries.get(collection)?.untilMs ?? 0));
  }

  /** Tries each due collection once. */
  async copy(
    { control, source }: { readonly control: pg.Client; readonly source: pg.Client },
    copyCollection: CopyCollection,
    signal: AbortSignal,
  ): Promise<void> {
    for (const missed of await this.due(control)) {
      const { collection } = missed;
      try {
        await this.#copyOne(missed, control, source, copyCollection, signal);
        this.#retries.delete(collection);
      } catch (cause) {
        const { code, reason } = ofCollection(cause, signal);
        const pauseMs = Math.min(
          retryMs.max,
          2 * (this.#retries.get(collection)?.pauseMs ?? retryMs.first / 2),
        );
        this.#retries.set(collection, { untilMs: monotonicMs() + pauseMs, pauseMs });
        const { rowCount } = await control.query(
          'update pgquorum.pause set code = $3, reason = $4 where collection = $1 and origin = $2 and missed and ' +
            '(code, reason) is distinct from ($3, $4)',
          [collection, this.#origin.number, code, reason.slice(0, 500)],
        );
        if (rowCount === 1)
          this.#logger.error(
            { collection, reason },
            'a collection cannot be copied: the copy will be retried',
          );
      }
    }
  }

  async #copyOne(
    { collection, times, place }: Missed,
    control: pg.Client,
    source: pg.Client,
    copyCollection: CopyCollection,
    signal: AbortSignal,
  ): Promise<void> {
    if (place === null) {
      const onWaiting = async (what: string | null): Promise<void> => {
        await control.query(
          `update pgquorum.pause set reason = ${withWaitSql('reason', '$3')}
            where collection = $1 and origin = $2 and missed`,
          [collection, this.#origin.number, what],
        );
      };
      await waitForRunningTransactions(source, signal, { node: this.#origin, onWaiting });
      await onWaiting(null);
    }
    const began = place?.times ?? times;
    await copyCollection(collection, place ?? { shard: 0, after: null }, async ({ shard, after }) => {
      await control.query(
        'update pgquorum.pause set place = $3 where collection = $1 and origin = $2 and missed',
        [collection, this.#origin.number, JSON.stringify({ times: began, shard, after })],
      );
    });
    const ended = await control.query(
      'delete from pgquorum.pause where collection = $1 and origin = $2 and missed and times = $3',
      [collection, this.#origin.number, began],
    );
    if (ended.rowCount === 1) this.#logger.info({ collection }, 'copied the missed changes of a collection');
    else
      await control.query(
        'update pgquorum.pause set place = null where collection = $1 and origin = $2 and missed',
        [collection, this.#origin.number],
      );
  }
}
