/**
 * Removes pgquorum from one database. User data that exists only in pgquorum's own tables is moved to plain tables in
 * the same transaction: the losing rows of open conflicts, and CRDT fields.
 */
import type pg from 'pg';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { every, until } from '#core/platform/loops.ts';
import { originPrefix, slotPrefix } from '#core/model/names.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { quoteTable, quoteText, type TableName } from '#core/postgres/identifier.ts';
import type { Session } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { setUninstallFlag } from '#core/postgres/uninstalled.pg.ts';
import { listCollections, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { tableComment } from '#core/tables/install.ts';
import { inVersions, keyColumnsSql } from '#core/tables/key-sql.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { dropSlots } from '#core/topology/index.pg.ts';
import { countOpen, keepLosers } from '#core/ddl/index.pg.ts';
import { dropOwnSchema } from '#core/membership/index.pg.ts';

export interface KeptTable {
  readonly collection: string;
  readonly what: 'losers' | 'fields';
  /** `schema.table`, quoted as in SQL. */
  readonly table: string;
}

/**
 * Saves the losing rows of open conflicts and the CRDT fields in plain tables. Returns these tables. Must run in a
 * transaction.
 */
export async function keepValues(client: pg.Client): Promise<KeptTable[]> {
  const kept: KeptTable[] = [];
  for (const collection of await listCollections(client)) {
    const { name, table, definition } = collection;
    if ((await countOpen(client, name)) > 0) {
      const target = await freeName(client, collection, 'losers');
      await keepLosers(client, table, target);
      kept.push({ collection: name, what: 'losers', table: quoteTable(target) });
    }
    const { crdt = {} } = definition.conflicts;
    if (Object.keys(crdt).length === 0) continue;
    const target = quoteTable(await freeName(client, collection, 'fields'));
    const key = keyColumnsSql(table);
    await client.query(
      `create table ${target} (${key}, crdt) as
        select ${keyColumnsSql(inVersions(table), 'v.')}, pgquorum.crdt_values(v.crdt, $1)
        from ${versionTable(table)} v where not v.deleted`,
      [JSON.stringify(crdt)],
    );
    const comment = `The CRDT fields of each row of ${table.schema}.${table.table}.`;
    await client.query(
      `alter table ${target} add primary key (${key}); comment on table ${target} is ${quoteText(comment)}`,
    );
    kept.push({ collection: name, what: 'fields', table: target });
  }
  return kept;
}

/** `<table>_<suffix>`, with a number if that name is taken. A long table name is cut, so that the result fits. */
async function freeName(client: pg.Client, { table }: CollectionRow, suffix: string): Promise<TableName> {
  let stem = table.table;
  while (Buffer.byteLength(stem) > 50) stem = stem.replace(/.$/su, '');
  for (let number = 1; ; number += 1) {
    const target = { schema: table.schema, name: `${stem}_${suffix}${number === 1 ? '' : number}` };
    const { rowCount } = await client.query('select where to_regclass($1) is null', [quoteTable(target)]);
    if (rowCount === 1) return target;
  }
}

const ownSessionsSql = `from pg_stat_activity a where a.datname = current_database() and a.usename = session_user
  and a.application_name like 'pgquorum%' and a.pid <> pg_backend_pid()`;

/** Drops the schema with all triggers, and the publication. Throws `table_busy` while users hold locks. */
export async function strip({ name, node, client }: Session<NodeAddress>): Promise<KeptTable[]> {
  let kept: KeptTable[] = [];
  await withPrecedence(client, node, () =>
    dropOwnSchema(client, name, async () => {
      kept = await keepValues(client);
      await lockTables(client);
      const { rows } = await client.query<{ target: string }>(
        `select c.relation::text as target from pgquorum.collection c
         where obj_description(c.relation, 'pg_class') = $1`,
        [tableComment],
      );
      for (const { target } of rows) await client.query(`comment on table ${target} is null`);
      await setUninstallFlag(client);
    }),
  );
  failpoint('uninstall-dropped');
  return kept;
}

/**
 * Less than the usual deadlock_timeout. So in a deadlock, this transaction times out and is retried, before Postgres
 * would abort a user's transaction.
 */
const tableLockMs = 900;

/**
 * Locks the users' tables before their version tables, in the same order as users' writes. Dropping the schema would
 * lock them in any order, and could deadlock.
 */
async function lockTables(client: pg.Client): Promise<void> {
  const { rows } = await client.query<{ target: string }>(
    'select c.relation::text as target from pgquorum.collection c join pg_class r on r.oid = c.relation order by 1',
  );
  await client.query(`set local lock_timeout = ${tableLockMs}`);
  for (const { target } of rows) await client.query(`lock table ${target} in access exclusive mode`);
}

/**
 * While `work` runs, terminates pgquorum's sessions that block `client`. Gateways and replicators still run, and would
 * otherwise always hold a lock on some table of pgquorum.
 */
async function withPrecedence(
  client: pg.Client,
  node: NodeAddress,
  work: () => Promise<void>,
): Promise<void> {
  const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
  const done = new AbortController();
  await withConnection(node, { application: 'pgquorum uninstall' }, (other) =>
    awaitAll([
      work().finally(() => done.abort()),
      every({ everyMs: 20, signal: done.signal }, async () => {
        await other.query(
          `select pg_terminate_backend(a.pid) ${ownSessionsSql} and a.pid = any(pg_blocking_pids($1))`,
          [rows[0]!.pid],
        );
      }),
    ]),
  );
}

/**
 * Drops what belongs to the server and not to the schema: slots and replication origins. Runs after `strip`, and may be
 * repeated. Returns the origins that this role may not drop.
 */
export async function sweep(client: pg.Client, cluster: string, node: string): Promise<string[]> {
  // End pgquorum's other sessions first. A session that saw the schema before it was dropped may be about to create a
  // slot.
  const ended = await client.query<{ pid: number }>(
    `select a.pid, pg_terminate_backend(a.pid) ${ownSessionsSql}`,
  );
  const pids = ended.rows.map(({ pid }) => pid);
  const areGone = async (): Promise<boolean> =>
    (await client.query('select from pg_stat_activity a where a.pid = any($1)', [pids])).rowCount === 0;
  await until(areGone, { everyMs: 10, withinMs: 10_000 });
  await dropSlots(client, `^${slotPrefix(cluster)}`);
  const { rows } = await client.query<{ name: string }>(
    'select o.roname as name from pg_replication_origin o where starts_with(o.roname, $1) order by 1',
    [originPrefix(cluster, node)],
  );
  const left: string[] = [];
  for (const { name } of rows)
    try {
      await client.query('select pg_replication_origin_drop($1)', [name]);
    } catch (cause) {
      if (!hasCondition(cause, 'insufficient_privilege', 'object_in_use')) throw cause;
      left.push(name);
    }
  return left;
}
