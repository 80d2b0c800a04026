/**
 * Runs statements of an application as the role that owns their object, and with no other rights.
 *
 * Even DDL on an empty table runs the owner's functions, such as in a generated column. `set role` is not enough,
 * because such a function can reset the role. So the statements run while Postgres fills a materialized view. That is a
 * security-restricted operation: the role cannot be changed, no trigger or cursor can be left for the commit, and
 * settings are restored afterwards.
 */
import type pg from 'pg';
import { quoteName, quoteText } from '../../postgres/identifier.ts';

export interface OwnedStatement {
  readonly owner: string;
  readonly sql: string;
}

const runner = `create or replace function pg_temp.pgquorum_run(statements pg_catalog.text[]) returns boolean
  language plpgsql as $$
declare statement pg_catalog.text;
begin
  foreach statement in array statements loop execute statement; end loop;
  return true;
exception when others then
  raise using errcode = sqlstate,
    message = pg_catalog.format('%s, in: %s', sqlerrm, pg_catalog.split_part(statement, e'\\n', 1));
end $$`;

/**
 * Takes one round trip, and must run in a transaction. All names must be qualified. Close the connection afterwards:
 * the statements may have left temporary types and functions in the session.
 */
export async function runAsOwners(client: pg.Client, statements: readonly OwnedStatement[]): Promise<void> {
  const runs: { owner: string; texts: string[] }[] = [];
  for (const { owner, sql } of statements) {
    if (runs.at(-1)?.owner !== owner) runs.push({ owner, texts: [] });
    runs.at(-1)!.texts.push(quoteText(sql));
  }
  await client.query(
    [
      'set local search_path = pg_catalog, pg_temp',
      'set local check_function_bodies = off',
      'set local standard_conforming_strings = on',
      runner,
      'grant execute on function pg_temp.pgquorum_run(pg_catalog.text[]) to public',
      ...runs.flatMap(({ owner, texts }) => [
        `set local role ${quoteName(owner)}`,
        `create materialized view pg_temp.pgquorum_step as
          select pg_temp.pgquorum_run(array[${texts.join(', ')}]::pg_catalog.text[])`,
        'drop materialized view pg_temp.pgquorum_step',
        'set local role none',
      ]),
    ].join(';\n'),
  );
}
