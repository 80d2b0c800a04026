/**
 * Records what the clients did, to explain a failure: the transactions that wrote a key, in the order in which they
 * ended.
 */
import type { Acknowledged } from '../harness/checkers/ledger.ts';
import type { Transaction } from './transactions.ts';

export interface Entry {
  readonly beganMs: number;
  readonly endedMs: number;
  readonly transaction: Transaction;
  /** `committed`, `rolled back`, or the error that ended the transaction. */
  readonly outcome: string;
  readonly written: readonly Written[];
}

export interface Written extends Acknowledged {
  readonly collection: string;
}

const shown = 5;

export class Journal {
  readonly #beganMs = performance.now();
  readonly #entries: Entry[] = [];

  get nowMs(): number {
    return Math.round(performance.now() - this.#beganMs);
  }

  add(entry: Entry): void {
    this.#entries.push(entry);
  }

  get entries(): readonly Entry[] {
    return this.#entries;
  }

  /** The number of transactions with each outcome. */
  outcomes(): Record<string, number> {
    const counts: Record<string, number> = {};
    for (const { outcome } of this.#entries) {
      const kind = outcome.split(':')[0]!;
      counts[kind] = (counts[kind] ?? 0) + 1;
    }
    return counts;
  }

  /** The last transactions that wrote a key, and those with an unknown outcome. */
  of(collection: string, key: string): string[] {
    const isAbout = ({ written }: Entry): boolean =>
      written.some((write) => write.collection === collection && write.key === key);
    return this.#entries
      .filter(isAbout)
      .slice(-shown)
      .map((entry) => this.#line(entry, collection, key));
  }

  /** Describes a transaction without its statements on other tables. */
  #line({ beganMs, endedMs, transaction, outcome, written }: Entry, collection: string, key: string): string {
    const { name, node, isolation } = transaction;
    const steps = transaction.steps.filter(
      ({ kind, sql }) => kind === 'rollback to' || sql.includes(collection),
    );
    const dots = written.flatMap((write) =>
      write.collection === collection && write.key === key
        ? [`${write.dot}${write.deleted ? ' (deleted)' : ''}`]
        : [],
    );
    const sql = steps.map((step) => `      ${shorten(step.sql)}`).join('\n');
    return (
      `${beganMs}-${endedMs} ms, client ${name} on n${node + 1}, ${isolation}, ${outcome}, gave it ` +
      `${dots.join(', ')}\n${sql}`
    );
  }
}

const shorten = (text: string): string =>
  text.length > 300 ? `${text.slice(0, 190)} … ${text.slice(-100)}` : text;
