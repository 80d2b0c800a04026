/**
 * Every advisory lock that pgquorum takes on a node: its key, who takes it, and in which order. Pure.
 *
 * Any role that may connect can take these locks. So a lock only decides who goes first. If an action must never happen
 * twice, the transaction that writes must check that again.
 *
 * A lock guards work on one node. What must run once in the whole cluster needs a lease (leases/). A process
 * that has leases holds one further lock on every node, with a random key, and waits for nothing on that connection.
 *
 * Take several locks in the order of this file, and the same lock on several nodes in the order of the nodes' names
 * (`inLockOrder`). If you hold a lock that others wait for, wait only briefly for the next lock, and then give up.
 */

/**
 * These locks are taken before all others. Each gives one process the right to do something for a node, for any length
 * of time (node-lock.pg.ts). Their keys are random and stored in pgquorum.lock. An edge (the replication from one
 * origin to this node) is named by its change log and the node number of its origin.
 */
export type NodeLockName =
  /** Runs the node's member of the Raft group. */
  | 'control'
  /** Applies the changes of an origin. */
  | `edge ${string} ${number}`
  /** Copies the changes that an edge has missed. */
  | `copy ${string} ${number}`
  /** Copies the rows to a joining node from one peer, while the other peers wait. */
  | 'fill'
  /** Sends the node's WAL to its Kafka topic. */
  | 'feed'
  /** Records a new position in the node's own WAL. */
  | 'note capture'
  /** Publishes the node's topic again in another format. */
  | `publish ${string}`
  /** Retries the changes that could not be applied at first and were set aside (parked). */
  | 'parked'
  /** Opens a node that was prepared for pg_upgrade. */
  | 'reopen'
  /** Runs the last steps of a node's join. */
  | 'finish join'

  /** Compares the node's share of all shards with the other nodes. */
  | 'verify'
  /** Checks vector indexes. */
  | 'indexes'
  /** Maintains the asynchronous vector indexes. */
  | 'indexer'
  /** Builds the indexes that other nodes have created concurrently. */
  | 'index builds'
  /** Keeps the queue of rows that wait for an embedding. */
  | 'embedder'

  /** Writes the node's changes to the archives of backups. */
  | 'archive'
  /** Runs custom resolvers. */
  | 'resolvers'
  /** Removes shards that the node does not hold, and replaces lost replicas. */
  | 'shards'
  /** Answers the SQL sessions of the node that wait for replicas. */
  | 'sql waits'
  /** Holds the leases of the shards that the node writes. */
  | 'writer'
  /** Publishes events when nodes and edges change. */
  | 'watch';

/** Returns an SQL expression for the 64-bit key. `of` is an SQL expression too. */
const keyOf = (name: string, of?: string): string =>
  of === undefined
    ? `hashtextextended('pgquorum ${name}', 0)`
    : `hashtextextended('pgquorum ${name} ' || ${of}, 0)`;

/** The keys, in the order in which the locks are taken. Arguments are SQL expressions. */
export const locks = {
  /** For the process that runs a job, until the run ends. */
  job: (id: string): string => keyOf('job', `${id}::text`),
  /** For the session that corrects the sequences of the users. Taken without waiting. */
  sequences: keyOf('sequences'),
  /** For the job that builds indexes of a collection, on the node where it builds them. */
  indexes: (collection: string): string => keyOf('indexes of', collection),
  /** Held by the backup that has started the archive on this replication slot, until the backup completes or fails. */
  archive: (slot: string): string => keyOf('archive', slot),
  /** For the reader of a replication slot, on the connection that reads it. */
  slot: (name: string): string => keyOf('slot', name),
  /** For creating or dropping the slot that keeps changes for streams. */
  anchor: keyOf('anchor'),
  /**
   * On the schema node, for the job that registers a new node. Schema changes and `pgquorum migrate` take it in shared
   * mode.
   */
  joining: keyOf('joining'),
  /** Held by the replicator that serves the schema changes that wait on this node. */
  schemaAsks: keyOf('schema asks'),
  /** Shared by those who move the role of the schema node away from this node. Taken without waiting. */
  schemaMove: keyOf('schema move'),
  /** Shared by backups while they have a snapshot. `pgquorum migrate` takes it exclusively. Taken without waiting. */
  snapshots: keyOf('snapshots'),
  /** For migrating the schema. */
  migration: keyOf('migration'),
  /** For setting up nodes and their slots, and for beginning a Raft group. Taken on all nodes. */
  membership: keyOf('membership'),
  /** For creating, changing or dropping collections, and for changing the publication. */
  collections: keyOf('collections'),
  /** Writers of a shard share this lock. A change of the shard's entry in the shard map takes it exclusively. */
  shard: (collection: string, shard: string): string => `pgquorum.shard_lock_key(${collection}, ${shard})`,
  /** Writers of a leased collection share this lock. Handing the writes over to another node takes it exclusively. */
  writers: (collection: string): string => `pgquorum.writer_lock_key(${collection})`,
  /**
   * After a server start, the node's identity is not confirmed at first. A write in that time takes this lock to record
   * where the unconfirmed writes began (pgquorum.unconfirmed_number).
   */
  unconfirmed: keyOf('unconfirmed writes'),
  /**
   * Transactions that depend on a lease (fenced transactions) share this lock while they commit. A change of a lease's
   * owner takes it exclusively.
   */
  leases: 'pgquorum.lease_lock_key()',
} as const;

/** Sorts nodes into the order in which to take a lock on several of them. */
export const inLockOrder = <N extends { readonly name: string }>(nodes: readonly N[]): N[] =>
  nodes.toSorted((a, b) => (a.name < b.name ? -1 : 1));
