/** Settings for replication. A part of the table in settings.ts. Pure. */
import { z } from 'zod';
import { integer, MIB, setting } from './setting.ts';

export const changeFormats = ['protobuf', 'cloudevents', 'debezium', 'debezium-schema'] as const;

export const rebalanceModes = ['off', 'suggest', 'on'] as const;
export type RebalanceMode = (typeof rebalanceModes)[number];

export const replicationSettings = {
  syncIntervalMs: setting(
    'PGQUORUM_SYNC_INTERVAL_MS',
    integer(0, 60_000),
    0,
    'How long a replicator waits for more changes before it applies a small batch.',
    { unit: 'ms' },
  ),
  batchSize: setting(
    'PGQUORUM_BATCH_SIZE',
    integer(1, 10_000),
    1000,
    'Largest number of changes in one apply transaction.',
    { unit: 'changes' },
  ),
  bandwidthBytesPerS: setting(
    'PGQUORUM_BANDWIDTH_BYTES_PER_S',
    integer(0, 1e12),
    0,
    'Largest number of bytes per second that an edge reads from a change log and from tables that it copies; 0 ' +
      '= no limit. PUT /v1/replication/throttle overrides this setting.',
    { unit: 'bytes' },
  ),
  bandwidthTotalBytesPerS: setting(
    'PGQUORUM_BANDWIDTH_TOTAL_BYTES_PER_S',
    integer(0, 1e12),
    0,
    'The same limit for all edges into one node together; 0 = no limit.',
    { unit: 'bytes' },
  ),
  walBudgetBytes: setting(
    'PGQUORUM_WAL_BUDGET_BYTES',
    integer(0, 1e15),
    0,
    'How much WAL a node may keep for a peer before the cluster status reports a problem; 0 = no budget.',
    { unit: 'bytes' },
  ),
  walBudgetPolicy: setting(
    'PGQUORUM_WAL_BUDGET_POLICY',
    z.enum(['keep', 'release']),
    'keep',
    'What a node does when it keeps more WAL than the budget for a peer that is away: `keep` the WAL, or ' +
      '`release` it. After `release`, the peer is resynced when it returns.',
  ),
  compression: setting(
    'PGQUORUM_COMPRESSION',
    z.enum(['none', 'gzip', 'zstd', 'lz4', 'snappy']),
    'none',
    'Compression of the messages in Kafka.',
  ),
  changeFormat: setting(
    'PGQUORUM_CHANGE_FORMAT',
    z.enum(changeFormats),
    'protobuf',
    'Only with Kafka: with any value except `protobuf`, pgquorum also publishes every change as JSON in this ' +
      'format, in a second topic for each change topic.',
  ),
  replicationFactor: setting(
    'PGQUORUM_REPLICATION_FACTOR',
    integer(1, 64).optional(),
    undefined,
    'How many nodes hold each shard of a new collection, if its definition has no replicationFactor. If unset, ' +
      'or not smaller than the number of nodes, all nodes hold every shard.',
    { unit: 'nodes' },
  ),
  rebalance: setting(
    'PGQUORUM_REBALANCE',
    z.enum(rebalanceModes),
    'on',
    'What happens to shards when a node joins, leaves, or is down for long: they move (`on`), an event has a plan ' +
      '(`suggest`), or nothing (`off`). PUT /v1/cluster/rebalance/mode overrides this setting.',
  ),
  rebalanceAfterMs: setting(
    'PGQUORUM_REBALANCE_AFTER_MS',
    integer(0, 2_592_000_000),
    900_000,
    'How long a node must be down before a rebalance copies its shards to other nodes.',
    { unit: 'ms' },
  ),
  applyLanes: setting(
    'PGQUORUM_APPLY_LANES',
    integer(1, 64),
    2,
    'How many appliers each edge runs in parallel. Each applies the changes of its own shards.',
  ),
  transactionBytesMax: setting(
    'PGQUORUM_TRANSACTION_BYTES_MAX',
    integer(64 * 1024, 4096 * MIB),
    64 * MIB,
    'How many rows of one transaction capture holds in memory. For larger transactions it reads the rows again ' +
      'from the table.',
    { unit: 'bytes' },
  ),
  resyncKeysPerS: setting(
    'PGQUORUM_RESYNC_KEYS_PER_S',
    integer(1, 10_000_000),
    20_000,
    'Largest number of keys per second that the resync of an edge copies.',
    { unit: 'keys' },
  ),
  requestRetentionMs: setting(
    'PGQUORUM_REQUEST_RETENTION_MS',
    integer(60_000, 2_592_000_000),
    86_400_000,
    'How long a node remembers the idempotency keys of requests. Repeating a request with its Idempotency-Key ' +
      'is safe for that long.',
    { unit: 'ms' },
  ),
  conflictsKeptMax: setting(
    'PGQUORUM_CONFLICTS_KEPT_MAX',
    integer(0, 100_000_000),
    1_000_000,
    'How many closed conflict records a node keeps. It deletes the oldest first. It always keeps open conflicts.',
    { unit: 'records' },
  ),
  conflictsKeptMs: setting(
    'PGQUORUM_CONFLICTS_KEPT_MS',
    integer(60_000, 315_360_000_000),
    7_776_000_000,
    'How long a node keeps closed conflict records. It always keeps open conflicts.',
    { unit: 'ms' },
  ),
  eventsKeptMs: setting(
    'PGQUORUM_EVENTS_KEPT_MS',
    integer(60_000, 2_592_000_000),
    86_400_000,
    'How long a node keeps events. A client can resume an event stream for that long.',
    { unit: 'ms' },
  ),
  changesKeptBytes: setting(
    'PGQUORUM_CHANGES_KEPT_BYTES',
    integer(MIB, 1024 * 1024 * MIB),
    1024 * MIB,
    'How much WAL each node keeps so that clients can resume change streams. A node keeps none before the first ' +
      'stream. With Kafka, the topics keep the changes instead.',
    { unit: 'bytes' },
  ),
  changesUnusedMs: setting(
    'PGQUORUM_CHANGES_UNUSED_MS',
    integer(60_000, 2_592_000_000),
    86_400_000,
    'How long a node continues to keep WAL for change streams after the last stream has ended.',
    { unit: 'ms' },
  ),
  heartbeatIntervalMs: setting(
    'PGQUORUM_HEARTBEAT_INTERVAL_MS',
    integer(50, 60_000),
    1000,
    'How often a node writes its heartbeat row; half as often while nobody writes to the node.',
    { unit: 'ms' },
  ),
  electionTimeoutMinMs: setting(
    'PGQUORUM_ELECTION_TIMEOUT_MIN_MS',
    integer(150, 600_000),
    1500,
    'How long a node waits for a silent leader, at least, before it asks for votes. Choose ' +
      'ten round trips between the farthest nodes, or more.',
    { unit: 'ms' },
  ),
  electionTimeoutMaxMs: setting(
    'PGQUORUM_ELECTION_TIMEOUT_MAX_MS',
    integer(150, 600_000),
    2100,
    'How long it waits at most. Each node chooses a random time between the two.',
    { unit: 'ms' },
  ),
  maxEntriesPerAppend: setting(
    'PGQUORUM_MAX_ENTRIES_PER_APPEND',
    integer(1, 100_000),
    100,
    'Largest number of Raft entries that the leader sends in one message.',
    { unit: 'entries' },
  ),
  snapshotThreshold: setting(
    'PGQUORUM_SNAPSHOT_THRESHOLD',
    integer(1, 1_000_000),
    1000,
    'After this many Raft entries a node stores the topology as a whole, and deletes older entries.',
    { unit: 'entries' },
  ),
  resumeAfterMs: setting(
    'PGQUORUM_RESUME_AFTER_MS',
    integer(0, 86_400_000),
    30_000,
    'If a server and its replicator have both restarted while other voters are down, the node takes part in ' +
      'decisions again after this time, although nobody can confirm that it has lost nothing. With 0 it waits for ' +
      'the voters or for an operator.',
    { unit: 'ms' },
  ),
  failureTimeoutMs: setting(
    'PGQUORUM_FAILURE_TIMEOUT_MS',
    integer(200, 600_000),
    5000,
    'How long a node may be silent, at least, before it is suspect. The leader waits longer for a node that is ' +
      'often late, and declares it down after twice the time.',
    { unit: 'ms' },
  ),
  lagReadyMaxMs: setting(
    'PGQUORUM_LAG_READY_MAX_MS',
    integer(100, 3_600_000),
    30_000,
    'If an edge lags more than this, or a change is parked for longer, health reports a problem.',
    { unit: 'ms' },
  ),
  lagExceededMs: setting(
    'PGQUORUM_LAG_EXCEEDED_MS',
    integer(100, 86_400_000),
    10_000,
    'If an edge lags more than this, an event `lag-exceeded` is recorded, and another event when it lags less ' +
      'than half of this.',
    { unit: 'ms' },
  ),
  verifyRowsPerS: setting(
    'PGQUORUM_VERIFY_ROWS_PER_S',
    integer(0, 10_000_000),
    2000,
    'Average number of versions per second that the replicator of each node compares in continuous ' +
      'verification; 0 = no continuous verification, and tombstones are never purged.',
    { unit: 'versions/s' },
  ),
  verifyIntervalMs: setting(
    'PGQUORUM_VERIFY_INTERVAL_MS',
    integer(100, 2_592_000_000),
    3_600_000,
    'Shortest time between two verifications of a shard.',
    { unit: 'ms' },
  ),
  tombstoneGraceMs: setting(
    'PGQUORUM_TOMBSTONE_GRACE_MS',
    integer(0, 31_536_000_000),
    604_800_000,
    'Shortest time that a node keeps tombstones. After that, it removes a tombstone once every node has it.',
    { unit: 'ms' },
  ),
  indexCheckIntervalMs: setting(
    'PGQUORUM_INDEX_CHECK_INTERVAL_MS',
    integer(0, 86_400_000),
    60_000,
    'How often to look for vector indexes that no longer reach all rows after a vacuum, and to rebuild them; 0 ' +
      '= never.',
    { unit: 'ms' },
  ),
  clockDriftMaxMs: setting(
    'PGQUORUM_CLOCK_DRIFT_MAX_MS',
    integer(1, 86_400_000),
    500,
    'If the clock of a node differs by more than this from the median of all nodes, the node is reported ' +
      'degraded. Its changes are still applied.',
    { unit: 'ms' },
  ),
} as const;
