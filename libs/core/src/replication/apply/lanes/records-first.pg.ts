/**
 * Stores the request records that an edge reads from the change log, before the lanes get the batches with these
 * records. So a node that has the rows of a transaction from the log also has the record of its request. And no
 * position is confirmed before the records up to that position are stored.
 *
 * Batches keep their order. The records that arrive during one statement are stored together by the next statement.
 */
import { insertRecords } from '../../../changelog/index.pg.ts';
import type { LogBatch } from '../../../model/changes/change.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';

const heldMax = { batches: 1000, bytes: 8 << 20 };

export class RecordsFirst {
  readonly #target: Querying;
  readonly #pass: (batch: LogBatch) => void;
  #held: LogBatch[] = [];
  #bytes = 0;
  /** Stays set after a failure, so that no later batch passes. */
  #storing: Promise<void> | null = null;
  readonly #failure = Promise.withResolvers<never>();

  constructor(target: Querying, pass: (batch: LogBatch) => void) {
    this.#target = target;
    this.#pass = pass;
    this.#failure.promise.catch(() => undefined); // the edge may have ended already
  }

  /** Rejects when records could not be stored. */
  get failed(): Promise<never> {
    return this.#failure.promise;
  }

  /** Returns a promise if the caller must wait before it adds more. */
  add(batch: LogBatch): Promise<void> | void {
    if (this.#storing === null && !batch.changes.some(({ kind }) => kind === 'request'))
      return this.#pass(batch);
    this.#held.push(batch);
    this.#bytes += batch.bytes;
    if (this.#storing === null) (this.#storing = this.#store()).catch(this.#failure.reject);
    if (this.#held.length >= heldMax.batches || this.#bytes >= heldMax.bytes) return this.passed();
  }

  /** Resolves when all added batches have been passed to the lanes. */
  async passed(): Promise<void> {
    await this.#storing;
  }

  async #store(): Promise<void> {
    while (this.#held.length > 0) {
      const batches = this.#held;
      this.#held = [];
      this.#bytes = 0;
      const records = batches.flatMap(({ changes }) =>
        changes.flatMap((change) => (change.kind === 'request' ? [change.record] : [])),
      );
      // This commit need not wait for the disk: the lanes write their progress later, to the same WAL.
      if (records.length > 0) await insertRecords(this.#target, records, { flushedLater: true });
      for (const batch of batches) this.#pass(batch);
    }
    this.#storing = null;
  }
}
