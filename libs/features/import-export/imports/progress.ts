/**
 * The progress of an import. Blocks are written in parallel and end in any order. A line is counted as written or
 * failed only when all earlier lines are finished. So an import that resumes after `line` skips nothing. Pure.
 */
import type { PgquorumError } from '#core/platform/errors/error.ts';
import { fitsInToken, joinTokens, type Token } from '#core/quorum/index.ts';

export interface FailedLine {
  /** The line number, starting at 1. */
  readonly line: number;
  readonly id: string | null;
  readonly error: PgquorumError;
}

export interface ImportProgress {
  /** This many lines from the beginning of the body are finished. */
  readonly line: number;
  readonly written: number;
  readonly failed: number;
  /** The written rows whose text is longer than the model reads. Absent while it is 0. */
  readonly truncated?: number;
  /** Rows per second since the import began. */
  readonly rate: number;
  /** The body has ended, and all of its lines are finished. */
  readonly done: boolean;
  /**
   * Lines that failed since the last report. Only the first hundred of an import are listed; the others are only
   * counted.
   */
  readonly errors?: readonly FailedLine[];
  /** The token for all writes of this import, or null if there is none. Only set in the report with `done`. */
  readonly names?: Token | null;
  /** Why the import ended before the end of the body. */
  readonly error?: unknown;
}

/** The result of writing a block. */
export interface BlockOutcome {
  /** The number of lines before this block. */
  readonly before: number;
  readonly lines: number;
  readonly written: number;
  readonly truncated?: number;
  readonly failures: readonly FailedLine[];
  /** The token for the writes of the block. Null if no token could cover all of these writes. */
  readonly names: Token | null;
}

const errorsMax = 100;

/** Drops a token with too many entries. It could not be sent, and would only use memory. */
const short = (names: Token | null): Token | null =>
  names !== null && fitsInToken(names.writes.map(({ id }) => id)) ? names : null;

export class ImportTally {
  #line = 0;
  #written = 0;
  #truncated = 0;
  #failed = 0;
  #reported = 0;
  #errors: FailedLine[] = [];
  /** The token for all writes so far. Undefined before the first block. */
  #names: Token | null | undefined;
  /** Blocks that finished before an earlier one did, by the number of lines before them. */
  readonly #early = new Map<number, BlockOutcome>();

  get line(): number {
    return this.#line;
  }

  add(outcome: BlockOutcome): void {
    this.#early.set(outcome.before, outcome);
    for (let next = this.#early.get(this.#line); next !== undefined; next = this.#early.get(this.#line)) {
      this.#early.delete(this.#line);
      this.#line += next.lines;
      this.#written += next.written;
      this.#truncated += next.truncated ?? 0;
      this.#names = short(this.#names === undefined ? next.names : joinTokens(this.#names, next.names));
      this.#failed += next.failures.length;
      const reported = next.failures.slice(0, errorsMax - this.#reported);
      this.#reported += reported.length;
      this.#errors.push(...reported);
    }
  }

  /** Returns the progress so far. Each failed line appears in only one report. */
  report(elapsedMs: number, end: { readonly done: boolean; readonly error?: unknown }): ImportProgress {
    const errors = this.#errors;
    this.#errors = [];
    return {
      line: this.#line,
      written: this.#written,
      failed: this.#failed,
      ...(this.#truncated > 0 && { truncated: this.#truncated }),
      rate: Math.round((this.#written * 1000) / Math.max(1, elapsedMs)),
      ...end,
      ...(end.done ? { names: this.#names ?? null } : {}),
      ...(errors.length === 0 ? {} : { errors }),
    };
  }
}
