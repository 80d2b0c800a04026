/**
 * An edge reads the change log of one origin and applies it to one target. It reads only as fast as its lanes apply,
 * confirms a position once the target holds it, and writes the error that stops it to pgquorum.source. `run` ends when
 * the signal aborts, after the lanes have emptied the queue.
 *
 * A lock on the target ensures that only one process runs the edge; other processes stand by. The start position is
 * read after the lock is taken and after all sessions of the previous owner have ended. So the position is never
 * before one that was confirmed to the log. The log may have deleted everything that was confirmed.
 *
 * An idle edge has no session of its own. It sends its periodic statements on the session that holds its lock. All
 * edges of a process that have the same target share that session.
 */
import type { ChangeLogReader } from '../../../changelog/index.ts';
import { readStart, resyncForGap, setProblem, type EdgeStart } from '../../../changelog/index.pg.ts';
import { isDataChange, type LogBatch } from '../../../model/changes/change.ts';
import { originPrefix } from '../../../model/names.ts';
import { retry } from '../../../platform/loops.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { countRowByRow } from '../../../platform/observability/row-by-row.ts';
import { timeoutSignal } from '../../../platform/runtime.ts';
import type { ClusterNode } from '../../../postgres/cluster-node.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';
import { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { problemText } from '../../../postgres/sqlstate.ts';
import { recordMissed } from '../parking/parking.pg.ts';
import { SchemaReplay } from '../schema/replay.pg.ts';
import type { ApplyCounts } from '../target/outcomes.ts';
import { WriterReplaced } from '../transaction/write-progress.pg.ts';
import { EdgeProgress } from './edge-progress.ts';
import { EdgeSession } from './edge-session.pg.ts';
import { FlushedPositions } from './flushed.pg.ts';
import { Lane, LockedTables, type EdgeState } from './lane.pg.ts';
import { Lanes } from './lanes.ts';
import { LateCommits } from './late-commits.pg.ts';
import { RecordsFirst } from './records-first.pg.ts';
import { asWritten, TransactionQueue } from './transaction-queue.ts';

export interface EdgeOptions {
  readonly cluster: string;
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  readonly log: 'wal' | 'kafka';
  /** Runs under the lock of the edge, before its position is read. */
  readonly prepare?: (control: EdgeSession, signal: AbortSignal) => Promise<void>;
  readonly openReader: (start: EdgeStart, control: Querying) => Promise<ChangeLogReader>;
  readonly lanes: number;
  readonly batchSize: number;
  /** A larger transaction of the origin is applied row by row. */
  readonly wholeBytesMax: number;
  /** See LaneOptions. */
  readonly baseWaitMs?: number;
  /** See SessionOptions. */
  readonly statementMsMax?: number;
  readonly syncIntervalMs: number;
  readonly idleProgressMs: number;
  readonly logger: Logger;
  /** Called when the first batch of the origin's log arrives, and when this process stands by. */
  readonly onHealthy?: () => void;
  readonly onApplied?: (counts: ApplyCounts, durationMs: number) => void;
  readonly onSetAside?: (outcome: 'parked' | 'dead-letter') => void;
  /** Receives the number of changes that are queued for the lanes. */
  readonly onQueued?: (changes: number) => void;
}

/** How long the lanes may take to empty the queue when the edge ends. */
const drainMs = 10_000;

/**
 * The NOTIFY channel that makes an edge write its progress sooner than usual. The payload is the name of the edge's
 * origin.
 */
export const expediteChannel = 'pgquorum_progress';

/** Runs the edge once: until the signal aborts or something breaks. The caller starts it again. */
export const runEdge = (options: EdgeOptions, signal: AbortSignal): Promise<void> =>
  // The next writer may be waiting for this edge, so it starts again without the usual pause.
  retry(() => runWithLock(options, signal), {
    on: (cause) => cause instanceof WriterReplaced && !signal.aborted,
  });

async function runWithLock(options: EdgeOptions, signal: AbortSignal): Promise<void> {
  const { origin, target, log, logger } = options;
  const lock = await NodeLock.take(target.address, `edge ${log} ${origin.number}`, signal, {
    beside: 'edges',
    onStandby: () => {
      logger.info('on standby: another process runs this edge');
      options.onHealthy?.();
    },
  });
  if (lock === null) return;
  try {
    await runUnderLock(options, lock, signal);
  } finally {
    await lock.release();
  }
}

async function runUnderLock(options: EdgeOptions, lock: NodeLock, signal: AbortSignal): Promise<void> {
  const { origin, target, log } = options;
  await using control = new EdgeSession(target.address, `pgquorum edge ${origin.name} ${target.name}`, lock);
  const hard = new AbortController();
  let reader: ChangeLogReader | null = null;
  try {
    const preparing = options.prepare?.(control, AbortSignal.any([signal, hard.signal]));
    preparing?.catch(() => undefined); // if the lock is lost first, nobody awaits this error
    await Promise.race([preparing, lock.whenLost()]);
    const start = await control.use((client) => readStart(client, { origin: origin.number, log }));
    reader = await options.openReader(start, control);
    const confirmed = reader;
    const flushed = new FlushedPositions(lock, (position) => confirmed.confirm(position));
    const running = new RunningEdge(
      { ...options, lock, flushed, late: new LateCommits(control) },
      start,
      reader,
      hard.signal,
    );
    const work = Promise.all([running.run(signal, control), flushed.run(running.stopped)]);
    work.catch(() => undefined); // if the lock is lost first, nobody awaits this error
    await Promise.race([work, lock.whenLost()]);
  } catch (cause) {
    if (!signal.aborted && !(cause instanceof WriterReplaced))
      await setProblem(control, { origin: origin.number, log, problem: problemText(cause) }).catch(
        () => undefined,
      ); // the target itself may be down
    throw cause;
  } finally {
    hard.abort();
    await reader?.close();
  }
}

type RunningOptions = EdgeOptions & {
  readonly lock: NodeLock;
  readonly flushed: FlushedPositions;
  readonly late: LateCommits;
};

class RunningEdge {
  private readonly options: RunningOptions;
  private readonly reader: ChangeLogReader;
  private readonly start: EdgeStart;
  private readonly queue: TransactionQueue;
  private readonly lanes: Lanes;
  private readonly hard: AbortSignal;
  private readonly ended = new AbortController();
  /** The gaps in the Kafka topic that are already recorded. Every batch after a gap names it. */
  private readonly topicGaps = new Set<string>();

  constructor(options: RunningOptions, start: EdgeStart, reader: ChangeLogReader, hard: AbortSignal) {
    this.options = options;
    this.reader = reader;
    this.start = start;
    this.hard = hard;
    const progress = new EdgeProgress({
      idleProgressMs: options.idleProgressMs,
      onHeld: (watermark) => {
        options.flushed.record(watermark);
        options.late.noteStored(watermark.position);
      },
    });
    const edge = { progress, lockedTables: new LockedTables(), late: options.late, mayHaveParked: true };
    this.queue = new TransactionQueue({
      origin: options.origin.number,
      wholeBytesMax: options.wholeBytesMax,
      onRowByRow: (reason, changes) => countRowByRow(options.target.name, reason, changes),
    });
    const lanes = Array.from({ length: options.lanes }, (_, lane) => this.makeLane(lane, edge));
    this.lanes = new Lanes({ ...options, lanes, queue: this.queue, progress });
  }

  get stopped(): AbortSignal {
    return this.ended.signal;
  }

  private makeLane(lane: number, edge: EdgeState): Lane {
    const { cluster, origin, target } = this.options;
    return new Lane({
      ...this.options,
      origin: origin.number,
      edge,
      session: {
        node: target.address,
        application: `pgquorum apply ${origin.name} ${target.name} ${lane}`,
        originName: originPrefix(cluster, target.name),
        join: (client) => this.options.lock.join(client),
        started: this.start.serverStarted,
        statementMsMax: this.options.statementMsMax,
      },
      onApplied: (counts, durationMs) => {
        this.reportQueued();
        this.options.onApplied?.(counts, durationMs);
      },
    });
  }

  async run(signal: AbortSignal, control: EdgeSession): Promise<void> {
    const expedite = (origin?: string): void => {
      if (origin !== this.options.origin.name) return;
      this.reader.expedite?.();
      this.lanes.expedite();
    };
    await this.options.lock.listen(expediteChannel, expedite, this.hard);
    const lanes = this.lanes.run(this.hard);
    const records = new RecordsFirst(control, (batch) => {
      this.lanes.add(batch);
      this.reportQueued();
    });
    const release = () => this.lanes.wakeReader();
    signal.addEventListener('abort', release, { once: true });
    try {
      // Before `drain` is called, the lanes end only if they fail.
      await Promise.race([this.read(signal, control, records), lanes, records.failed]).catch(
        async (cause: unknown) => {
          await records.passed().catch(() => undefined); // the first error is the cause
          await this.drain(lanes).catch(() => undefined); // the first error is the cause
          throw cause;
        },
      );
      await records.passed();
      await this.drain(lanes);
      await this.options.flushed.finish();
    } finally {
      signal.removeEventListener('abort', release);
      this.ended.abort();
      await this.reader.close();
    }
  }

  /**
   * Lets the lanes apply the queued changes and write their progress. This matters most if the origin's change log can
   * no longer be read. The origin may be lost permanently. Or its server may come back without the end of its WAL, and
   * the origin then detects that loss from the progress on this node (membership/identity/identity.ts).
   */
  private async drain(lanes: Promise<void>): Promise<void> {
    this.lanes.drain();
    const timer = timeoutSignal(drainMs);
    await Promise.race([
      lanes,
      new Promise((resolve) => timer.addEventListener('abort', resolve, { once: true })),
    ]);
  }

  private async read(signal: AbortSignal, control: EdgeSession, records: RecordsFirst): Promise<void> {
    const { origin, log } = this.options;
    const stopped = AbortSignal.any([signal, this.hard]);
    await using replay = new SchemaReplay({ ...this.options, start: this.start, control, signal: stopped });
    await replay.start();
    let healthy = false;
    for await (const received of this.reader.read({ from: this.start.from, signal })) {
      await this.recordGaps(received, control);
      if (received.writerEpoch !== undefined) await this.options.late.take(received, received.writerEpoch);
      if (replay.takes(received)) await records.passed();
      const batch = replay.takes(received) ? await this.replay(replay, received, signal) : received;
      if (!healthy && (await replay.isPastProblem())) {
        await setProblem(control, { origin: origin.number, log, problem: null });
        healthy = true;
        this.options.onHealthy?.();
      }
      await records.add(batch);
      await this.lanes.waitForCapacity(signal);
    }
  }

  /**
   * Applies one batch of a transaction with schema changes. Returns the batch without changes, so that the lanes get
   * only its position.
   */
  private async replay(replay: SchemaReplay, batch: LogBatch, signal: AbortSignal): Promise<LogBatch> {
    const earlier = this.queue.takeIncomplete();
    await this.lanes.waitUntilIdle(signal);
    const changes = batch.changes.map((change) => (isDataChange(change) ? asWritten(change) : change));
    await replay.apply({ ...batch, changes: [...earlier, ...changes] });
    return { ...batch, changes: [] };
  }

  /**
   * Records on the target that the origin's change log lacks changes. Call this before any lane can pass the position
   * of the batch. The record of the gap reaches the disk before the lanes' progress does, because progress is written
   * later to the same WAL.
   */
  private async recordGaps({ changes, afterGap }: LogBatch, control: EdgeSession): Promise<void> {
    if (afterGap !== undefined && !this.topicGaps.has(afterGap)) await this.recordTopicGap(afterGap, control);
    for (const change of changes) {
      if (change.kind !== 'gap' || change.forConsumers) continue;
      const { collection, reason } = change;
      if (await recordMissed(control, { collection, origin: this.options.origin.number, reason }))
        this.options.logger.warn(
          { collection, reason },
          'changes of a collection were missed: its rows will be copied',
        );
    }
  }

  private async recordTopicGap(gap: string, control: EdgeSession): Promise<void> {
    const { origin, log, logger } = this.options;
    const reason = `the slot that feeds the topic of ${origin.name} was created again, or the topic has lost changes`;
    if (await control.use((client) => resyncForGap(client, { origin: origin.number, log, gap, reason })))
      logger.warn({ reason }, 'changes were missed: starting a resync');
    this.topicGaps.add(gap);
  }

  private reportQueued(): void {
    this.options.onQueued?.(this.queue.changes);
  }
}
