/**
 * Knows which vector of a corpus each row of one collection has, while rows are added and replaced. So it can tell the
 * exact answer for any question and filter at any time. The id of a row is its number.
 */
import { setTimeout as delay } from 'node:timers/promises';
import { awaitAll } from '#core/postgres/await-all.ts';
import { spareVectors, type Corpus, type Ranking } from './corpus.ts';
import { rate, size } from './figures.ts';
import { stride, type Filter } from './filters.ts';
import { recallOf } from './search-cases.ts';

/** A search asks for so many rows. */
export const k = 10;
export const replacedPerSecond = size('REPLACED', 100);
const replacedAtOnce = 10;
const noRow = -1;

export interface Row {
  readonly id: number;
  /** The number of its vector in the corpus. */
  readonly vector: number;
}

export type WriteRows = (rows: readonly Row[]) => Promise<unknown>;

export class CorpusRows {
  readonly #corpus: Corpus;
  readonly #vectorById: number[] = [];
  readonly #idByVector: number[] = Array.from({ length: spareVectors }, () => noRow);
  /** A queue. The vector of a replaced row joins its end, so no two rows have the same vector. */
  readonly #spare: number[] = Array.from({ length: spareVectors }, (_, vector) => vector);
  #replaced = 0;
  #ranking: Ranking | undefined;

  constructor(corpus: Corpus) {
    this.#corpus = corpus;
  }

  get count(): number {
    return this.#vectorById.length;
  }

  /** Returns new rows, which the caller writes. */
  append(count: number): Row[] {
    return Array.from({ length: count }, () => {
      const row = { id: this.count, vector: this.#idByVector.length };
      this.#vectorById.push(row.vector);
      this.#idByVector.push(row.id);
      return row;
    });
  }

  /** Prepares `recallOf` for the present number of rows. */
  async rank(): Promise<void> {
    if (this.#ranking?.rows !== this.count) this.#ranking = await this.#corpus.rank(this.count);
  }

  /** The part of the exact answer that was found. A replacement counts as soon as its write is acknowledged. */
  recallOf(found: readonly string[], question: number, filter: Filter): number {
    const ranking = this.#ranking;
    if (ranking?.rows !== this.count) throw new Error('rows were added: call rank() first');
    const exact: string[] = [];
    for (const vector of ranking.nearestTo(question)) {
      if (!filter.passes(vector) || this.#idByVector[vector] === noRow) continue;
      if (exact.push(String(this.#idByVector[vector])) === k) break;
    }
    if (exact.length < k && !ranking.isComplete)
      throw new Error(`the ranking of question ${question} is too short for ${JSON.stringify(filter.json)}`);
    return recallOf(found, exact);
  }

  /** Replaces rows at a steady rate until the work ends. Returns the rate that was reached. */
  async replaceDuring(write: WriteRows, work: () => Promise<unknown>): Promise<number> {
    const began = performance.now();
    const end = new AbortController();
    let count = 0;
    const replace = async (): Promise<void> => {
      while (!end.signal.aborted) {
        await this.#replace(write);
        count += replacedAtOnce;
        await delay(Math.max(0, began + (1000 * count) / replacedPerSecond - performance.now()));
      }
    };
    await awaitAll([replace(), work().finally(() => end.abort())]);
    return rate(count, performance.now() - began);
  }

  async #replace(write: WriteRows): Promise<void> {
    const rows = this.#spare
      .splice(0, replacedAtOnce)
      .map((vector) => ({ id: (this.#replaced++ * stride) % this.count, vector }));
    await write(rows);
    for (const { id, vector } of rows) {
      const old = this.#vectorById[id]!;
      this.#spare.push(old);
      this.#idByVector[old] = noRow;
      this.#idByVector[vector] = id;
      this.#vectorById[id] = vector;
    }
  }
}
