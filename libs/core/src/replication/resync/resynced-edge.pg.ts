/**
 * An edge that resyncs automatically. If its position is lost, it marks a new one and continues from there, while the
 * copier (copier.pg.ts) copies what was missed. Both merge, so their order does not matter.
 */
import type pg from 'pg';
import { runEdge, type EdgeOptions } from '../apply/lanes/edge.pg.ts';
import { setProblem } from '../../changelog/progress.pg.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { withConnection, type ConnectOptions } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import type { MarkOptions } from './mark-position.pg.ts';
import {
  beginResync,
  saveMarkedPosition,
  readSourceState,
  type MarkedPosition,
  type SourceId,
  type SourceState,
} from '../../changelog/resync-state.pg.ts';

export interface ResyncedEdgeOptions extends EdgeOptions {
  /** Finds a position to continue from. Everything that the origin commits later arrives by the log. */
  readonly markPosition: (source: SourceState, wait: MarkOptions) => Promise<MarkedPosition>;
  /** Called at every check. Says whether the target still misses changes. */
  readonly onResync?: (resyncing: boolean) => void;
}

/** Runs the edge like runEdge, and begins a resync if its position is lost. */
export async function runResyncedEdge(options: ResyncedEdgeOptions, signal: AbortSignal): Promise<void> {
  const id = { origin: options.origin.number, log: options.log };
  const synced = await markIfLost(options, id, signal);
  if (signal.aborted) return;
  try {
    await runEdge(options, signal);
  } catch (cause) {
    if (!signal.aborted && hasCode(cause, 'position_lost'))
      await begin(options, { ...id, synced, reason: cause.detail });
    throw cause;
  }
}

const connection = ({ origin, target }: EdgeOptions): ConnectOptions => ({
  application: `pgquorum resync ${origin.name} ${target.name}`,
  answerWithinMs: 30_000,
});

async function begin(
  options: ResyncedEdgeOptions,
  { synced, reason, ...id }: SourceId & { readonly synced: string | null; readonly reason: string },
): Promise<void> {
  options.onResync?.(true);
  await withConnection(options.target.address, connection(options), async (control) => {
    if (await beginResync(control, { ...id, reason, synced, phase: 'noting' }))
      options.logger.warn({ reason }, 'changes were missed: starting a resync');
  });
}

/**
 * Returns `synced`, which identifies the position that the edge continues from. Null if the origin is not registered as
 * a source yet.
 */
async function markIfLost(
  options: ResyncedEdgeOptions,
  id: SourceId,
  signal: AbortSignal,
): Promise<string | null> {
  return withConnection(options.target.address, connection(options), async (control) => {
    const found = await readSourceState(control, id);
    if (found?.resync?.phase === 'noting') await markUnderLock(options, id, control, signal);
    const now = await readSourceState(control, id);
    options.onResync?.(now?.state === 'resync');
    return now?.synced ?? null;
  });
}

/** Only one process marks a position, so that it does not replace a slot that another process has just created. */
async function markUnderLock(
  options: ResyncedEdgeOptions,
  id: SourceId,
  control: pg.Client,
  signal: AbortSignal,
): Promise<void> {
  const lock = await NodeLock.take(options.target.address, `note ${id.log} ${id.origin}`, signal);
  if (lock === null) return;
  try {
    const source = await readSourceState(control, id);
    if (source?.resync?.phase !== 'noting') return;
    const onWaiting = async (problem: string): Promise<void> => {
      options.logger.warn(problem);
      await setProblem(control, { ...id, problem }).catch(() => undefined); // at least it was logged
    };
    const noted = await options.markPosition(source, { signal, onWaiting });
    failpoint('resync-slot-noted');
    await lock.check();
    await saveMarkedPosition(control, id, noted);
    failpoint('resync-position-kept');
    options.logger.info(
      { generation: noted.generation },
      'recorded the position from which changes are read after the resync: copying the missed changes',
    );
  } finally {
    await lock.release();
  }
}
