/** The writers of a leased collection: each shard has a lease, and the node that holds it writes the shard. Pure. */

export const shardLeasePrefix = 'pgquorum:shard:';

interface Named {
  readonly name: string;
  /** A later collection of the same name has other leases. */
  readonly epoch: number;
}

/** The function pgquorum.refuse_other_writer makes the same names. */
export const shardLeasesOf = ({ name, epoch }: Named): string => `${shardLeasePrefix}${name}:${epoch}:`;
export const shardLease = (collection: Named, shard: number): string =>
  `${shardLeasesOf(collection)}${shard}`;

export interface ShardWriter {
  readonly node: string;
  /** The epoch since which the shard was only handed over in order, with all its writes. */
  readonly line: number;
}

export interface Writers {
  /** The index of the leases on the node that was asked. */
  readonly index: number;
  /** Shards that have no writer now are missing. */
  readonly byShard: Readonly<Record<number, ShardWriter>>;
}

const prefixSql = `'${shardLeasePrefix}' || o.collection || ':' || o.epoch || ':'`;
/** SQL: whether the row `l` of pgquorum.lease belongs to the collection of the row `o` of pgquorum.reconciled. */
export const isShardLeaseSql = `l.resource > ${prefixSql} and l.resource < ${prefixSql} || '~'`;
export const shardOfLeaseSql = `split_part(l.resource, ':', -1)`;

/** SQL: the Writers of the row `c` of pgquorum.collection. Null unless it is leased. */
export const writersSql = `(select jsonb_build_object('index', t.lease_index, 'byShard', (
    select coalesce(jsonb_object_agg(${shardOfLeaseSql},
      jsonb_build_object('node', l.holder, 'line', l.details -> 'line' -> 'epoch')), '{}')
    from pgquorum.lease l where ${isShardLeaseSql}))
  from pgquorum.topology t, pgquorum.reconciled o
  where o.collection = c.name and c.definition ->> 'writes' = 'leased')`;

/** Undefined unless the collection is leased. */
export const lineOf = (
  { writers }: { readonly writers?: Writers },
  { shard }: { readonly shard: number },
): number | undefined => writers?.byShard[shard]?.line;
