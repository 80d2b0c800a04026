/**
 * The leases of shards. Pure.
 *
 * In a leased collection, the node that holds the lease of a shard takes all its writes. Other collections have
 * transaction leases: the node that holds such a lease runs the transactions with locking reads, and all other writes
 * may go to any node. For all collections without a replication factor, one lease does both: that of the writer.
 */

export const shardLeasePrefix = 'pgquorum:shard:';
/** The node that holds this lease is the writer. */
export const writerLease = 'pgquorum:writer';
/** The name of a setting in the topology (writer/rules/terms.ts). */
export const writerSetting = 'writer';

interface Named {
  readonly name: string;
  /** The collection's epoch. It is part of the lease names, so a later collection of the same name has other leases. */
  readonly epoch: number;
}

/** The locking transactions of all collections without a replication factor. The writer runs them. */
export const sharedTransactions: Named = { name: 'transactions.shared', epoch: 0 };

/** The names of all leases of a group begin with this. The function pgquorum.shard_lease makes the same names. */
export const shardLeasesOf = ({ name, epoch }: Named): string =>
  name === sharedTransactions.name ? writerLease : `${shardLeasePrefix}${name}:${epoch}:`;
export const shardLease = (group: Named, shard: number): string =>
  group.name === sharedTransactions.name ? writerLease : `${shardLeasesOf(group)}${shard}`;

/** A gateway has a connection with this name while its SQL port has sessions that take the node for the writer. */
export const portSessionsApplication = 'pgquorum sql port with sessions';
export const transactionsPrefix = 'transactions/';

type Placed = Named & { readonly definition: { readonly replicationFactor?: number } };

/** The lease under which a shard of a leased collection is written. */
export const leaseOfShard = (collection: Placed, shard: number): string =>
  collection.definition.replicationFactor === undefined ? writerLease : shardLease(collection, shard);

/** The name and epoch under which a collection that is not leased has its transaction leases. */
export const transactionGroup = ({ name, epoch, definition }: Placed): Named =>
  definition.replicationFactor === undefined
    ? sharedTransactions
    : { name: transactionsPrefix + name, epoch };

/** The shard number in the name of a shard's transaction lease. It is 0 for collections that share one lease. */
export const transactionShard = (collection: Placed, shard: number): number =>
  transactionGroup(collection) === sharedTransactions ? 0 : shard;

export const transactionLease = (collection: Placed, shard: number): string =>
  shardLease(transactionGroup(collection), transactionShard(collection, shard));

/**
 * The name of a setting in the topology. It lists the lease groups (`transactionGroup`) that transactions have needed
 * so far, each as its `groupText`. Nodes hold only the transaction leases of these groups, so a cluster without locking
 * reads has no cost from them.
 */
export const neededGroupsSetting = 'transaction leases';
export const groupText = ({ name, epoch }: Named): string => `${name} ${epoch}`;

export interface ShardWriter {
  readonly node: string;
  /**
   * The lease epoch at which the writer generation began. Since then, every hand-over of the shard was orderly and
   * included all its writes.
   */
  readonly generation: number;
}

export interface Writers {
  /** The Raft index of the last lease command that the queried node has applied. */
  readonly index: number;
  /** Shards that have no writer now are missing. */
  readonly byShard: Readonly<Record<number, ShardWriter>>;
}

/**
 * SQL: each shard `s` that has a writer, with its lease `l`. `c` and `o` are the rows of pgquorum.collection and
 * pgquorum.reconciled.
 */
export const shardLeasesSql = `generate_series(0, c.shards - 1) s(shard)
  join pgquorum.lease l on l.resource = pgquorum.shard_lease(c.name, o.epoch, c.definition, s.shard)`;

/** SQL: the Writers of the row `c` of pgquorum.collection. Null unless it is leased. */
export const writersSql = `(select jsonb_build_object('index', t.lease_index, 'byShard', (
    select coalesce(jsonb_object_agg(s.shard,
      jsonb_build_object('node', l.holder, 'generation', l.details -> 'generation' -> 'epoch')), '{}')
    from ${shardLeasesSql}))
  from pgquorum.topology t, pgquorum.reconciled o
  where o.collection = c.name and c.definition ->> 'writes' = 'leased')`;

/** The writer generation of a shard. Undefined unless the collection is leased. */
export const generationOf = (
  { writers }: { readonly writers?: Writers },
  { shard }: { readonly shard: number },
): number | undefined => writers?.byShard[shard]?.generation;
