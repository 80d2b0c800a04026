/**
 * Custom resolvers are SQL functions: `schema.name(ours jsonb, theirs jsonb, context jsonb) returns jsonb`. A
 * function is called in a read-only transaction with a statement timeout, which is always rolled back. So nothing that
 * the function does or sets remains.
 */
import type pg from 'pg';
import { isStatementError } from '../../postgres/classify.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { mayRun } from '../../postgres/rights.pg.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { parseLossless } from '../../platform/requests/lossless-json.ts';
import { dryRun } from '../../postgres/transaction.pg.ts';
import { ResolverFailure, resolverVersion, type Resolver, type ResolverName } from './resolver.ts';

/** Returns the function's definition on this node, or the reason why it cannot be used. */
export async function readFunction(
  client: pg.ClientBase,
  { schema, name }: ResolverName,
): Promise<{ readonly text: string } | { readonly missing: string }> {
  const shown = `${schema}.${name}(jsonb, jsonb, jsonb)`;
  const { rows } = await client.query<{
    text: string;
    type: string;
    plain: boolean;
    owner: string;
    trusted: boolean;
  }>(
    `select pg_get_functiondef(p.oid) as text, format_type(p.prorettype, null) as type, p.prokind = 'f'
      and not p.proretset as plain,
       p.proowner::regrole::text as owner, pg_has_role(p.proowner, current_user, 'member') as trusted
     from pg_proc p join pg_namespace n on n.oid = p.pronamespace
     where n.nspname = $1 and p.proname = $2 and p.prokind in ('f', 'p', 'w')
       and oidvectortypes(p.proargtypes) = 'jsonb, jsonb, jsonb'`,
    [schema, name],
  );
  const found = rows[0];
  if (found === undefined) return { missing: `there is no function ${shown}` };
  if (!found.plain || found.type !== 'jsonb') return { missing: `${shown} must return one jsonb value` };
  // The function runs with the rights of pgquorum's role, so its owner must have these rights already.
  if (!found.trusted)
    return {
      missing:
        `${shown} belongs to role ${found.owner}, which may not act as pgquorum's role: alter function ` +
        `${shown} owner to that role`,
    };
  // This query makes the server check the EXECUTE privilege without calling the function. With constant arguments the
  // server would call the function while planning.
  const trial = `select ${quoteName(schema)}.${quoteName(name)}(a, a, a)
    from (select null::jsonb offset 0) s(a) limit 0`;
  if (!(await mayRun(client, trial))) return { missing: `pgquorum's role may not execute ${shown}` };
  return { text: found.text };
}

export async function openFunction(
  client: pg.ClientBase,
  named: ResolverName,
  timeoutMs: number,
): Promise<Resolver> {
  const found = await readFunction(client, named);
  if ('missing' in found) throw new ResolverFailure(found.missing);
  const call = `select ${quoteName(named.schema)}.${quoteName(named.name)}($1::jsonb, $2::jsonb, $3::jsonb)::text as
    result`;
  return {
    name: `sql:${named.schema}.${named.name}`,
    version: resolverVersion(found.text),
    resolve: async (ours, theirs, context) => {
      const options = { access: 'read only', settings: { statement_timeout: timeoutMs } } as const;
      try {
        const values = [ours, theirs, context].map((value) => JSON.stringify(value));
        const { rows } = await dryRun(
          client,
          () => client.query<{ result: string | null }>(call, values),
          options,
        );
        const text = rows[0]!.result;
        return text === null ? null : parseLossless(text);
      } catch (cause) {
        if (!isStatementError(cause)) throw cause;
        if (hasCondition(cause, 'query_canceled'))
          throw new ResolverFailure(`took longer than ${timeoutMs} ms`, { cause });
        throw new ResolverFailure(`failed: ${(cause as Error).message}`, { cause });
      }
    },
  };
}
