/**
 * Feeds the change log of one origin: reads its WAL and appends the changes to the appender of the log.
 *
 * The WAL position is stored on the origin, but only after the log has all changes up to that position. The position is
 * confirmed to the slot some time later (sent.pg.ts). So the slot is never ahead of the stored position, unless someone
 * has recreated the slot. The feed detects that case.
 *
 * After a gap (changes that are missing from the log), every message identifies that gap in a header. So a reader
 * learns of the gap from the first later message, without asking the origin. Consumers outside the cluster get a
 * message for the gap instead (`reportGap`), so that they need not remember the header.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { problemText } from '../../postgres/sqlstate.ts';
import { readStart, setProblem, type EdgeStart } from '../progress.pg.ts';
import { readSourceState } from '../resync-state.pg.ts';
import type { LogBatch } from '../../model/changes/change.ts';
import type { ChangeLogReader, ChangeLogAppender } from '../port.ts';
import { SentPositions, type SentOptions } from './sent.pg.ts';

export interface FeedOptions {
  readonly origin: { readonly number: NodeNumber; readonly name: string; readonly address: NodeAddress };
  readonly openReader: (start: EdgeStart) => ChangeLogReader;
  /** `control` is a connection to the origin, which the appender may use to record why it cannot append. */
  readonly openAppender: (control: Pick<pg.Client, 'query'>) => Promise<ChangeLogAppender>;
  readonly batchSize: number;
  readonly idleProgressMs: number;
  /** Called when the first changes arrive from the WAL, or when this process is a standby. */
  readonly onHealthy?: () => void;
  readonly onFed?: (changes: number) => void;
  readonly sent?: Pick<SentOptions, 'keepMs' | 'onLost'>;
}

/** How many appends may run at once. The appender keeps their order. */
const appendsAhead = 8;
const bytesPerAppend = 2 * 1024 * 1024;

/**
 * Runs until the signal aborts or something fails; the caller restarts it. A lock on the origin makes sure that only
 * one process feeds the log. The others wait for the lock.
 */
export async function runFeed(options: FeedOptions, signal: AbortSignal): Promise<void> {
  const lock = await NodeLock.take(options.origin.address, 'feed', signal, {
    onStandby: () => options.onHealthy?.(),
  });
  if (lock === null) return;
  const lost = new AbortController();
  try {
    await Promise.race([
      feedUnderLock(options, lock, AbortSignal.any([signal, lost.signal])),
      lock.whenLost(),
    ]);
  } finally {
    lost.abort();
    await lock.release();
  }
}

async function feedUnderLock(options: FeedOptions, lock: NodeLock, signal: AbortSignal): Promise<void> {
  const { origin } = options;
  const about = { origin: origin.number as number, log: 'capture' };
  const control = await connect(origin.address, {
    application: `pgquorum feed ${origin.name}`,
    answerWithinMs: 30_000,
  });
  let reader: ChangeLogReader | null = null;
  let appender: ChangeLogAppender | null = null;
  try {
    await lock.join(control);
    const start = await readStart(control, about);
    appender = await options.openAppender(control);
    reader = options.openReader(start);
    const sent = new SentPositions(control, { ...options.sent, origin: about.origin });
    const from = await sent.begin(appender, start.from);
    const { gap } = (await readSourceState(control, about))!;
    const feed = new Feed(options, reader, appender, sent);
    let healthy = false;
    for await (const batch of reader.read({ from, signal })) {
      if (!healthy) {
        await setProblem(control, { ...about, problem: null });
        options.onHealthy?.();
      }
      healthy = true;
      await feed.take(gap === '' ? batch : { ...batch, afterGap: gap });
    }
    await feed.finish();
  } catch (cause) {
    const problem = problemText(cause);
    // Ignore a failure to store the problem, because the origin itself may be down.
    if (!signal.aborted) await setProblem(control, { ...about, problem }).catch(() => undefined);
    throw cause;
  } finally {
    await reader?.close();
    await appender?.close();
    await closeClient(control);
  }
}

class Feed {
  private readonly options: FeedOptions;
  private readonly reader: ChangeLogReader;
  private readonly appender: ChangeLogAppender;
  private readonly sent: SentPositions;
  private gathered: LogBatch[] = [];
  private gatheredBytes = 0;
  private gatheredChanges = 0;
  private readonly inFlight: Promise<void>[] = [];
  private appended: bigint | null = null;
  private savedMs = -Infinity;
  private failure: unknown = null;
  private flushTimer: NodeJS.Immediate | null = null;

  constructor(
    options: FeedOptions,
    reader: ChangeLogReader,
    appender: ChangeLogAppender,
    sent: SentPositions,
  ) {
    this.options = options;
    this.reader = reader;
    this.appender = appender;
    this.sent = sent;
  }

  async take(batch: LogBatch): Promise<void> {
    if (this.failure !== null) throw this.failure;
    this.gathered.push(batch);
    this.gatheredBytes += batch.bytes;
    this.gatheredChanges += batch.changes.length;
    if (this.gatheredChanges >= this.options.batchSize || this.gatheredBytes >= bytesPerAppend) this.flush();
    else this.flushTimer ??= setImmediate(() => this.flush());
    while (this.inFlight.length >= appendsAhead) await this.inFlight[0];
  }

  private flush(): void {
    if (this.flushTimer !== null) clearImmediate(this.flushTimer);
    this.flushTimer = null;
    const batches = this.gathered;
    if (batches.length === 0) return;
    const changes = this.gatheredChanges;
    this.gathered = [];
    this.gatheredBytes = 0;
    this.gatheredChanges = 0;
    const position = batches.findLast((batch) => batch.position !== null)?.position ?? null;
    const before = this.inFlight.at(-1) ?? Promise.resolve();
    // A batch without changes may end a transaction, so the appender gets it too.
    const appending = this.appender.append(batches);
    this.inFlight.push(this.advance(Promise.all([before, appending]), position, changes));
  }

  /**
   * Waits until an append and all earlier appends are durable, and then records the WAL position. Never rejects: after
   * a failure, the next batch stops the feed.
   */
  private async advance(durable: Promise<unknown>, position: bigint | null, changes: number): Promise<void> {
    try {
      await durable;
      if (this.failure !== null) return;
      if (changes > 0) failpoint('feed-appended');
      if (position !== null) await this.held(position);
      this.options.onFed?.(changes);
    } catch (cause) {
      this.failure ??= cause;
    } finally {
      void this.inFlight.shift();
    }
  }

  private async held(position: bigint): Promise<void> {
    this.appended = position;
    if (monotonicMs() - this.savedMs < this.options.idleProgressMs) return;
    await this.saveHeld();
  }

  private async saveHeld(): Promise<void> {
    if (this.appended === null) return;
    const position = this.appended;
    this.savedMs = monotonicMs();
    const old = await this.sent.save(position, this.appender.end);
    failpoint('feed-position-saved');
    if (old !== null) this.reader.confirm(old);
  }

  async finish(): Promise<void> {
    this.flush();
    await Promise.all(this.inFlight);
    if (this.failure !== null) throw this.failure;
    await this.saveHeld();
  }
}
