/**
 * Keeps the losing rows of open conflicts in a plain table when a collection is removed. The new table belongs to the
 * owner of the collection's table, and does not depend on pgquorum.
 */
import type pg from 'pg';
import { columnsSql, type TableColumn } from '../../tables/row-statements.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '../../postgres/identifier.ts';
import { sqlStateOf, conditionOf, hasCondition } from '../../postgres/sqlstate.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';

const openRecords = `pgquorum.conflict c where c.collection = $1 and c.state = 'open'`;

export async function countOpen(client: pg.Client, collection: string): Promise<number> {
  const { rows } = await client.query<{ count: string }>(
    `select count(*)::text as count from ${openRecords}`,
    [collection],
  );
  return Number(rows[0]!.count);
}

type LoserColumn = Pick<TableColumn, 'name' | 'type'>;

/** Must run in the transaction that removes the collection. Does nothing if there is no open conflict. */
export async function keepLosers(
  client: pg.Client,
  table: CollectionTable,
  losers: TableName,
): Promise<void> {
  if ((await countOpen(client, table.collection)) === 0) return;
  // With this search path, the names of types are returned qualified.
  await client.query('set local search_path = pg_catalog');
  const columns = await loserColumns(client, table);
  const failure = await attempt(client, () => create(client, { table, losers, columns }));
  if (failure === null) return;
  // If a column does not accept one of the values any more, all values are kept as text.
  if (!hasCondition(failure, 'any_data_exception')) throw refusal(failure, losers);
  const texts = columns.map(({ name }) => ({ name, type: 'text' }));
  await create(client, { table, losers, columns: texts });
}

/**
 * Returns the columns of the table, and then the columns that only losing rows have. Such columns exist if somebody has
 * dropped columns, or the whole table.
 */
async function loserColumns(client: pg.Client, table: CollectionTable): Promise<LoserColumn[]> {
  const { rows: own } = await client.query<TableColumn>(columnsSql, [table.schema, table.table]);
  const { rows: named } = await client.query<{ name: string }>(
    `select distinct k.name from (select c.loser_row from ${openRecords} and jsonb_typeof(c.loser_row) = 'object') l,
      jsonb_object_keys(l.loser_row) k(name) order by 1`,
    [table.collection],
  );
  const known = new Set(own.map(({ name }) => name));
  return [
    ...own,
    ...named.filter(({ name }) => !known.has(name)).map(({ name }) => ({ name, type: 'text' })),
  ];
}

interface Creation {
  readonly table: CollectionTable;
  readonly losers: TableName;
  readonly columns: readonly LoserColumn[];
}

async function create(client: pg.Client, { table, losers, columns }: Creation): Promise<void> {
  const target = quoteTable(losers);
  // The columns of users may have any name, so give the added columns a prefix that no user column has.
  let prefix = 'conflict_';
  while (columns.some(({ name }) => name.startsWith(prefix))) prefix = `_${prefix}`;
  const valueOf = ({ name, type }: LoserColumn): string => {
    const at = table.key.findIndex((column) => column.name === name);
    return at === -1
      ? `(c.loser_row ->> ${quoteText(name)})::${type} as ${quoteName(name)}`
      : `(c.key_texts ->> ${at})::${type} as ${quoteName(name)}`;
  };
  await client.query(
    `create table ${target} as select c.id as ${prefix}id,
      (select m.name from pgquorum.member m where m.number = c.loser_origin) as ${prefix}node,
       case when c.loser_hlc >> 16 > 0 then to_timestamp((c.loser_hlc >> 16) / 1000.0) end as ${prefix}at,
       c.loser_deleted as ${prefix}deleted,
       ${columns.map(valueOf).join(', ')}
     from ${openRecords} order by c.key`,
    [table.collection],
  );
  await client.query(`alter table ${target} add primary key (${prefix}id)`);
  await client.query(
    `comment on table ${target} is ` +
      `${quoteText(
        `Losing rows of the conflicts that were open when ${table.schema}.${table.table} was detached from ` +
          `pgquorum. ${prefix}node is the node that accepted the write, ${prefix}at its time, and ${prefix}deleted ` +
          'is true if the write was a delete.',
      )}`,
  );
  const { rows } = await client.query<{ owner: string }>(
    `select pg_get_userbyid(r.relowner) as owner from pg_class r join pg_namespace n on n.oid = r.relnamespace
     where n.nspname = $1 and r.relname = $2
     and r.relowner <> (select o.oid from pg_roles o where o.rolname = current_user)`,
    [table.schema, table.table],
  );
  if (rows[0] !== undefined) await client.query(`alter table ${target} owner to ${quoteName(rows[0].owner)}`);
}

function refusal(cause: unknown, losers: TableName): unknown {
  const target = quoteTable(losers);
  switch (conditionOf(sqlStateOf(cause))) {
    case 'duplicate_table':
      return new PgquorumError('name_taken', `losers: the relation ${target} already exists`, { cause });
    case 'invalid_schema_name':
      return new PgquorumError('invalid_request', `losers: there is no schema ${quoteName(losers.schema)}`, {
        cause,
      });
    case 'insufficient_privilege':
      return new PgquorumError(
        'invalid_request',
        "losers: the owner of the collection's table and pgquorum's role need the privilege to create tables in " +
          `schema ${quoteName(losers.schema)}`,
        { cause },
      );
    default:
      return cause;
  }
}
