/**
 * Provides the changes of all origins of a cluster to clients, in one stream. The changes of each origin are in the
 * order of its log. Clients can store their position in the stream and continue from it. If an origin cannot be read,
 * the stream waits for it while the others continue.
 */
import type { LogBatch } from '#core/model/changes/change.ts';
import { PendingWork } from '#core/platform/pending-work.ts';
import { FetchQueue } from '#core/changelog/index.ts';
import { hasCode, isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';

import { clearTimer, monotonicMs, pause, setRepeatingTimer } from '#core/platform/runtime.ts';
import { isTemporary } from '#core/postgres/classify.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import type { ChangeChannel } from './channel.ts';
import {
  checkHeld,
  parsePosition,
  type HeldLog,
  type OriginPosition,
  type StreamPosition,
} from './position.ts';
import type { Requester } from '#core/platform/requests/shares.ts';

export interface ChangeStep {
  /** Null if there was nothing new for a while. */
  readonly batch: LogBatch | null;
  /** The name of the origin of the batch. */
  readonly origin: string;
  /** Everything up to this position was returned, including this batch. */
  readonly position: StreamPosition;
  /** Origins that cannot be read at the moment, and the reason. */
  readonly waiting: ReadonlyMap<string, string>;
  /** True if the stream has reached the barriers of `OpenOptions.until`, and ends with this step. */
  readonly isLast: boolean;
}

export interface OpenOptions {
  /** The text of a position, `now` or `earliest`. */
  readonly from: string;
  readonly signal: AbortSignal;
  /** Identifies the caller, so that the limited number of readers for catching up is divided among the callers. */
  readonly caller?: Requester | undefined;
  /**
   * Returns a barrier for each origin: a position in its WAL. The stream ends when it has returned all commits before
   * these barriers. To detect that, each log must get a commit after its barrier, such as a heartbeat.
   */
  readonly until?: (() => Promise<ReadonlyMap<string, bigint>>) | undefined;
}

/** An origin whose log has not reached its barrier yet. */
interface Unreached {
  readonly origin: string;
  readonly barrier: bigint;
}

export interface OpenChanges {
  /** Where the stream starts. */
  readonly position: StreamPosition;
  readonly steps: AsyncGenerator<ChangeStep, void>;
}

const silenceMs = 2000;
const retryMs = 1000;

/**
 * Where a stream may start without a stored position: `now` returns only new changes, `earliest` everything that the
 * logs still have.
 */
export const fromWords = ['now', 'earliest'] as const;

export class ChangeStreams {
  #channels: readonly ChangeChannel[];
  readonly #open = new Set<FetchQueue<{ origin: string; batch: LogBatch | null }>>();
  readonly #closing = new PendingWork();

  constructor(channels: readonly ChangeChannel[]) {
    this.#channels = channels;
  }

  /**
   * Call this after nodes were added or removed. Open streams do not include the changes of new nodes. So they end with
   * `position_expired`, the same error that a client gets if it reconnects with its old position.
   */
  replace(channels: readonly ChangeChannel[]): void {
    const before = this.#channels;
    this.#channels = channels;
    for (const queue of this.#open)
      queue.fail(new PgquorumError('position_expired', 'nodes were added or removed since the stream began'));
    this.#closing.add(closeAll(before));
  }

  /** Throws `position_expired` if the position is known to have expired. */
  async open({ from, signal, until, caller }: OpenOptions): Promise<OpenChanges> {
    const position =
      from === 'now' || from === 'earliest'
        ? await this.#positionNow(from)
        : await this.#positionAgain(parsePosition(from));
    const unreached = until === undefined ? null : await this.#unreached(until);
    return { position, steps: this.#steps(position, unreached, { signal, caller }) };
  }

  async #unreached(until: NonNullable<OpenOptions['until']>): Promise<Unreached[]> {
    const [ends, barriers] = await Promise.all([this.#positionNow('now'), until()]);
    return [...ends.keys()].map((origin) => {
      const barrier = barriers.get(origin);
      if (barrier === undefined) throw new PgquorumError('position_expired', `node ${origin} was removed`);
      return { origin, barrier };
    });
  }

  /**
   * Returns the start position for `now` or `earliest`. Every origin must answer, because a client could not continue
   * from a position that lacks an origin.
   */
  async #positionNow(from: (typeof fromWords)[number]): Promise<StreamPosition> {
    const places = await Promise.all(
      this.#channels.map(async (channel): Promise<[string, OriginPosition]> => {
        const { logId, first, end } = await channel.source.held().catch((cause: unknown) => {
          if (!isTemporary(cause) && !hasCondition(cause, ...busy)) throw cause;
          throw new PgquorumError('replicas_unavailable', `the changes of ${channel.origin} cannot be read`, {
            cause,
          });
        });
        return [channel.origin, { logId, position: from === 'now' ? end : first }];
      }),
    );
    return new Map(places);
  }

  async #positionAgain(position: StreamPosition): Promise<StreamPosition> {
    const origins = this.#channels.map(({ origin }) => origin);
    const gone = [...position.keys()].filter((origin) => !origins.includes(origin));
    const fresh = origins.filter((origin) => !position.has(origin));
    if (gone.length > 0 || fresh.length > 0)
      throw new PgquorumError(
        'position_expired',
        `nodes were added or removed since this position: ${[...gone, ...fresh].join(', ')}`,
      );
    await Promise.all(
      this.#channels.map(async ({ origin, source }) => {
        const held = await source.held().catch((cause: unknown): HeldLog | null => {
          // If the origin cannot be read now, skip the check. `pump` checks the position again before it reads.
          if (isTemporary(cause) || hasCondition(cause, ...busy)) return null;
          throw cause;
        });
        if (held !== null) checkHeld(origin, position.get(origin)!, held);
      }),
    );
    return position;
  }

  async *#steps(
    begin: StreamPosition,
    until: readonly Unreached[] | null,
    { signal, caller }: Pick<OpenOptions, 'signal' | 'caller'>,
  ): AsyncGenerator<ChangeStep, void> {
    const queue = new FetchQueue<{ origin: string; batch: LogBatch | null }>(1);
    this.#open.add(queue);
    const waiting = new Map<string, string>();
    const stop = new AbortController();
    const either = AbortSignal.any([signal, stop.signal]);
    const end = (): void => queue.end();
    either.addEventListener('abort', end, { once: true });
    if (either.aborted) end();
    const pumps = this.#channels.map((channel) =>
      pump({ channel, position: begin.get(channel.origin)!, queue, waiting, signal: either, caller }),
    );
    const silence = setRepeatingTimer(() => {
      if (queue.bytes === 0) queue.put({ origin: '', batch: null }, 1);
    }, silenceMs);
    const position = new Map(begin);
    let left = until;
    try {
      for (;;) {
        const taken = await queue.take();
        if (taken === null) return;
        const { origin, batch } = taken.value;
        if (batch !== null && batch.position !== null) {
          position.set(origin, { logId: position.get(origin)!.logId, position: batch.position });
          left &&= left.filter((target) => target.origin !== origin || target.barrier > batch.commitLsn);
        }
        yield { origin, batch, position, waiting, isLast: left?.length === 0 };
        if (left?.length === 0) return;
        taken.release();
      }
    } finally {
      clearTimer(silence);
      this.#open.delete(queue);
      stop.abort();
      await Promise.all(pumps);
    }
  }

  async close(): Promise<void> {
    await Promise.all([closeAll(this.#channels), this.#closing.ended()]);
  }
}

const closeAll = async (channels: readonly ChangeChannel[]): Promise<void> => {
  await Promise.all(channels.map((channel) => channel.close()));
};

interface Pump extends Pick<OpenOptions, 'signal' | 'caller'> {
  readonly channel: ChangeChannel;
  readonly position: OriginPosition;
  readonly queue: FetchQueue<{ origin: string; batch: LogBatch | null }>;
  readonly waiting: Map<string, string>;
}

const stalled = 'its heartbeats do not arrive: the brokers, the node or its replicator are down or slow';

/** Copies the batches of one origin into the queue. Never rejects. A permanent error ends the stream. */
async function pump({ channel, position, queue, waiting, signal, caller }: Pump): Promise<void> {
  const { origin } = channel;
  const { silenceMaxMs = Infinity } = channel.source;
  let held = position;
  // Infinity while the pump waits for the client, because the log is not to blame then.
  let silentSinceMs = monotonicMs();
  const watchdog = setRepeatingTimer(() => {
    if (monotonicMs() - silentSinceMs > silenceMaxMs && !waiting.has(origin)) waiting.set(origin, stalled);
  }, retryMs);
  using _ = { [Symbol.dispose]: () => clearTimer(watchdog) };
  while (!signal.aborted) {
    try {
      checkHeld(origin, held, await channel.source.held());
      for await (const batch of channel.follow(held, signal, caller)) {
        waiting.delete(origin);
        silentSinceMs = Infinity;
        await queue.waitForCapacity();
        silentSinceMs = monotonicMs();
        if (signal.aborted) return;
        queue.put({ origin, batch }, 1);
        if (batch.position !== null) held = { logId: held.logId, position: batch.position };
      }
    } catch (cause) {
      if (signal.aborted) return;
      if (hasCode(cause, ...goneCodes)) return queue.fail(asExpired(origin, cause));
      waiting.set(origin, isPgquorumError(cause) ? cause.detail : 'the node cannot be reached');
      await pause(retryMs, signal);
    }
  }
}

/**
 * The errors that end a stream. All others are reported in `waiting` and retried: a broken connection can cause many
 * different errors, and the position stays valid.
 */
const goneCodes = ['position_lost', 'position_expired'] as const;

/** The origin has no resources left, or an object is in use. These errors are temporary. */
const busy = ['any_insufficient_resources', 'any_object_not_in_prerequisite_state'] as const;

function asExpired(origin: string, cause: unknown): Error {
  if (hasCode(cause, 'position_lost'))
    return new PgquorumError('position_expired', `the changes of ${origin}: ${cause.detail}`, { cause });
  return cause instanceof Error ? cause : new Error(String(cause));
}
