/**
 * Measures all collections, for lists that are read often. This takes two statements on a node, however many
 * collections there are. Small collections are counted. The row counts of large collections come from the statistics of
 * Postgres.
 */
import type pg from 'pg';
import { onFirst, type Nodes } from '../../nodes/index.pg.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import {
  editionBytesSql,
  indexStateColumns,
  type IndexState,
  embeddingStateColumns,
  type EmbeddingState,
} from '../../tables/index-state.ts';
import { deadlineIn, type Deadline } from '../../postgres/deadline.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';

export interface Size {
  readonly rows: number;
  readonly bytes: number;
  readonly estimated: boolean;
}

/** A collection is counted exactly if its version table is at most this large, which is about 10,000 rows. */
const countedBytesMax = 1024 * 1024;

/**
 * Selects the sizes of the collections. A table that is locked, for example by `alter table`, is left out, because
 * asking for its size would wait for the lock.
 */
const sizesSql = `with free as materialized (
    select c.name, c.relation::oid, v.oid as versions from pgquorum.collection c
    join pg_class v on v.oid = to_regclass(format('pgquorum.%I', 'version_' || c.name))
    where not exists (select from pg_locks l where l.relation in (c.relation, v.oid) and l.mode = 'AccessExclusiveLock'
      and l.database = (select oid from pg_database where datname = current_database())))
  select f.name, pg_relation_size(f.versions) > ${countedBytesMax} as estimated, t.rows,
    t.bytes + ${editionBytesSql('f.name')} as bytes
  from free f, lateral (
    select sum(coalesce(nullif(pg_stat_get_live_tuples(r.oid), 0), greatest(r.reltuples, 0)))::float8 as rows,
      sum(pg_total_relation_size(r.oid))::float8 as bytes
    from pg_class r where r.relkind = 'r'
      and r.oid = any(array(select relid::oid from pg_partition_tree(f.relation)) || f.relation)) t
  where t.bytes is not null`;

async function sizesOn(client: pg.ClientBase): Promise<Map<string, Size>> {
  const { rows: found } = await client.query<Size & { name: string }>(sizesSql);
  const sizes = new Map(found.map(({ name, ...size }) => [name, size]));
  const small = found.filter(({ estimated }) => !estimated).map(({ name }) => name);
  const counts = small.map(
    (name) => `(select count(*)::int from pgquorum.${quoteName(`version_${name}`)} where not deleted)`,
  );
  try {
    const { rows } = await client.query<{ counts: number[] }>(
      `select array[${counts.join(', ')}]::int[] as counts`,
    );
    for (const [at, name] of small.entries())
      sizes.set(name, { ...sizes.get(name)!, rows: rows[0]!.counts[at]! });
  } catch (cause) {
    // A collection was dropped between the two statements.
    if (!hasCondition(cause, 'undefined_table')) throw cause;
    for (const name of small) sizes.set(name, { ...sizes.get(name)!, estimated: true });
  }
  return sizes;
}

/** A node that takes longer is left out, so that it does not hold up the answer. */
const indexStateWithinMs = 2000;

/** The state of a collection's asynchronous index and of its embedder, on each node that answers. */
export async function statesOf(nodes: Nodes, { name, definition, table }: CollectionRow) {
  const [vectorIndex, embedding] = await Promise.all([
    definition.index.type === 'async'
      ? onEach<IndexState>(nodes, `select ${indexStateColumns} from pgquorum.vector_index i`, name)
      : undefined,
    table.embedded &&
      onEach<EmbeddingState>(nodes, `select ${embeddingStateColumns} from pgquorum.embedding_state i`, name),
  ]);
  return { ...(vectorIndex && { vectorIndex }), ...(embedding && { embedding }) };
}

async function onEach<State extends object>(nodes: Nodes, select: string, collection: string) {
  const deadline = deadlineIn(indexStateWithinMs);
  const sql = `${select} where i.collection = $1`;
  const asked = await Promise.allSettled(
    nodes.all
      .filter(({ isUp }) => isUp)
      .map(async (node) => {
        const { rows } = await node.run(deadline, (client) => client.query<State>(sql, [collection]));
        return rows.map((row) => ({ node: node.name, ...row }));
      }),
  );
  return asked.flatMap((outcome) => (outcome.status === 'fulfilled' ? outcome.value : []));
}

/** The size of one copy of each collection. A collection that could not be measured is missing. */
export async function sizesOf(
  nodes: Nodes,
  collections: readonly CollectionRow[],
  deadline: Deadline,
): Promise<Map<string, Size>> {
  if (collections.every(({ map }) => map === undefined)) return onFirst(nodes.anyOrder(), deadline, sizesOn);
  const asked = await Promise.allSettled(
    nodes
      .anyOrder()
      .filter(({ isUp }) => isUp)
      .map(async (node) => ({ node: node.name, sizes: await node.run(deadline, sizesOn) })),
  );
  const answers = asked.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
  const sizes = new Map<string, Size>();
  for (const { name, map } of collections) {
    const parts = answers.flatMap(({ node, sizes: all }) =>
      all.has(name) ? [{ node, ...all.get(name)! }] : [],
    );
    const used = map === undefined ? parts.slice(0, 1) : parts;
    // How many replicas of each shard the sum contains.
    const copies = map?.map(({ replicas }) => used.filter(({ node }) => replicas.includes(node)).length) ?? [
      used.length,
    ];
    const mean = copies.reduce((sum, count) => sum + count, 0) / copies.length;
    if (mean === 0) continue;
    const total = (field: 'rows' | 'bytes') =>
      Math.round(used.reduce((sum, part) => sum + part[field], 0) / mean);
    const estimated = used.some((part) => part.estimated) || copies.some((count) => count !== mean);
    sizes.set(name, { rows: total('rows'), bytes: total('bytes'), estimated });
  }
  return sizes;
}
