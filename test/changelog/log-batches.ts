/** Creates batches like those of capture, for harnesses that append to a log themselves. */
import type { LogBatch, RowImage, WriteChange } from '#core/model/changes/change.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import type { Epoch } from '#core/model/versioning/version.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import type { WriteOp } from './write-history.ts';

export const collection = 'docs';
const table = {
  collection,
  columns: [
    { name: 'id', type: 'text', isKey: true },
    { name: 'body', type: 'bytea', isKey: false },
  ],
};
const shards = 64;
const firstCommitMs = Date.UTC(2026, 0, 1);

/** A fake origin. Its writes get consecutive counters. */
export class BatchSource {
  readonly origin: NodeNumber;
  #counter = 0;

  constructor(origin = 1) {
    this.origin = origin as NodeNumber;
  }

  batch(ops: readonly WriteOp[]): LogBatch {
    const changes = ops.map((op) => this.#change(op));
    const commit = this.#counter;
    return {
      origin: this.origin,
      changes,
      position: BigInt(commit),
      commitTimeMs: firstCommitMs + commit,
      commitLsn: BigInt(commit),
      bytes: ops.reduce((sum, { size = 0 }) => sum + size, 0),
    };
  }

  /** Like `batch`, but split into three batches, as capture may do when it re-reads rows. The last batch is empty. */
  parts(ops: readonly WriteOp[]): LogBatch[] {
    const batch = this.batch(ops);
    const half = Math.ceil(ops.length / 2);
    return [
      { ...batch, changes: batch.changes.slice(0, half), position: null },
      { ...batch, changes: batch.changes.slice(half), position: null },
      { ...batch, changes: [] },
    ];
  }

  heartbeat(): LogBatch {
    return { ...this.batch([]), changes: [{ kind: 'heartbeat' }] };
  }

  #change({ key, kind, size = 10 }: WriteOp): WriteChange {
    this.#counter += 1;
    const counter = this.#counter;
    const deleted = kind === 'delete';
    const row: RowImage | null = deleted
      ? null
      : { table, values: [Buffer.from(key), Buffer.alloc(size, counter % 256)] };
    const version = {
      epoch: 0n as Epoch,
      hlc: hlcFromMs(firstCommitMs + counter),
      dot: { origin: this.origin, counter },
      clock: { [this.origin]: counter },
      deleted,
      request: null,
      crdt: null,
    };
    return {
      kind: 'write',
      collection,
      key: [key],
      shard: shardOf(key, { shards }),
      version,
      row,
      seen: null,
      losers: [],
      requests: [],
    };
  }
}
