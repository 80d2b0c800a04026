/** How far the indexer of a node has got. Joining, jobs that build an index, and a change of the model wait for it. */
import type pg from 'pg';
import { readCollection } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { indexedRowsMin } from '../../tables/vector-index.ts';
import { quoteTable } from '../../postgres/identifier.ts';

export const isWantedSql = `(c.definition #>> '{index,type}' = 'async' and c.definition -> 'dimension' <> '0')`;

/**
 * Whether the collection is large enough for an edition. The indexer relies on the statistics, which are lost in a
 * crash. So this analyzes the table if its statistics show too few rows.
 */
export async function checkLarge(client: pg.Client, name: string): Promise<boolean> {
  const table = (await readCollection(client, name))?.table;
  if (table === undefined) return false;
  const target = quoteTable(tableNameOf(table));
  const { rows } = await client.query<{ isKnown: boolean }>(
    `select a.rows >= ${indexedRowsMin} as "isKnown" from pgquorum.collection c, pgquorum.table_activity(c) a
     where c.name = $1 and exists (select from ${target} offset ${indexedRowsMin - 1})`,
    [name],
  );
  if (rows[0]?.isKnown === false) await client.query(`analyze (skip_locked) ${target}`);
  return rows.length > 0;
}

export interface IndexProgress {
  /** The index fits the definition, and has all rows. */
  readonly isBuilt: boolean;
  /** The progress of the build, from 0 to 1. */
  readonly share: number;
  readonly problem: string | null;
}

/** Reads the progress of the indexer on one node. A collection without an asynchronous index counts as built. */
export async function readIndexProgress(client: pg.Client, name: string): Promise<IndexProgress> {
  const { rows } = await client.query<Omit<IndexProgress, 'isBuilt'> & { isBuilt: boolean | null }>(
    `select coalesce(i.build_progress, 0) as share, i.problem, (
       select g.state = 'ready' and g.source = pgquorum.index_source(c)
       from pgquorum.serving_edition(c.name) g) as "isBuilt"
     from pgquorum.vector_index i join pgquorum.collection c on c.name = i.collection
     where c.name = $1 and ${isWantedSql}`,
    [name],
  );
  if (rows[0] === undefined) return { isBuilt: true, share: 1, problem: null };
  return { ...rows[0], isBuilt: rows[0].isBuilt ?? !(await checkLarge(client, name)) };
}

/** For a switch to another embedding model: whether the column of that model has its vector index, or needs none. */
export async function hasNextEdition(client: pg.Client, name: string): Promise<boolean> {
  const { rows } = await client.query(
    `select from pgquorum.collection c where c.name = $1 and ${isWantedSql} and not exists (
       select from pgquorum.index_edition s
       where s.collection = c.name and s.source = pgquorum.index_source(c) and s.state <> 'filling')`,
    [name],
  );
  return rows.length === 0 || !(await checkLarge(client, name));
}
