/** Declares tables local, and looks for rows in the local tables that are not declared. */
import type pg from 'pg';
import { TopologyStore } from '../../topology/index.pg.ts';
import type { Topology } from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { quoteTable, type TableName } from '../../postgres/identifier.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { parseTableName } from './attach-request.ts';
import { declaredLocal, localTablesSetting } from './local-tables.ts';

/** For housekeeping. It waits for no table. */
export async function watchLocalTables(client: pg.Client): Promise<void> {
  await client.query('select pgquorum.watch_local_tables()');
}

interface Change {
  readonly add?: readonly TableName[];
  readonly remove?: readonly TableName[];
  readonly by?: string | undefined;
}

/** Needs no decision if the list stays the same. */
export async function changeDeclared(
  nodes: readonly NodeAddress[],
  { add = [], remove = [], by = 'pgquorum' }: Change,
): Promise<void> {
  const changed = (topology: Topology): TableName[] => {
    const tables = new Map([...declaredLocal(topology), ...add].map((table) => [quoteTable(table), table]));
    for (const table of remove) tables.delete(quoteTable(table));
    return [...tables.values()];
  };
  await using store = new TopologyStore(nodes);
  const before = await store.read();
  if (JSON.stringify(changed(before)) !== JSON.stringify(declaredLocal(before)))
    await store.set(localTablesSetting, changed, by);
}

const localSql = `select t.schema, r.relname as name from pgquorum.local_table t join pg_class r on r.oid = t.relation
  where r.relname = any ($1::name[])`;

export async function declareLocal(
  nodes: readonly NodeAddress[],
  request: {
    readonly tables: readonly string[];
    readonly undo?: boolean | undefined;
    readonly by?: string | undefined;
  },
): Promise<void> {
  const { undo, by } = request;
  const tables = request.tables.map((text) => parseTableName(text, 'tables'));
  if (undo === true) return changeDeclared(nodes, { remove: tables, by });
  await using sessions = new Sessions(nodes, { application: 'pgquorum attach' });
  const names = tables.map(({ name }) => name);
  const found = await awaitAll(
    (await sessions.onLive()).map(({ client }) => client.query<TableName>(localSql, [names])),
  );
  const local = new Set(found.flatMap(({ rows }) => rows.map(quoteTable)));
  const unknown = tables.map(quoteTable).filter((table) => !local.has(table));
  if (unknown.length > 0)
    throw invalid(
      `tables: no node has a local table ${unknown.join(', ')}; check the spelling; if it is a collection, detach ` +
        'it first; if it is a partition, name its table',
    );
  await changeDeclared(nodes, { add: tables, by });
}
