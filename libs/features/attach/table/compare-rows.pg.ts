/**
 * Reads the rows of one table from several nodes for a report (row-report.ts). Each node reads its table once and sorts
 * the hashes of its rows. Users are not blocked.
 */
import type pg from 'pg';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';
import { begin } from '#core/postgres/transaction.pg.ts';
import type { ExistingColumn } from '#core/ddl/index.ts';
import { reportRows, type ComparedRow, type RowReport, type RowSource } from './row-report.ts';
import { isVersionOfSql } from '#core/tables/key-sql.ts';
import { keyTextSql, versionTable } from '#core/tables/trigger.ts';
import { unversionedHlcSql, type StampedTable } from '#core/tables/unversioned-rows.ts';

export interface ComparedNode {
  readonly node: NodeAddress;
  /** True if the rows have versions on this node. The versions then decide which row wins a merge. */
  readonly versioned: boolean;
}

const rowsPerFetch = 5000;

export async function compareRows(
  nodes: readonly ComparedNode[],
  table: StampedTable,
  columns: readonly ExistingColumn[],
): Promise<RowReport> {
  const places = nodes.map(({ node }) => node);
  await using sessions = new Sessions(places, { application: `pgquorum attach ${table.collection}` });
  const sources: RowSource[] = [];
  const isAgain = nodes.some(({ versioned }) => versioned);
  for (const { node, versioned } of nodes) {
    const client = await sessions.on(node.name);
    // A faster node waits for the others, so its transaction may be idle for long.
    await begin(client, {
      access: 'read only',
      settings: { idle_in_transaction_session_timeout: 0, cursor_tuple_fraction: 1, jit: 'off' },
    });
    await client.query(
      `declare compared no scroll cursor for ${rowsSql(table, columns, { versioned, isAgain })}`,
    );
    sources.push({
      node: node.name,
      read: async () =>
        (await client.query<ComparedRow & pg.QueryResultRow>(`fetch ${rowsPerFetch} from compared`)).rows,
    });
  }
  return await reportRows(sources);
}

function rowsSql(
  table: StampedTable,
  columns: readonly ExistingColumn[],
  { versioned, isAgain }: { readonly versioned: boolean; readonly isAgain: boolean },
): string {
  const key = `${keyTextSql(table, 't.')} collate "C"`;
  // The time that a row without a version would get. This must follow the same rule as adoptSql.
  const unversioned =
    isAgain && !versioned && table.updatedAt === null ? '-1' : unversionedHlcSql(table, 't');
  const version = versioned ? `left join ${versionTable(table)} v on ${isVersionOfSql(table, 'v', 't')}` : '';
  return `select ${key} as key, ${rowHashSql(columns)}::text as hash,
    (${versioned ? `coalesce(v.hlc, ${unversioned})` : unversioned})::text as hlc,
      ${versioned ? 'coalesce(v.origin, n.number)' : 'n.number'} as origin
    from ${quoteTable({ schema: table.schema, name: table.table })} t cross join pgquorum.node n ${version} order by 1`;
}

const vectorTypes: readonly string[] = ['vector', 'halfvec', 'sparsevec'];

/**
 * Hashes each value separately, so that no value can look like a part of another one. Vectors are hashed in binary
 * form, which takes a tenth of the time.
 */
function rowHashSql(columns: readonly ExistingColumn[]): string {
  const hash = (text: string): string => `hashtextextended((${text}) collate "C", 0)`;
  const values = columns
    .filter(({ generated }) => generated === '')
    .toSorted((a, b) => (a.name < b.name ? -1 : 1))
    .map(({ name, type, baseType, isDomain }) => {
      const value = `t.${quoteName(name)}`;
      const send = type.replace(/"?(\w+)"?(\(.*\))?$/, '$1_send');
      const text =
        vectorTypes.includes(baseType) && !isDomain ? `encode(${send}(${value}), 'hex')` : `${value}::text`;
      return `coalesce(${hash(text)}::text, '-')`;
    });
  return hash(values.join(` || ',' || `));
}
