/** Clients that run transactions while a test causes faults, and the outcome of each attempt. */
import { setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '#testing/wait.ts';
import { PgquorumError, type PgquorumClient, type Transaction } from '../../../libs/client/index.ts';
import type { Scene } from './scene.ts';

/** What a load needs of its cluster. */
export type Stage = Pick<Scene, 'client' | 'create'>;
export type Level = 'one' | 'quorum' | 'all';
export type Outcome = 'committed' | 'refused' | 'unknown';

/** One call of the function that `client.transaction` runs. */
export interface Attempt {
  run(transaction: Transaction): Promise<void>;
  /** Called once, and for an unknown outcome again when a repeated commit has told it. */
  ended(outcome: Outcome): void;
}

/** An attempt throws this to roll its transaction back. */
export class ChangeOfMind extends Error {}

export const below = (limit: number): number => Math.floor(Math.random() * limit);

export abstract class Load {
  readonly counts = { committed: 0, refused: 0, unknown: 0 };
  protected readonly scene: Stage;
  protected readonly level: Level;
  readonly #unknown = new Map<string, Attempt>();
  #failure: Error | undefined;

  constructor(scene: Stage, level: Level) {
    this.scene = scene;
    this.level = level;
  }

  protected abstract attempt(): Attempt;

  /** Runs clients during `faults`, and until `commits` more transactions have committed. Then all is quiet. */
  async during(
    faults: () => Promise<unknown>,
    { clients = 4, commits = 10, pauseMs = 0, gateways = 2 } = {},
  ): Promise<void> {
    let isRunning = true;
    const workers = Array.from({ length: clients }, async (_, at) => {
      const client = this.scene.client(at % gateways);
      while (isRunning && this.#failure === undefined) {
        await this.one(client, () => this.attempt());
        if (pauseMs > 0) await sleep(below(2 * pauseMs));
      }
    });
    try {
      await faults();
      const wanted = this.counts.committed + commits;
      await eventually('transactions commit', () => this.#failure ?? this.counts.committed >= wanted);
    } finally {
      isRunning = false;
      await Promise.all(workers);
    }
    const failure = this.#failure;
    this.#failure = undefined;
    if (failure !== undefined) throw failure;
    for (const [id, attempt] of this.#unknown) attempt.ended(await this.#outcomeOf(id));
    this.#unknown.clear();
  }

  protected async one(client: PgquorumClient, next: () => Attempt): Promise<Outcome> {
    let last: { attempt: Attempt; id: string; mayCommit: boolean } | undefined;
    const end = (outcome: Outcome): Outcome => {
      if (last === undefined) return outcome;
      this.counts[outcome]++;
      if (outcome === 'unknown') this.#unknown.set(last.id, last.attempt);
      last.attempt.ended(outcome);
      return outcome;
    };
    // Some callers give up at once, so that they do not learn the outcome if their gateway dies.
    const options = { consistency: this.level, ...(below(2) === 0 && { retryForMs: 0 }) };
    try {
      await client.transaction(async (transaction) => {
        end('refused');
        last = { attempt: next(), id: transaction.id, mayCommit: false };
        await last.attempt.run(transaction);
        last.mayCommit = true;
      }, options);
      return end('committed');
    } catch (cause) {
      if (!isExpected(cause)) this.#failure ??= cause as Error;
      return end(last?.mayCommit === true && !isAbort(cause) ? 'unknown' : 'refused');
    }
  }

  #outcomeOf(id: string): Promise<Outcome> {
    const commit = () => this.scene.client().transactions.commit(id, { consistency: this.level });
    return eventually(`the outcome of ${id} is known`, () =>
      commit().then(
        () => 'committed',
        (cause: unknown) => {
          // A standby that was promoted may have lacked the last commits of its node.
          if (cause instanceof PgquorumError && cause.detail.includes('removed or replaced'))
            return 'unknown';
          if (!isAbort(cause)) throw cause;
          return 'refused';
        },
      ),
    );
  }
}

const isAbort = (cause: unknown): boolean =>
  cause instanceof PgquorumError && cause.code === 'transaction_aborted';

const expectedCodes: readonly string[] = [
  'transaction_aborted',
  'transaction_not_found',
  'write_outcome_unknown',
  'consistency_not_met',
  'replicas_unavailable',
  'connection_failed',
  'deadline_exceeded',
  'timeout',
];

const isExpected = (cause: unknown): boolean =>
  cause instanceof ChangeOfMind || (cause instanceof PgquorumError && expectedCodes.includes(cause.code));
