/**
 * Sends the texts of a process to one endpoint. It makes a limited number of calls at once. Texts wait until another
 * call may start, and are then sent together, whichever requests they come from. The earliest deadline goes first, so a
 * search does not wait behind an import.
 *
 * After HTTP 429 all calls pause, for as long as the endpoint asks. The texts of a refused call are split into smaller
 * calls until the text at fault is alone, so one text never fails the others.
 */
import type { Embedder } from '#core/tables/embedder.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import type { EmbedderEndpoint } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { clearTimer, jittered, monotonicMs, setTimer, type Timer } from '#core/platform/runtime.ts';
import { remainingMs, type Deadline } from '#core/postgres/deadline.ts';
import { callEndpoint, type CallOutcome } from './call.ts';
import type { Failure } from '#core/platform/models/call.ts';

export type Embedding = Float32Array | PgquorumError;

export interface CallOptions {
  readonly embedder: Pick<Embedder, 'model' | 'dimensions'>;
  readonly deadline: Deadline;
  /** Called for each text that has its result. */
  readonly onResult?: (() => void) | undefined;
}

export type OnCall = (outcome: CallOutcome, texts: number, tookMs: number) => void;

interface Waiting extends CallOptions {
  readonly text: string;
  /** Delivers the result of the text. Calling it again does nothing. */
  readonly finish: (result: Embedding) => void;
  isFinished: boolean;
  failures: number;
  /** This text may only be sent in a call with at most this many texts. Lowered when a failed call is split. */
  batchMax: number;
  /**
   * Called when the text gets its result. The running call uses this to abort once none of its texts waits any more.
   */
  onFinished?: () => void;
}

/** OpenAI accepts 300,000 model tokens in a call, and some writing systems need one for each character. */
const callCharactersMax = 200_000;
const pauses = { firstMs: 200, maxMs: 2000 };
const retryAfterMsMax = 60_000;
/** A text fails after this many calls without an answer. If the endpoint is busy, the text waits until its deadline. */
const failuresMax = 3;

const codes = {
  busy: 'embedder_unavailable',
  down: 'embedder_unavailable',
  broken: 'embedder_unavailable',
  refused: 'text_refused',
  misfit: 'embedder_misfit',
} as const;

/** Whether the error came from an internal error of the endpoint, which this text may have caused. */
export const mayBeOfText = ({ cause }: PgquorumError): boolean => cause === 'broken';

export class Endpoint {
  readonly #settings: EmbedderEndpoint;
  readonly #onCall: OnCall;
  /** In the order of their deadlines. */
  #waiting: Waiting[] = [];
  #running = 0;
  #pause: Timer | undefined;
  /** Why the last calls have failed, and how many. */
  #trouble: { readonly why: string; readonly count: number } | null = null;

  constructor(settings: EmbedderEndpoint, onCall: OnCall) {
    this.#settings = settings;
    this.#onCall = onCall;
  }

  /** Returns a result for each text, at the deadline at the latest. */
  async embed(texts: readonly string[], call: CallOptions): Promise<Embedding[]> {
    const added: Waiting[] = [];
    const results = texts.map((text) => {
      const { promise, resolve } = Promise.withResolvers<Embedding>();
      const finish = (result: Embedding): void => {
        if (waiting.isFinished) return;
        waiting.isFinished = true;
        resolve(result);
        waiting.onFinished?.();
        call.onResult?.();
      };
      const waiting: Waiting = {
        ...call,
        text,
        finish,
        isFinished: false,
        failures: 0,
        batchMax: this.#settings.batchSize,
      };
      added.push(waiting);
      return promise;
    });
    const giveUp = (): void => {
      const error = this.#error(
        'down',
        this.#trouble?.why ?? `needs more than ${call.deadline.timeoutMs} ms`,
      );
      for (const waiting of added) waiting.finish(error);
      this.#waiting = this.#waiting.filter(({ isFinished }) => !isFinished);
    };
    const { signal } = call.deadline;
    using _ = setTimer(giveUp, remainingMs(call.deadline));
    signal?.addEventListener('abort', giveUp);
    if (signal?.aborted === true) giveUp();
    else this.#enqueue(added);
    this.#begin();
    return await Promise.all(results).finally(() => signal?.removeEventListener('abort', giveUp));
  }

  #enqueue(texts: readonly Waiting[]): void {
    this.#waiting = [...texts.filter(({ isFinished }) => !isFinished), ...this.#waiting].toSorted(
      (a, b) => a.deadline.atMs - b.deadline.atMs,
    );
  }

  #begin(): void {
    while (
      this.#pause === undefined &&
      this.#running < this.#settings.concurrency &&
      this.#waiting.length > 0
    ) {
      this.#running += 1;
      void this.#call(this.#take()).finally(() => {
        this.#running -= 1;
        this.#begin();
      });
    }
  }

  #take(): Waiting[] {
    const [{ embedder, batchMax }] = this.#waiting as [Waiting];
    const taken = new Set<Waiting>();
    let characters = 0;
    for (const waiting of this.#waiting) {
      const isAlike =
        waiting.embedder.model === embedder.model && waiting.embedder.dimensions === embedder.dimensions;
      if (!isAlike || waiting.batchMax !== batchMax) continue;
      characters += waiting.text.length;
      if (taken.size === batchMax || (taken.size > 0 && characters > callCharactersMax)) break;
      taken.add(waiting);
    }
    this.#waiting = this.#waiting.filter((waiting) => !taken.has(waiting));
    return [...taken];
  }

  async #call(batch: readonly Waiting[]): Promise<void> {
    const unwanted = new AbortController();
    let open = batch.length;
    for (const waiting of batch) waiting.onFinished = () => void (--open === 0 && unwanted.abort());
    const beganMs = monotonicMs();
    const texts = batch.map(({ text }) => text);
    const outcome = await callEndpoint(this.#settings, batch[0]!.embedder, texts, unwanted.signal);
    this.#onCall(outcome, batch.length, monotonicMs() - beganMs);
    if (unwanted.signal.aborted) return;
    if (outcome.kind !== 'ok') return this.#failed(batch, outcome);
    this.#trouble = null;
    batch.forEach((waiting, at) => waiting.finish(outcome.vectors[at]!));
  }

  #failed(batch: readonly Waiting[], { kind, why, retryAfterMs = 0 }: CallOutcome & { kind: Failure }): void {
    const mayPass = kind === 'down' || kind === 'broken';
    if (mayPass) for (const waiting of batch) waiting.failures += 1;
    const isRepeated = ({ failures }: Waiting): boolean =>
      kind === 'busy' || (mayPass && failures < failuresMax);
    if (batch.some(isRepeated)) this.#pauseAfter(why, retryAfterMs);
    const isDivided = (kind === 'refused' || kind === 'broken') && batch.length > 1;
    for (const waiting of batch.filter((candidate) => !isRepeated(candidate)))
      if (isDivided) waiting.batchMax = Math.ceil(batch.length / 2);
      else waiting.finish(this.#error(kind, why));
    this.#enqueue(batch);
  }

  #pauseAfter(why: string, retryAfterMs: number): void {
    // Calls that ran at the same time count as one failure: a failure during a pause is ignored, unless the endpoint
    // says how long to wait.
    if (this.#pause !== undefined && retryAfterMs === 0) return;
    const count = this.#trouble?.count ?? 0;
    this.#trouble = { why, count: count + 1 };
    clearTimer(this.#pause);
    const resume = (): void => {
      this.#pause = undefined;
      if (this.#waiting.length === 0) this.#trouble = null;
      this.#begin();
    };
    const ms = Math.min(retryAfterMs, retryAfterMsMax) || jittered(backoffMs(pauses, count));
    this.#pause = setTimer(resume, ms).unref();
  }

  #error(kind: Failure, why: string): PgquorumError {
    return new PgquorumError(codes[kind], `the endpoint ${this.#settings.name} ${why}`, { cause: kind });
  }
}
