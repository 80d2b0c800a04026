/** Chooses the streams of a log (the partitions of a topic) for the changes of a batch. Pure. */
import { isDataChange, type Change, type LogBatch } from '../model/changes/change.ts';

/**
 * All changes of a key go to one stream, so they keep their order. A heartbeat goes to every stream, so that none looks
 * idle. A gap, which reports missing changes, needs no order, so it goes to the first stream.
 */
export function streamsOf(change: Change, streams: number): readonly number[] {
  if (change.kind === 'heartbeat') return Array.from({ length: streams }, (_, stream) => stream);
  return isDataChange(change) ? [change.shard % streams] : [0];
}

export interface StreamPart {
  readonly stream: number;
  readonly changes: readonly Change[];
  readonly bytes: number;
}

/** Splits a batch by stream. Each part keeps the order of the batch. */
export function partsByStream(batch: Pick<LogBatch, 'changes'>, streams: number): StreamPart[] {
  const parts = new Map<number, Change[]>();
  for (const change of batch.changes) {
    for (const stream of streamsOf(change, streams)) {
      const part = parts.get(stream);
      if (part === undefined) parts.set(stream, [change]);
      else part.push(change);
    }
  }
  return [...parts].map(([stream, changes]) => ({
    stream,
    changes,
    bytes: changes.reduce((sum, change) => sum + rowBytes(change), 0),
  }));
}

/** The bytes of the rows in a change. */
export function rowBytes(change: Change): number {
  if (change.kind === 'heartbeat' || change.kind === 'gap') return 0;
  if (change.kind === 'schema') return change.row.length;
  if (change.kind === 'request') return change.record.content?.length ?? 0;
  if (change.kind === 'conflict') return change.record.row?.length ?? 0;
  let bytes = 0;
  for (const value of (change.row ?? change.shown ?? change.delta)?.values ?? []) bytes += value?.length ?? 0;
  for (const loser of change.losers) bytes += loser.row?.length ?? 0;
  return bytes;
}
