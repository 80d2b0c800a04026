/**
 * An edge reads the change log of one origin and applies it to one target. It reads only as fast as its lanes apply,
 * confirms a position once all lanes hold it, and writes what stops it to pgquorum.source. `run` ends when the signal
 * aborts, after the lanes have finished their queues.
 *
 * A lock on the target ensures that only one process runs the edge; other processes stand by. The start position is
 * read after the lock is taken and after all sessions of the previous holder have ended. It therefore covers everything
 * that was confirmed to the log, and which the log may have deleted.
 */
import type pg from 'pg';
import type { ChangeLogReader } from '../../../changelog/port.ts';
import { readStart, setProblem, type EdgeStart } from '../../../changelog/progress.pg.ts';
import { isDataChange, type DataChange, type LogBatch } from '../../../model/changes/change.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import type { ClusterNode } from '../../../postgres/cluster-node.ts';
import { closeClient, connect } from '../../../postgres/connect.pg.ts';
import { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { problemText } from '../../../postgres/sqlstate.ts';
import { recordMissed } from '../parking/parking.pg.ts';
import type { ApplyCounts } from '../target/outcomes.ts';
import { FlushedPositions } from './flushed.pg.ts';
import { Lane } from './lane.pg.ts';

export interface EdgeOptions {
  readonly cluster: string;
  readonly origin: ClusterNode;
  readonly target: ClusterNode;
  readonly log: 'wal' | 'kafka';
  readonly openReader: (start: EdgeStart, control: pg.Client) => Promise<ChangeLogReader>;
  readonly lanes: number;
  readonly batchSize: number;
  readonly syncIntervalMs: number;
  readonly idleProgressMs: number;
  readonly logger: Logger;
  /** Called when the first batch of the origin's log arrives, and when this process stands by. */
  readonly onHealthy?: () => void;
  readonly onApplied?: (counts: ApplyCounts, durationMs: number) => void;
  readonly onSetAside?: (outcome: 'parked' | 'dead-letter') => void;
  /** Receives the number of changes that are queued in all lanes. */
  readonly onQueued?: (changes: number) => void;
}

/** Reading pauses while a lane has more than this queued. */
const laneQueueMax = { bytes: 4 * 1024 * 1024 };
/** The edge uses only its first lane until this many changes are queued there. */
const spreadFrom = 64;
/** How long the lanes may take to empty their queues when the edge ends. */
const drainMs = 10_000;

const expediteChannel = 'pgquorum_progress';

/** Asks the edge from this origin into the node of the client to write its progress without the usual pause. */
export async function expediteProgress(
  target: Pick<pg.ClientBase, 'query'>,
  origin: ClusterNode,
): Promise<void> {
  await target.query('select pg_notify($1, $2)', [expediteChannel, origin.name]);
}

/** Runs the edge once: until the signal aborts or something breaks. The caller starts it again. */
export async function runEdge(options: EdgeOptions, signal: AbortSignal): Promise<void> {
  const { origin, target, log, logger } = options;
  const lock = await NodeLock.take(target.address, `edge ${log} ${origin.number}`, signal, {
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
  const join = (client: pg.Client) => lock.join(client);
  const control = await connect(target.address, {
    application: `pgquorum edge ${origin.name} ${target.name}`,
    answerWithinMs: 30_000,
  });
  const hard = new AbortController();
  let reader: ChangeLogReader | null = null;
  try {
    await join(control);
    await control.query(`listen ${expediteChannel}`);

    const start = await readStart(control, { origin: origin.number, log, lanes: options.lanes });
    reader = await options.openReader(start, control);
    const confirmed = reader;
    const flushed = new FlushedPositions(control, (stream, position) => confirmed.confirm(stream, position));
    const running = new RunningEdge({ ...options, join, flushed }, start, reader, hard.signal);
    const work = Promise.all([running.run(signal, control), flushed.run(running.stopped)]);
    work.catch(() => undefined); // a lost lock ends the edge first; ignore this error then
    await Promise.race([work, lock.whenLost()]);
  } catch (cause) {
    if (!signal.aborted)
      await setProblem(control, { origin: origin.number, log, problem: problemText(cause) }).catch(
        () => undefined,
      ); // the target itself may be down
    throw cause;
  } finally {
    hard.abort();
    await reader?.close();
    await closeClient(control);
  }
}

type RunningOptions = EdgeOptions & {
  /** Adds a session to those that share the edge's lock. */
  readonly join: (client: pg.Client) => Promise<void>;
  readonly flushed: FlushedPositions;
};

class RunningEdge {
  private readonly options: RunningOptions;
  private readonly reader: ChangeLogReader;
  private readonly start: EdgeStart;
  private readonly lanes: Lane[];
  private readonly hard: AbortSignal;
  private readonly ended = new AbortController();
  /** Whether the changes are spread over all lanes. */
  private spreads = false;

  constructor(options: RunningOptions, start: EdgeStart, reader: ChangeLogReader, hard: AbortSignal) {
    this.options = options;
    this.reader = reader;
    this.start = start;
    this.hard = hard;
    const positions = new LanePositions(options.lanes, start.from);
    this.lanes = Array.from({ length: options.lanes }, (_, lane) => this.makeLane(lane, positions));
  }

  get stopped(): AbortSignal {
    return this.ended.signal;
  }

  private makeLane(lane: number, positions: LanePositions): Lane {
    const { cluster, origin, target, log } = this.options;
    return new Lane({
      ...this.options,
      origin: origin.number,
      lane,
      session: {
        node: target.address,
        application: `pgquorum apply ${origin.name} ${target.name} ${lane}`,
        originName: `pgquorum_${cluster}_${log}_${origin.number}_${target.number}_${lane}`,
        join: this.options.join,
        started: this.start.serverStarted,
      },
      onHeld: (stream, position) => {
        const held = positions.record(lane, stream, position);
        if (held !== null) this.options.flushed.record(stream, held);
      },
      onApplied: (counts, durationMs) => {
        this.reportQueued();
        this.options.onApplied?.(counts, durationMs);
      },
      onProblem: (problem) => {
        if (problem !== null) this.options.logger.warn({ lane }, problem);
      },
    });
  }

  async run(signal: AbortSignal, control: pg.Client): Promise<void> {
    const lanes = this.lanes.map((lane) => lane.run(this.hard));
    const release = () => this.lanes.forEach((lane) => lane.wakeCapacityWaiters());
    signal.addEventListener('abort', release, { once: true });
    control.on('notification', ({ payload }) => {
      if (payload === this.options.origin.name) for (const lane of this.lanes) lane.expedite();
    });
    try {
      // Before `drain` is called, a lane ends only if it fails.
      await Promise.race([this.read(signal, control), ...lanes]).catch(async (cause: unknown) => {
        await this.drain(lanes).catch(() => undefined); // the first error is the cause
        throw cause;
      });
      await this.drain(lanes);
      await this.options.flushed.finish();
    } finally {
      signal.removeEventListener('abort', release);
      this.ended.abort();
      await this.reader.close();
    }
  }

  /**
   * Lets the lanes apply what has arrived, and write how far they got. This matters most if the log has broken off: the
   * origin may be lost for good. Or its server comes back without the end of its WAL, and the origin recognizes that by
   * this progress (membership/identity/identity.ts).
   */
  private async drain(lanes: readonly Promise<void>[]): Promise<void> {
    for (const lane of this.lanes) lane.drain();
    const timer = AbortSignal.timeout(drainMs);
    await Promise.race([
      Promise.all(lanes),
      new Promise((resolve) => timer.addEventListener('abort', resolve, { once: true })),
    ]);
  }

  private async read(signal: AbortSignal, control: pg.Client): Promise<void> {
    const { origin, log } = this.options;
    let healthy = false;
    for await (const batch of this.reader.read({ from: this.start.from, signal })) {
      await this.recordGaps(batch, control);
      if (!healthy) {
        await setProblem(control, { origin: origin.number, log, problem: null });
        healthy = true;
        this.options.onHealthy?.();
      }
      this.dispatch(batch);
      this.reportQueued();
      for (const lane of this.lanes)
        await lane.waitForCapacity({ items: this.options.batchSize * 2, bytes: laneQueueMax.bytes }, signal);
    }
  }

  /**
   * Call this before any lane can pass the position of the batch. The gap reaches the disk before the lanes' progress
   * does, because progress is written later to the same WAL.
   */
  private async recordGaps({ changes }: LogBatch, control: pg.Client): Promise<void> {
    for (const change of changes) {
      if (change.kind !== 'gap') continue;
      const { collection, reason } = change;
      if (await recordMissed(control, { collection, origin: this.options.origin.number, reason }))
        this.options.logger.warn(
          { collection, reason },
          'changes of a collection were missed: its rows will be copied',
        );
    }
  }

  private reportQueued(): void {
    this.options.onQueued?.(this.lanes.reduce((sum, lane) => sum + lane.queued, 0));
  }

  /**
   * As long as one lane keeps up, it gets all changes, because a transaction costs more than a change. Otherwise each
   * shard has its lane. A change may then overtake an older one of its row: merging does not depend on the order.
   */
  private laneOf({ shard }: DataChange): Lane {
    const [first] = this.lanes as [Lane];
    this.spreads = this.spreads ? !this.lanes.every((lane) => lane.isIdle) : first.queued >= spreadFrom;
    return this.spreads ? this.lanes[(shard as number) % this.lanes.length]! : first;
  }

  private dispatch(batch: LogBatch): void {
    // Do not keep a reference to the batch: one waiting change would keep all other changes of the batch in memory.
    const commit = {
      origin: batch.origin,
      commitTimeMs: batch.commitTimeMs,
      commitLsn: batch.commitLsn,
    };
    for (const change of batch.changes) {
      if (isDataChange(change)) this.laneOf(change).push({ change, commit });
    }
    if (batch.position === null) return;
    const { position, commitTimeMs } = batch;
    // A Kafka topic continues when its node takes another number. LSNs of the earlier number may belong to another WAL
    // and cannot be compared.
    const commitLsn = batch.origin === this.options.origin.number ? batch.commitLsn : 0n;
    for (const lane of this.lanes) lane.mark(batch.stream, { position, commitLsn, commitTimeMs });
  }
}

/**
 * Tracks the positions that each lane holds, to find the position that may be confirmed to the log. Touches nothing
 * outside its own state.
 */
class LanePositions {
  private readonly lanes: number;
  private readonly streams = new Map<number, (bigint | null)[]>();

  constructor(lanes: number, start: ReadonlyMap<number, bigint>) {
    this.lanes = lanes;
    for (const [stream, position] of start)
      this.streams.set(stream, new Array<bigint | null>(lanes).fill(position));
  }

  /** Records the position of a lane. Returns the minimum over all lanes if it has advanced, otherwise null. */
  record(lane: number, stream: number, position: bigint): bigint | null {
    let held = this.streams.get(stream);
    if (held === undefined)
      this.streams.set(stream, (held = new Array<bigint | null>(this.lanes).fill(null)));
    const before = least(held);
    held[lane] = position;
    const after = least(held);
    return after !== null && (before === null || after > before) ? after : null;
  }
}

function least(held: readonly (bigint | null)[]): bigint | null {
  let result: bigint | null = null;
  for (const position of held) {
    if (position === null) return null;
    if (result === null || position < result) result = position;
  }
  return result;
}
