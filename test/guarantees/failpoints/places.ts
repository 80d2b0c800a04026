/**
 * Assigns each failpoint to a test. A new failpoint must be added here, or the code does not compile. Each test checks
 * that it has reached all its failpoints.
 */
import { failpoints, type Failpoint } from '#core/platform/faults/failpoint.ts';

type Place =
  | 'archive'
  | 'wal'
  | 'kafka'
  | 'attach'
  | 'schema'
  | 'purge'
  | 'join'
  | 'leave'
  | 'shards'
  | 'rows'
  | 'transactions'
  | 'backup'
  | 'restore'
  | 'uninstall';

const placeOf: Readonly<Record<Failpoint, Place>> = {
  'transaction-committed': 'transactions',
  'transaction-marked': 'transactions',
  'transaction-part-prepared': 'transactions',
  'transaction-prepared': 'transactions',
  'transaction-decided': 'transactions',
  'transaction-part-committed': 'transactions',
  'transaction-finished': 'transactions',
  'recovery-decided': 'transactions',
  'recovery-part-ended': 'transactions',
  'recovery-part-redone': 'transactions',
  'source-announced': 'wal',
  'source-slot-made': 'wal',
  'feed-appended': 'kafka',
  'feed-position-saved': 'kafka',
  'apply-rows-written': 'wal',
  'apply-versions-written': 'wal',
  'apply-commit-sent': 'wal',
  'apply-committed': 'wal',
  'apply-kept-aside': 'wal',
  'archive-part-written': 'archive',
  'archive-file-written': 'archive',
  'archive-position-stored': 'archive',
  'archive-slot-dropped': 'archive',
  'resync-slot-noted': 'wal',
  'resync-position-kept': 'wal',
  'resync-chunk-merged': 'wal',
  'resync-cursor-saved': 'wal',
  'resync-copied': 'wal',
  'join-collections-made': 'join',
  'join-copied': 'join',
  'join-index-built': 'join',
  'join-horizons-taken': 'join',
  'removal-marked': 'leave',
  'removal-closed': 'leave',
  'removal-retired': 'leave',
  'removal-forgotten': 'leave',
  'removal-left': 'leave',
  'uninstall-closed': 'uninstall',
  'uninstall-flagged': 'uninstall',
  'uninstall-dropped': 'uninstall',
  'shard-planned': 'shards',
  'shard-chunk-copied': 'shards',
  'shard-verified': 'shards',
  'shard-switched': 'shards',
  'shard-keys-cleaned': 'shards',
  'attach-schema-created': 'schema',
  'attach-schema-installed': 'schema',
  'backfill-agreed': 'attach',
  'backfill-committed': 'attach',
  'restore-committed': 'restore',
  'rows-changed': 'rows',
  'job-checkpointed': 'attach',
  'job-worked': 'attach',
  'purge-horizon-raised': 'purge',
  'purge-horizons-raised': 'purge',
  'purge-tombstones-deleted': 'purge',
  'collections-committed': 'wal',
  'backup-snapshot-taken': 'backup',
  'backup-file-written': 'backup',
  'backup-files-written': 'backup',
  'backup-manifest-written': 'backup',
};

export const failpointsOf = (place: Place): Failpoint[] =>
  failpoints.filter((failpoint) => placeOf[failpoint] === place);
