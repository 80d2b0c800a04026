/**
 * Finds the rows whose embedding must be offered to all replicas (tables/embedder-sql.ts), because users keep
 * writing them. The holder meets such a row again with the same text: its write was skipped, or has given way to a
 * concurrent write on some replica. A row that is forgotten here is only offered later.
 */
import type { Embedded, Offer } from './queue.pg.ts';

const rowsMax = 20_000;
/** A replica may have missed an offer, so the offer is repeated while the row waits. */
const offerAgainMs = 5000;
/** Limits the traffic while a long transaction locks many rows. The other rows get their turn in later rounds. */
const offersPerSecond = 200;

export interface Attempt extends Embedded {
  /** `blocked`: the first replica has lost a conflict of the row, and no other replica could write it. */
  readonly result: 'written' | 'skipped' | 'blocked';
}

export class ContendedRows {
  /** The rows of recent attempts, the oldest first. */
  readonly #rows = new Map<string, { wasAccepted: boolean; offeredAtMs: number }>();
  #budget = { untilMs: -Infinity, offers: 0 };

  /** Remembers the attempts, and returns the offers that are due. `target` names the collection and its column. */
  offersAfter(target: string, attempts: readonly Attempt[], nowMs: number): Offer[] {
    if (nowMs >= this.#budget.untilMs) this.#budget = { untilMs: nowMs + 1000, offers: offersPerSecond };
    const offers: Offer[] = [];
    for (const { key, digest, embedding, result } of attempts) {
      const name = JSON.stringify([target, key, digest]);
      const isContended = this.#rows.has(name) || result === 'blocked';
      const row = this.#rows.get(name) ?? { wasAccepted: false, offeredAtMs: -Infinity };
      this.#rows.set(name, row);
      row.wasAccepted ||= result === 'written';
      if (!isContended || nowMs < row.offeredAtMs + offerAgainMs || this.#budget.offers === 0) continue;
      this.#budget.offers--;
      row.offeredAtMs = nowMs;
      offers.push({ key, digest, embedding, wasAccepted: row.wasAccepted });
    }
    for (const oldest of this.#rows.keys()) {
      if (this.#rows.size <= rowsMax) break;
      this.#rows.delete(oldest);
    }
    return offers;
  }
}
