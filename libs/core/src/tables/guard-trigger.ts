/**
 * The guard trigger of a collection's table: keeps pgquorum's sessions from running triggers that another role has
 * added. Pure.
 */
import { quoteName, quoteTable, quoteText } from '../postgres/identifier.ts';
import type { CollectionTable } from './definition.ts';
import { block } from './sql-block.ts';

/**
 * Refuses writes after the table was renamed, because the version triggers and the guard trigger refer to the table by
 * its name. A trigger on a partition is recognized by having an argument, and checks the root table instead. A detached
 * partition keeps its triggers for a moment. That does no harm: a version only records whether the partitioned table
 * has the row.
 */
export const refuseRenamed = (table: CollectionTable): string => block`
  if (case tg_nargs
    when 0 then tg_table_name <> ${quoteText(table.table)} or tg_table_schema <> ${quoteText(table.schema)}
    else pg_partition_root(tg_relid) -- only the trigger of a partition has an argument
      <> coalesce(to_regclass(${quoteText(quoteTable({ schema: table.schema, name: table.table }))}), 0) end
  ) then
    perform pgquorum.refuse_renamed(${quoteText(table.collection)},
      format('%I.%I', ${quoteText(table.schema)}, ${quoteText(table.table)}),
      format('%I.%I', tg_table_schema, tg_table_name));
  end if;`;

/** Refuses writes after a key column was renamed or given another kind of type. Must follow `refuseRenamed`. */
export function refuseChangedKey({ collection, schema, table }: CollectionTable): string {
  const target = quoteText(quoteTable({ schema, name: table }));
  return block`
    if not pgquorum.has_its_key(${quoteText(collection)}, ${target}::regclass) then
      perform pgquorum.refuse_changed_key(${quoteText(collection)});
    end if;`;
}

/**
 * Anyone with the TRIGGER privilege on a table could add a trigger that makes our sessions run a function of their own,
 * with all privileges of pgquorum's role. The guard trigger makes our writes fail in that case. The guard must run
 * before all other triggers. Triggers run in the byte order of their names, and `!` is the first visible character. An
 * attacker gains nothing from a name that sorts even earlier, because the TRIGGER privilege already allows replacing
 * the guard (docs/operating/security.md).
 */
export const guardName = '!pgquorum_guard';
export const guardFunctionName = (table: Pick<CollectionTable, 'collection'>): string =>
  `pgquorum.${quoteName(`guard_${table.collection}`)}`;

/** In a sharded collection, this setting is `on` while an insert runs (trigger.ts). */
export const insertingSetting = ({ collection }: CollectionTable): string =>
  `pgquorum.inserting_${collection}`;

/**
 * The trigger that removes outdated embeddings must run after the triggers of users, which may change the text.
 * Triggers run in the order of their names, and `~` is the last visible character.
 */
export const textTriggerName = '~pgquorum_text';

/** Condition: the trigger `g` has the name of one of pgquorum's triggers. */
export const isOwnTriggerSql = String.raw`(g.tgname like 'pgquorum\_%'
  or g.tgname in ('${guardName}', '${textTriggerName}'))`;

/** Condition: a user created the trigger `g`. */
export const isUsersTriggerSql = `not g.tgisinternal and not ${isOwnTriggerSql}`;

/**
 * The function of the guard trigger. Its check of users' triggers is an immutable function of a constant, so Postgres
 * evaluates the check when it plans the statement, and later executions cost nothing. This is safe: Postgres plans
 * again when the table gets a new trigger, and a trigger cannot be added while somebody writes. `pg_partition_root` is
 * immutable too, so it is not called for each write to a plain table.
 */
export function guardFunction(table: CollectionTable, ownRole: string): string {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const noteInsert =
    table.isSharded === undefined
      ? ''
      : `  if tg_op = 'INSERT' then perform set_config(${quoteText(insertingSetting(table))}, 'on', true); end if;\n`;
  return `create or replace function ${guardFunctionName(table)}() returns trigger language plpgsql as $body$
begin
  if session_user = ${quoteText(ownRole)} then
    ${refuseRenamed(table)}
    perform from ${target} where not pgquorum.has_own_triggers(${quoteText(target)}::regclass);
    if pg_partition_root(${quoteText(target)}::regclass) is not null then
      perform pgquorum.guard_partitions(tg_relid);
    end if;
  end if;
${noteInsert}  return null;
end
$body$`;
}

export function guardStatements(table: CollectionTable, ownRole: string): string[] {
  const name = guardFunctionName(table);
  const target = quoteTable({ schema: table.schema, name: table.table });
  return [
    guardFunction(table, ownRole),
    `comment on function ${name}() is 'Refuses writes of pgquorum''s own sessions while a trigger of a foreign ` +
      `role is on the table of collection ${table.collection}.'`,
    `revoke execute on function ${name}() from public`,
    `create trigger ${quoteName(guardName)} before insert or update or delete on ${target}
      for each statement execute function ${name}()`,
  ];
}
