/**
 * What happens in a run. A finding does not end the run, because the rest of an hour may show more. It is printed at
 * once, and makes the run fail at its end.
 */
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import { PgquorumError } from '../../libs/client/index.ts';

interface Work {
  acknowledged: number;
  /** By error code. */
  readonly failed: Record<string, number>;
  lastMs: number;
  longestGapMs: number;
}

const printedOfOneKind = 5;

export class Journal {
  readonly work = new Map<string, Work>();
  readonly faults: Record<string, number> = {};
  /** How often each kind of finding was made. */
  readonly findings: Record<string, number> = {};
  readonly #file: string;
  #beganMs = performance.now();

  constructor(folder: string) {
    this.#file = join(folder, 'soak.log');
  }

  get minute(): number {
    return (performance.now() - this.#beganMs) / 60_000;
  }

  /** Minutes count from here. */
  begin(): void {
    this.#beganMs = performance.now();
  }

  say(text: string): void {
    const line = `${new Date().toISOString().slice(11, 19)} ${this.minute.toFixed(1).padStart(5)} ${text}\n`;
    process.stderr.write(line);
    appendFileSync(this.#file, line);
  }

  find(kind: string, detail: unknown): void {
    this.findings[kind] = (this.findings[kind] ?? 0) + 1;
    if (this.findings[kind] > printedOfOneKind) return;
    const text = typeof detail === 'string' ? detail : inspect(detail, { depth: 4 });
    this.say(`WRONG ${kind}: ${text.slice(0, 6000)}`);
  }

  /** Runs `work`, and takes what it throws as a finding. Returns whether it has succeeded. */
  async guard(kind: string, work: () => Promise<unknown>): Promise<boolean> {
    try {
      await work();
      return true;
    } catch (cause) {
      this.find(kind, cause);
      return false;
    }
  }

  /** Repeats `work` until the signal aborts, with pauses of about `everyMs`. */
  async repeat(kind: string, { everyMs, signal }: Pace, work: () => Promise<unknown>): Promise<void> {
    for (; !signal.aborted; await pause(everyMs * (0.5 + Math.random()), signal))
      await this.guard(kind, work);
  }

  acknowledged(kind: string): void {
    const work = this.#workOf(kind);
    work.acknowledged += 1;
    work.longestGapMs = Math.max(work.longestGapMs, performance.now() - work.lastMs);
    work.lastMs = performance.now();
  }

  failed(kind: string, code: string): void {
    const { failed } = this.#workOf(kind);
    failed[code] = (failed[code] ?? 0) + 1;
  }

  /** Counts a request. Returns null if it has failed in a way that a fault explains, or with one of the codes. */
  async request<T>(kind: string, send: () => Promise<T>, ...codes: string[]): Promise<T | null> {
    try {
      const answer = await send();
      this.acknowledged(kind);
      return answer;
    } catch (cause) {
      if (!(cause instanceof PgquorumError && (isUnavailable(cause) || codes.includes(cause.code))))
        throw cause;
      this.failed(kind, cause.code);
      return null;
    }
  }

  #workOf(kind: string): Work {
    if (!this.work.has(kind))
      this.work.set(kind, { acknowledged: 0, failed: {}, lastMs: performance.now(), longestGapMs: 0 });
    return this.work.get(kind)!;
  }
}

export interface Pace {
  readonly everyMs: number;
  readonly signal: AbortSignal;
}

/** Status 0 means that there was no answer. */
export const isUnavailable = (cause: unknown): boolean =>
  cause instanceof PgquorumError && [0, 503, 504].includes(cause.status);

/** Ends early if the signal aborts. */
export const pause = (ms: number, signal: AbortSignal): Promise<void> =>
  sleep(ms, undefined, { signal }).catch(() => undefined);
