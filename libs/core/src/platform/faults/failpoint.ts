/**
 * Points at which a test can kill a process. Each is directly before or after a step that makes something durable. The
 * next start must be able to continue from what it finds there. No point is active unless `arm.ts` activates
 * it. An inactive point costs one comparison.
 */
import { writeSync } from 'node:fs';

export const failpoints = [
  'source-announced', // the target of an edge has its row in pgquorum.source, the slot does not exist yet
  'source-slot-made', // the slot of the edge exists, its position is not stored yet
  'feed-appended', // Kafka has the changes, the feed has not stored its new WAL position yet
  'feed-position-saved', // the feed's position is stored, its slot is not advanced yet
  'apply-rows-written', // in the apply transaction: rows are written, versions are not
  'apply-versions-written', // … versions are written, conflicts and progress are not
  'apply-commit-sent', // … the commit was sent, its answer is unknown
  'apply-committed', // the transaction is committed, but not yet acknowledged to the change log
  'apply-kept-aside', // a change was parked or became a dead letter, its batch continues
  'archive-part-written', // an archive file has the beginning of a large transaction
  'archive-file-written', // an archive file is in the backup target, its WAL position is not stored yet
  'archive-position-stored', // the archive's WAL position is stored, the slot is not advanced yet
  'archive-slot-dropped', // the slot of an archive is dropped, the archive's row does not record the reason yet
  'resync-slot-noted', // a slot was recreated, its position is not stored yet
  'resync-position-kept', // the position of the recreated slot is stored, nothing is copied yet
  'resync-chunk-merged', // some keys are copied, the cursor is still the old one
  'resync-cursor-saved', // the cursor is stored too
  'resync-copied', // all keys are copied, the edge is not ready yet
  'join-collections-made', // a joining node has its tables, in an open transaction
  'join-copied', // a joining node has all rows and no index
  'join-index-built', // a joining node has built an index
  'join-horizons-taken', // a joining node has all rows, but accepts no requests yet
  'removal-marked', // the Raft log has the decision to begin the removal of a node
  'removal-closed', // a leaving node is closed to writes, its last changes are not drained
  'removal-retired', // the node numbers of a leaving node are retired on one node
  'removal-forgotten', // … on all nodes, and one node has deleted everything about the leaving node
  'removal-left', // the removed node has plain tables, the other nodes still have its address
  'uninstall-closed', // a node is closed to writes, the last changes are not drained
  'uninstall-flagged', // all nodes are closed and drained, and one more node has the uninstall flag
  'uninstall-dropped', // a database has lost its schema, and still has its slots
  'shard-planned', // the shard map says that a shard moves, the job has not recorded it yet
  'shard-chunk-copied', // some keys of a shard are copied, the job's checkpoint is older
  'shard-verified', // everything is copied and compared, the map is unchanged
  'shard-switched', // the map names the new replicas, the job has not recorded that yet
  'shard-keys-cleaned', // some keys are deleted from the old replica
  'attach-schema-created', // all nodes have the objects of a schema, no table is a collection
  'attach-schema-installed', // some tables of the schema are collections, no row has a version
  'backfill-agreed', // attached table: other nodes have the versions of equal rows, this node has not committed them
  'backfill-committed', // a batch has its versions, the job's checkpoint is older
  'restore-committed', // one node has committed restored rows, the job's checkpoint may be older
  'rows-changed', // a batch of a delete or patch by filter is written, the job's checkpoint is older
  'transaction-committed', // a transaction is committed on its only node, its caller does not know
  'transaction-marked', // two-phase commit: the parts on all nodes have their markers, none is prepared
  'transaction-part-prepared', // one part is prepared
  'transaction-prepared', // all parts are prepared, the decision is not proposed to Raft yet
  'transaction-decided', // the Raft log has the decision, all parts are still prepared
  'transaction-part-committed', // one part is committed
  'transaction-finished', // all parts are committed, the caller does not know
  'recovery-decided', // a replicator knows how a transaction ends, its parts are still prepared
  'recovery-part-ended', // a replicator has committed or rolled back one part
  'recovery-part-redone', // a lost part of a transaction is redone on one replica
  'job-checkpointed', // a job's checkpoint is stored
  'job-worked', // a job's work is done, its row does not record that yet
  'purge-horizon-raised', // the purge horizon is raised on one node
  'purge-horizons-raised', // … on all nodes, nothing is deleted yet
  'purge-tombstones-deleted', // tombstones are deleted on one node
  'collections-committed', // a change of the collections is committed on one node
  'backup-snapshot-taken', // a backup has a snapshot, and no file yet
  'backup-file-written', // a backup has some of its files
  'backup-files-written', // a backup has all its files, and no manifest
  'backup-manifest-written', // a backup is complete, its job has not recorded that yet
] as const;
export type Failpoint = (typeof failpoints)[number];

/** The pause before the process dies, so that servers can receive and execute what it has sent. */
const drainMs = 50;

let armed: Failpoint | null = null;
let passesLeft = 0;

/** The process dies when it reaches the point for the nth time, where n is `time`. */
export function armFailpoint(name: Failpoint, time = 1): void {
  armed = name;
  passesLeft = time;
}

export function failpoint(name: Failpoint): void {
  if (armed === name) reach(name);
}

/**
 * Runs `work` for all items at once. If the failpoint is armed, the items run one by one, and the failpoint is reached
 * after each.
 */
export async function withFailpointAfterFirst<T>(
  name: Failpoint,
  items: readonly T[],
  work: (item: T) => Promise<void>,
): Promise<void> {
  if (armed !== name) return void (await Promise.all(items.map(work)));
  for (const item of items) {
    await work(item);
    reach(name);
  }
}

function reach(name: Failpoint): void {
  passesLeft -= 1;
  if (passesLeft > 0) return;
  writeSync(2, `reached failpoint ${name}\n`);
  // Blocks the thread, so that nothing else in this process runs meanwhile.
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, drainMs);
  process.kill(process.pid, 'SIGKILL');
}
