/** Runs transactions through the client, and finds out the outcome of each attempt. */
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '#testing/wait.ts';
import { PgquorumError, type PgquorumClient, type Transaction } from '../../../libs/client/index.ts';
import { hasCode, isExplained, type Client } from '../run.ts';

export type Level = 'one' | 'quorum' | 'all';
export type Outcome = 'committed' | 'refused' | 'unknown';

/** One call of the function that `client.transaction` runs. */
export interface Attempt {
  run(transaction: Transaction): Promise<void>;
  /** Receives the outcome. After `unknown`, it is called again when a retry of the commit has revealed the outcome. */
  ended(outcome: Outcome): void;
}

class ChangeOfMind extends Error {}

/**
 * How long to wait before asking for an unknown outcome. The replicators need time to settle a transaction in doubt,
 * but the outcome is available for only ten minutes.
 */
const askAfterMs = 60_000;

export class Transactions {
  readonly #consistency: Level;
  readonly #unknown = new Map<string, { readonly attempt: Attempt; readonly atMs: number }>();

  constructor(consistency: Level) {
    this.#consistency = consistency;
  }

  /**
   * Runs one transaction, and returns whether it has committed. At random, a transaction is rolled back, or keeps its
   * locks a little longer.
   */
  async one({ api, choice }: Client, next: () => Attempt): Promise<boolean> {
    for (const [id, { atMs }] of this.#unknown)
      if (performance.now() - atMs > askAfterMs) await this.#ask(api, id);
    let last: { attempt: Attempt; id: string; mayCommit: boolean } | undefined;
    const end = (outcome: Outcome): void => {
      if (outcome === 'unknown')
        this.#unknown.set(last!.id, { attempt: last!.attempt, atMs: performance.now() });
      last?.attempt.ended(outcome);
    };
    // Half of the calls do not retry, so that the outcome stays unknown if their gateway dies.
    const options = { consistency: this.#consistency, retryForMs: choice.of([0, 5000]) };
    try {
      await api.transaction(async (transaction) => {
        end('refused');
        last = { attempt: next(), id: transaction.id, mayCommit: false };
        await last.attempt.run(transaction);
        if (choice.chance(5)) throw new ChangeOfMind();
        if (choice.chance(25)) await sleep(choice.below(500));
        last.mayCommit = true;
      }, options);
      end('committed');
      return true;
    } catch (cause) {
      end(last?.mayCommit === true && !hasCode(cause, 'transaction_aborted') ? 'unknown' : 'refused');
      if (cause instanceof ChangeOfMind) return false;
      throw cause;
    }
  }

  /** Waits until no outcome is unknown any more. */
  async settle(api: PgquorumClient): Promise<void> {
    for (const id of this.#unknown.keys())
      await eventually(`the outcome of ${id} is known`, () => this.#ask(api, id));
  }

  async #ask(api: PgquorumClient, id: string): Promise<boolean> {
    const options = { consistency: this.#consistency, retries: 0, timeoutMs: 3000 };
    const outcome = await api.transactions.commit(id, options).then(
      (): Outcome => 'committed',
      (cause: unknown): Outcome | null => {
        // After a one-phase commit, only its node knows the outcome. If that node is gone, the outcome stays unknown.
        // So it does if faults have lasted until the nodes forgot it, which only the long form has the time for.
        if (cause instanceof PgquorumError && /removed or replaced|is forgotten/.test(cause.detail))
          return 'unknown';
        if (!isExplained(cause)) throw cause;
        return hasCode(cause, 'transaction_aborted') ? 'refused' : null;
      },
    );
    if (outcome === null) return false;
    this.#unknown.get(id)?.attempt.ended(outcome);
    this.#unknown.delete(id);
    return true;
  }
}
