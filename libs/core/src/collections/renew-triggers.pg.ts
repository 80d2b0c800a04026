/**
 * Replaces the trigger functions of the collections on one node if the current code generates another text. Otherwise
 * only new collections would get improvements. The triggers stay, and every session uses the new function from its next
 * statement on.
 */
import type pg from 'pg';
import { settled } from '../postgres/settled.ts';
import { transaction } from '../postgres/transaction.pg.ts';
import { listCollections, lockCollections, readCollection } from './catalog.pg.ts';
import { triggerEvents, triggerFunctionName, triggerFunctions } from './trigger.ts';
import { generationsSql, type Generation } from './vector-index.ts';

/** Postgres stores the function body exactly as it was sent between these quotes. */
const quote = '$body$';
const bodyOf = (statement: string): string =>
  statement.slice(statement.indexOf(quote) + quote.length, statement.lastIndexOf(quote));

/**
 * Returns the names of the collections whose functions were replaced. Usually nothing is outdated, and then this takes
 * no lock.
 */
export async function renewTriggers(client: pg.Client): Promise<string[]> {
  if ((await outdated(client)).length === 0) return [];
  return transaction(client, async () => {
    // While this session waited for the lock, the rules may have changed, or another process may have replaced the
    // functions.
    await lockCollections(client);
    const old = await outdated(client);
    for (const { statement } of old) await client.query(statement);
    return [...new Set(old.map(({ collection }) => collection))];
  });
}

/**
 * Makes the trigger functions of a collection follow its definition and the generations of its vector index. The caller
 * has changed these in the same transaction, and holds the collections lock.
 */
export async function replaceTriggerFunctions(client: pg.Client, name: string): Promise<void> {
  const [collection, { rows }] = await settled([
    readCollection(client, name),
    client.query<{ ownRole: string; generations: Generation[] }>(
      `select session_user::text as "ownRole", ${generationsSql('$1')} as generations`,
      [name],
    ),
  ]);
  const { table, definition } = collection!;
  await client.query(triggerFunctions(table, { rules: definition.conflicts, ...rows[0]! }).join(';\n'));
}

async function outdated(client: pg.Client): Promise<{ collection: string; statement: string }[]> {
  const collections = await listCollections(client);
  const { rows } = await client.query<{ role: string; name: string; body: string }>(
    // A trigger function only lets replication pass that runs under the role of its owner. So functions of another role
    // are left to the processes that run under that role.
    `select session_user::text as role, n.name, p.prosrc as body from unnest($1::text[]) n(name)
      join pg_proc p on p.oid = to_regproc(n.name)
     where p.proowner = (select r.oid from pg_roles r where r.rolname = session_user)`,
    [collections.flatMap(({ table }) => triggerEvents.map((event) => triggerFunctionName(table, event)))],
  );
  const indexed = await client.query<{ name: string; generations: Generation[] }>(
    `select c.name, ${generationsSql('c.name')} as generations from pgquorum.collection c`,
  );
  const generations = new Map(indexed.rows.map((one) => [one.name, one.generations]));
  const bodies = new Map(rows.map(({ name, body }) => [name, body]));
  return collections.flatMap(({ name: collection, table, definition }) =>
    triggerFunctions(table, {
      rules: definition.conflicts,
      ownRole: rows[0]?.role ?? '',
      generations: generations.get(collection) ?? [],
    }).flatMap((statement, at) => {
      const body = bodies.get(triggerFunctionName(table, triggerEvents[at]!));
      return body === undefined || body === bodyOf(statement) ? [] : [{ collection, statement }];
    }),
  );
}
