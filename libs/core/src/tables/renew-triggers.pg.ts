/**
 * Replaces the trigger functions of the collections on one node if this release generates other source code for them.
 * Without this, only new collections would get the improvements of a release. The triggers stay, and every session uses
 * the new function from its next statement on.
 */
import type pg from 'pg';
import { awaitAll } from '../postgres/await-all.ts';
import { transaction } from '../postgres/transaction.pg.ts';
import { listCollections, lockCollections, readCollection, tryLockCollections } from './catalog.pg.ts';
import {
  triggerEvents,
  triggerFunctionName,
  triggerFunctions,
  shapeLine,
  type TriggerOptions,
} from './trigger.ts';
import { editionsSql } from './vector-index.ts';
import { mergesSql } from '../model/changes/conflict-record.ts';
import { columnsFingerprintSql } from '../postgres/expressions.ts';
import { columnsFrom } from '../postgres/columns.pg.ts';
import { quoteText } from '../postgres/identifier.ts';

/**
 * SQL: the TableShape of a row `c` of pgquorum.collection. Null unless the collection has counters or merged columns.
 */
const shapeSql = `case when ${mergesSql('c.definition')} then (
  select jsonb_build_object('fingerprint', ${columnsFingerprintSql('c.relation')},
    'columns', coalesce(jsonb_agg(a.name order by a.number), '[]'),
    'numbers', coalesce(jsonb_agg(a.name)
      filter (where a."typeOid" = any ('{int2,int4,int8,numeric}'::regtype[])), '[]'))
  from ${columnsFrom('typeOid', 'generated')} a
  where a.relation = c.relation and a.generated = '' and a.name::text <> all (c.key_columns)
  having ${columnsFingerprintSql('c.relation')} is not null) end`;

/** SQL: whether a table with counters or merged columns was altered after its trigger function was made. */
export const hasOldShapeSql = `exists (select from pgquorum.collection c
  where case when ${mergesSql('c.definition')} then (
    select strpos(left(p.prosrc, 100),
      format(${quoteText(shapeLine('%s'))}, ${columnsFingerprintSql('c.relation')})) = 0
    from pg_proc p where p.oid = to_regproc(format('pgquorum.%I', 'bump_update_' || c.name))
      and pg_get_userbyid(p.proowner) = session_user) end)`;

type NodeOptions = Required<Pick<TriggerOptions, 'editions' | 'shape'>>;

/** Postgres stores the function body exactly as it was sent between these quotes. */
const quote = '$body$';
const bodyOf = (statement: string): string =>
  statement.slice(statement.indexOf(quote) + quote.length, statement.lastIndexOf(quote));

/**
 * Returns the names of the collections whose functions were replaced. Usually nothing is outdated, and then this takes
 * no lock. If `waits` is false, this does nothing while another session holds the collections lock. A migration may
 * hold that lock for a long time.
 */
export async function renewTriggers(client: pg.Client, { waits = true } = {}): Promise<string[]> {
  if ((await outdated(client)).length === 0) return [];
  return transaction(client, async () => {
    // While this session waited for the lock, the conflict rules may have changed, or another process may have replaced
    // the functions.
    if (waits) await lockCollections(client);
    else if (!(await tryLockCollections(client))) return [];
    const old = await outdated(client);
    for (const { statement } of old) await client.query(statement);
    return [...new Set(old.map(({ collection }) => collection))];
  });
}

/**
 * Replaces the trigger functions of a collection after its definition or the editions of its vector index have
 * changed. The caller has made that change in the same transaction, and holds the collections lock.
 */
export async function replaceTriggerFunctions(client: pg.Client, name: string): Promise<void> {
  const [collection, { rows }] = await awaitAll([
    readCollection(client, name),
    client.query<NodeOptions & { ownRole: string }>(
      `select session_user::text as "ownRole", ${editionsSql('$1')} as editions,
        (select ${shapeSql} from pgquorum.collection c where c.name = $1) as shape`,
      [name],
    ),
  ]);
  const { table, definition } = collection!;
  await client.query(triggerFunctions(table, { rules: definition.conflicts, ...rows[0]! }).join(';\n'));
}

async function outdated(client: pg.Client): Promise<{ collection: string; statement: string }[]> {
  const collections = await listCollections(client);
  const { rows } = await client.query<{ role: string; name: string; body: string }>(
    // A trigger function recognizes replication only if replication runs as the function's owner. So the functions of
    // another role are left to the processes that run as that role.
    `select session_user::text as role, n.name, p.prosrc as body from unnest($1::text[]) n(name)
      join pg_proc p on p.oid = to_regproc(n.name)
     where p.proowner = (select r.oid from pg_roles r where r.rolname = session_user)`,
    [collections.flatMap(({ table }) => triggerEvents.map((event) => triggerFunctionName(table, event)))],
  );
  const indexed = await client.query<NodeOptions & { name: string }>(
    `select c.name, ${editionsSql('c.name')} as editions, ${shapeSql} as shape from pgquorum.collection c`,
  );
  const found = new Map(indexed.rows.map((row) => [row.name, row]));
  const bodies = new Map(rows.map(({ name, body }) => [name, body]));
  return collections.flatMap(({ name: collection, table, definition }) =>
    triggerFunctions(table, {
      rules: definition.conflicts,
      ownRole: rows[0]?.role ?? '',
      editions: found.get(collection)?.editions ?? [],
      shape: found.get(collection)?.shape ?? null,
    }).flatMap((statement, at) => {
      const body = bodies.get(triggerFunctionName(table, triggerEvents[at]!));
      return body === undefined || body === bodyOf(statement) ? [] : [{ collection, statement }];
    }),
  );
}
