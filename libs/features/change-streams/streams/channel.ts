/**
 * Distributes the changes of one origin to all followers in this process. A follower is one client stream. The first
 * follower near the end of the log starts a reader that the others share. A follower with an older position gets its
 * own reader until it has caught up with the shared one. After the last follower leaves, nothing is read.
 *
 * Memory: the shared buffer, and what each separate reader fetches ahead. A follower that reads nothing delays the
 * others for at most `slowMs`. Then it is disconnected, and may return later with its position.
 */
import type { LogBatch, Position } from '#core/model/changes/change.ts';
import { PendingWork } from '#core/platform/pending-work.ts';
import type { ChangeLogReader } from '#core/changelog/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { Shares, type Requester } from '#core/platform/requests/shares.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import type { OriginPosition } from './position.ts';
import type { ChangeSource } from './source.ts';
import { TailBuffer, type TailCursor } from './tail-buffer.ts';

export interface ChannelOptions {
  readonly bufferBytesMax?: number;
  readonly slowMs?: number;
}

const bufferBytesDefault = 16 * 1024 * 1024;
const slowMsDefault = 10_000;
/** A follower that is catching up checks this often whether it is near enough to the end to start the shared reader. */
const askEveryMs = 1000;

interface Tail {
  readonly logId: string;
  readonly buffer: TailBuffer;
  readonly stop: AbortController;
}

export class ChangeChannel {
  readonly source: ChangeSource;
  readonly #bufferBytesMax: number;
  readonly #slowMs: number;
  readonly #running = new PendingWork();
  #tail: Tail | null = null;
  readonly #own = new Shares();

  constructor(source: ChangeSource, options: ChannelOptions = {}) {
    this.source = source;
    this.#bufferBytesMax = options.bufferBytesMax ?? bufferBytesDefault;
    this.#slowMs = options.slowMs ?? slowMsDefault;
  }

  get origin(): string {
    return this.source.origin;
  }

  /** The number of open readers: the shared one, and those of followers that are catching up. */
  get readings(): number {
    return this.#own.taken + (this.#tail === null ? 0 : 1);
  }

  /**
   * Returns all batches after `place`, at least once and in the order of the log, until the signal aborts. Throws if
   * reading fails; the caller may then try again.
   */
  async *follow(
    place: OriginPosition,
    signal: AbortSignal,
    caller?: Requester,
  ): AsyncGenerator<LogBatch, void> {
    let held = place.position;
    for (let near = await this.#isNear(held); !signal.aborted; near = true) {
      const from = { logId: place.logId, position: held };
      const cursor = this.#join(from, near);
      const batches = cursor === null ? this.#catchUp(from, signal, caller) : this.#shared(cursor, signal);
      for await (const batch of batches) {
        if (batch.position !== null) held = batch.position;
        yield batch;
      }
    }
  }

  /**
   * Whether the follower is close to the end of the log. A follower that is far behind must not start the shared
   * reader, because other followers would have to wait until that reader has caught up.
   */
  async #isNear(held: Position): Promise<boolean> {
    const { end } = await this.source.held();
    return end - held <= this.source.nearMax;
  }

  #join(place: OriginPosition, near: boolean): TailCursor | null {
    if (this.#tail === null || this.#tail.buffer.failed) {
      if (!near) return null;
      this.#tail = this.#start(place);
    }
    return this.#tail.logId === place.logId ? this.#tail.buffer.join(place.position) : null;
  }

  async *#shared(cursor: TailCursor, signal: AbortSignal): AsyncGenerator<LogBatch, void> {
    const tail = this.#tail!;
    try {
      for (;;) {
        const batch = await cursor.next(signal);
        if (batch === null) return;
        yield batch;
      }
    } finally {
      cursor.leave();
      if (tail.buffer.cursors === 0) this.#stop(tail);
    }
  }

  #stop(tail: Tail): void {
    tail.stop.abort();
    if (this.#tail === tail) this.#tail = null;
  }

  #start({ logId, position }: OriginPosition): Tail {
    const buffer = new TailBuffer({ from: position, bytesMax: this.#bufferBytesMax });
    const tail = { logId, buffer, stop: new AbortController() };
    this.#running.add(this.#read(tail, position));
    return tail;
  }

  /** Never rejects. Errors are passed to the followers. */
  async #read({ logId, buffer, stop }: Tail, position: Position): Promise<void> {
    let reader: ChangeLogReader | null = null;
    try {
      reader = await this.source.open({ logId, position });
      for await (const batch of reader.read({ from: position, signal: stop.signal })) {
        buffer.put(batch, monotonicMs());
        if (batch.position !== null) reader.confirm(batch.position);
        await this.#waitForCapacity(buffer, stop.signal);
      }
      buffer.fail(
        new PgquorumError('shutting_down', `this process no longer reads the changes of ${this.origin}`),
      );
    } catch (cause) {
      buffer.fail(cause instanceof Error ? cause : new Error(String(cause)));
    } finally {
      await reader?.close().catch((cause: unknown) => buffer.fail(cause as Error));
    }
  }

  async #waitForCapacity(buffer: TailBuffer, signal: AbortSignal): Promise<void> {
    const since = monotonicMs();
    while (buffer.full && !signal.aborted) {
      const leftMs = since + this.#slowMs - monotonicMs();
      if (leftMs <= 0) return buffer.drop(tooSlow());
      const done = new AbortController();
      const either = AbortSignal.any([signal, done.signal]);
      // Ignore the error of an aborted sleep: the loop then checks again.
      const late = sleep(leftMs, either).catch(() => undefined);
      await Promise.race([buffer.change(either), late]);
      done.abort();
    }
  }

  /** Reads with a separate reader, and ends when the shared reader has everything that comes next. */
  async *#catchUp(
    place: OriginPosition,
    signal: AbortSignal,
    caller: Requester | undefined,
  ): AsyncGenerator<LogBatch, void> {
    if (!this.#own.admits(caller, this.source.readingsMax))
      throw new PgquorumError(
        'overloaded',
        `${this.#own.taken} streams are already catching up with the changes of ${this.origin}`,
      );
    const leave = this.#own.take(caller);
    let askedMs = monotonicMs();
    const stop = new AbortController();
    let reader: ChangeLogReader | null = null;
    try {
      reader = await this.source.open(place);
      const either = AbortSignal.any([signal, stop.signal]);
      for await (const batch of reader.read({ from: place.position, signal: either })) {
        yield batch;
        if (batch.position === null) continue;
        reader.confirm(batch.position);
        if (this.#tail === null || this.#tail.buffer.failed) {
          if (monotonicMs() - askedMs < askEveryMs) continue;
          askedMs = monotonicMs();
          if (await this.#isNear(batch.position)) return;
        } else if (this.#covers(this.#tail, place.logId, batch.position)) return;
      }
    } finally {
      leave();
      stop.abort();
      await reader?.close();
    }
  }

  #covers(tail: Tail, logId: string, held: Position): boolean {
    const cursor = tail.logId === logId ? tail.buffer.join(held) : null;
    // This only checks whether joining is possible. The follower joins after its own reader has ended, and until then
    // the buffer keeps no batches for the follower.
    cursor?.leave();
    return cursor !== null;
  }

  async close(): Promise<void> {
    if (this.#tail !== null) this.#stop(this.#tail);
    await this.#running.ended();
    await this.source.close();
  }
}

const tooSlow = (): PgquorumError =>
  new PgquorumError(
    'overloaded',
    'the client did not read the stream for too long: connect again with the last position',
  );
