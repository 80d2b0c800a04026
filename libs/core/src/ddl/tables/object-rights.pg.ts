/** Gives objects that an attach or a restore has created the owners and the grants of their originals. */
import type pg from 'pg';
import { quoteName, quoteText } from '../../postgres/identifier.ts';
import { attempt } from '../../postgres/transaction.pg.ts';
import type { ObjectRights } from './existing-table.ts';
import { ownerSql } from './table-ddl.ts';

/** Postgres demands that a new owner may create objects in the schema. So the owner gets that right for a moment. */
function changeOwnerSql({ object, schema }: ObjectRights, owner: string): string {
  const change = ownerSql(object, owner);
  const role = quoteText(owner);
  const lending = (
    name: string,
  ): string => `if not has_schema_privilege(${role}, ${quoteText(name)}, 'create') then
    grant create on schema ${quoteName(name)} to ${quoteName(owner)};
    ${change};
    revoke create on schema ${quoteName(name)} from ${quoteName(owner)};
  end if;`;
  return `do ${quoteText(`begin
  if not pg_has_role(${role}, 'usage') then
    raise insufficient_privilege using message = format('role %I is not granted to role %I', ${role}, current_user);
  end if;
  ${schema === null ? '' : lending(schema)}
  ${change};
end`)}`;
}

/** Must run in a transaction. Returns a warning for each statement that fails, because the rows matter more. */
export async function giveRights(
  { node, client }: { readonly node: string; readonly client: pg.Client },
  objects: readonly ObjectRights[],
): Promise<string[]> {
  const warnings: string[] = [];
  const run = async (sql: string, shown: string): Promise<void> => {
    const failure = await attempt(client, () => client.query(sql));
    if (failure === null) return;
    const statement = shown.replaceAll(/\s+/g, ' ');
    warnings.push(`run this statement by hand on node ${node}: ${statement} (${(failure as Error).message})`);
  };
  const steps = objects.flatMap((rights) => [
    ...(rights.owner === null
      ? []
      : [{ sql: changeOwnerSql(rights, rights.owner), shown: ownerSql(rights.object, rights.owner) }]),
    ...rights.grants.map((sql) => ({ sql, shown: sql })),
  ]);
  // Writers may be waiting, and the node may be far away. So first try all statements in one round trip.
  const together = () => client.query(steps.map(({ sql }) => sql).join(';\n'));
  if (steps.length > 0 && (await attempt(client, together)) !== null)
    for (const { sql, shown } of steps) await run(sql, shown);
  return warnings;
}
