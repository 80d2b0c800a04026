/**
 * Overwrites existing collections with their stages, the temporary tables that hold the restored rows. It uses ordinary
 * writes on one node: the triggers give the rows new versions that supersede all versions on this node, and replication
 * sends the rows to all replicas. Only rows that differ are written, so a second run writes nothing.
 *
 * One statement writes all collections. Foreign keys are checked at its end, so the order of tables does not matter.
 */
import type pg from 'pg';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { embeddedColumns, embeddingColumn, isEmbeddedAlike, tableNameOf } from '#core/tables/definition.ts';
import { isUsersTriggerSql } from '#core/tables/guard-trigger.ts';
import { inVersions, isVersionOfSql, keyColumnsSql, sameKeySql } from '#core/tables/key-sql.ts';
import { keyTextSql, shardSql, versionTable } from '#core/tables/trigger.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { columnNameSql, describeTable } from '#core/postgres/columns.pg.ts';
import { quoteName, quoteText } from '#core/postgres/identifier.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { begin, rollBack } from '#core/postgres/transaction.pg.ts';
import type { ExistingColumn, ExistingTable } from '#core/ddl/index.ts';
import { inspectTable, runAll } from '#core/ddl/index.pg.ts';
import type { BackupCollection } from '../format/manifest.ts';
import type { Stage } from './merge-stages.pg.ts';
import type { RowCounts } from './restore-job.ts';
import { usedNumbers, type UsedNumber } from './sequences.pg.ts';
import { tableSql } from './stage.pg.ts';

export interface Overwriting {
  readonly source: BackupCollection;
  readonly live: CollectionRow;
  /** The shards that this node writes. Undefined: all. */
  readonly shards: readonly number[] | undefined;
  readonly stage: Stage;
}

export interface Difference extends Overwriting {
  /** A temporary table with the keys that differ. */
  readonly keys: string;
  readonly counts: RowCounts & { readonly rows: number };
  /** The columns that both the table and the backup have, each with the SQL for its value in the staged row `r`. */
  readonly columns: readonly (ExistingColumn & { readonly value: string; readonly stagedType: string })[];
  /** Whether a row can be deleted and inserted again without any effect on other rows or columns. */
  readonly isReplaceable: boolean;
  readonly hasRules: boolean;
  /** Whether rows have another value in a column that is generated always as identity. Only an insert can set it. */
  readonly isRenumbered: boolean;
  readonly used: readonly UsedNumber[];
  readonly warnings: readonly string[];
}

const isKey = ({ live }: Overwriting, { name }: ExistingColumn): boolean =>
  live.table.key.some((column) => column.name === name);

const isSet = (overwriting: Overwriting, column: ExistingColumn): boolean =>
  column.identity !== 'a' && !isKey(overwriting, column);

/**
 * Compares the collection with its stage, and does not change the collection. Must run in a transaction with
 * `loadSettings`.
 */
export async function findDifference(client: pg.Client, overwriting: Overwriting): Promise<Difference> {
  const { source, live, stage } = overwriting;
  const { name, table } = live;
  if (keyColumnsSql(table) !== keyColumnsSql(source.table))
    throw new PgquorumError(
      'restore_refused',
      `${name} has another key than in the backup: restore under another name`,
    );
  const existing = (await inspectTable(client, '', tableNameOf(table))).table!;
  const dumped = source.dumps[0]!.rows.columns;
  const foreign = columnsOfOtherModels(overwriting).filter((column) => dumped.includes(column));
  const columns = (await commonColumns(client, existing, stage)).filter(
    (column) => !foreign.includes(column.name),
  );
  const keys = `${stage.rows}_keys`;
  await client.query(
    `create table ${keys} as ${differingKeysSql({ ...overwriting, columns })}; analyze ${keys}`,
  );
  const { rows } = await client.query<Difference['counts']>(
    `select ${['inserted', 'updated', 'deleted']
      .map((step) => `(count(*) filter (where k.__step = '${step}'))::float8 as ${step}`)
      .join(
        ', ',
      )}, (select count(*)::float8 from ${stage.rows} r where ${isWrittenSql(overwriting, 'r')}) as rows
     from ${keys} k`,
  );
  const counts = rows[0]!;
  const stored = existing.columns.filter(({ generated }) => generated === '').map((column) => column.name);
  const added = stored.filter((column) => !dumped.includes(column));
  const dropped = dumped.filter((column) => !stored.includes(column));
  const warnings = [
    ...added.map(
      (column) => `${name}: the backup has no column ${column}; restored rows keep it, or get its default`,
    ),
    ...dropped.map(
      (column) => `${name}: the table no longer has the column ${column}, so it is not restored`,
    ),
    ...foreign.map(
      (column) =>
        `${name}: the column ${column} had another embedder in the backup, so changed texts are embedded again`,
    ),
    ...columns
      .filter(({ type, stagedType }) => type !== stagedType)
      .map(
        (column) =>
          `${name}: the column ${column.name} was ${column.stagedType} and is ${column.type} now, so its values are ` +
          'converted and may lose precision. A restore under another name has them as they were',
      ),
  ];
  const staged = [{ name: stage.rows, columns: dumped }];
  const used = counts.inserted > 0 ? await usedNumbers(client, tableNameOf(table), staged) : [];
  const isReplaceable = added.length + foreign.length === 0 && existing.referencedBy.length === 0;
  const renumbered = await renumberedColumns(client, { ...overwriting, keys, columns });
  if (!isReplaceable)
    for (const column of renumbered)
      warnings.push(
        `${name}: existing rows keep their values in the column ${column}, which is generated always as identity. ` +
          'To restore them, alter it with "set generated by default", and restore again',
      );
  const isRenumbered = renumbered.length > 0;
  return {
    ...overwriting,
    keys,
    counts,
    columns,
    isReplaceable,
    hasRules: existing.rules > 0,
    isRenumbered,
    used,
    warnings,
  };
}

/** The columns that no update may assign, and in which an existing row has another value than in the backup. */
async function renumberedColumns(
  client: pg.Client,
  difference: Overwriting & Pick<Difference, 'keys' | 'columns'>,
): Promise<string[]> {
  const { live, stage, keys, columns } = difference;
  const names: string[] = [];
  for (const column of columns) {
    if (isKey(difference, column) || isSet(difference, column)) continue;
    const { rowCount } = await client.query(
      `select from ${keys} k join ${tableSql(live.table)} t on ${sameKeySql(live.table, 't', 'k')}
         join ${stage.rows} r on ${sameKeySql(live.table, 'r', 'k')}
       where t.${quoteName(column.name)} <> ${column.value} limit 1`,
    );
    if (rowCount !== 0) names.push(column.name);
  }
  return names;
}

/**
 * The columns that an embedder fills now, and that may have vectors of another model in the backup. For example, a
 * cancelled move and the next move use the same column name. These columns are not restored: a row keeps its embedding
 * if its text stays, and otherwise waits for a new one.
 */
function columnsOfOtherModels({ source: { definition }, live }: Overwriting): string[] {
  // The vectors that users have stored before there was an embedder must be of its model.
  const filledByUsers = definition.embedder === undefined ? embeddingColumn(definition) : null;
  return embeddedColumns(live.definition)
    .filter(
      (column) => column.name !== filledByUsers && !isEmbeddedAlike(column, embeddedColumns(definition)),
    )
    .map(({ name }) => name);
}

interface ActingKey {
  readonly name: string;
  readonly child: string;
  readonly onDelete: boolean;
  readonly onUpdate: boolean;
  readonly pairs: readonly (readonly [child: string, parent: string])[];
}

/**
 * The foreign keys with a cascade, set null or set default action that refer to table $1, from tables that are not in
 * $2.
 */
const actingKeysSql = `select k.conname as name, k.conrelid::regclass::text as child,
    k.confdeltype in ('c', 'n', 'd') as "onDelete", k.confupdtype in ('c', 'n', 'd') as "onUpdate",
    (select json_agg(json_build_array(${columnNameSql('k.conrelid', 'u.child')},
      ${columnNameSql('k.confrelid', 'u.parent')})) from unnest(k.conkey, k.confkey) u(child, parent)) as pairs
  from pg_constraint k where k.contype = 'f' and k.conparentid = 0 and k.confrelid = $1::regclass
    and k.conrelid <> all($2::text[]::regclass[]) order by 2, 1`;

/**
 * Throws if a foreign key would delete or change rows of a table that is not restored. Those rows may be in no backup.
 */
export async function refuseSideEffects(client: pg.Client, all: readonly Difference[]): Promise<void> {
  const restored = all.map(({ live }) => tableSql(live.table));
  for (const difference of all) {
    const { live } = difference;
    const { rows: keys } = await client.query<ActingKey>(actingKeysSql, [tableSql(live.table), restored]);
    for (const key of keys) {
      const rows = await countAffected(client, difference, key);
      if (rows > 0)
        throw new PgquorumError(
          'restore_refused',
          `restoring ${live.name} would make the foreign key ${key.name} delete or change ${rows} rows of ` +
            `${key.child}. Restore that table too, or change these rows first, or restore under another name`,
        );
    }
  }
}

async function countAffected(client: pg.Client, difference: Difference, key: ActingKey): Promise<number> {
  const { live, stage, keys, counts, columns } = difference;
  const { table } = live;
  const changes = columns
    .filter((column) => isSet(difference, column) && key.pairs.some(([, parent]) => parent === column.name))
    .map(({ name, value }) => `t.${quoteName(name)} is distinct from ${value}`);
  const causes = [
    ...(key.onDelete && counts.deleted > 0 ? [`k.__step = 'deleted'`] : []),
    ...(key.onUpdate && counts.updated > 0
      ? changes.map((change) => `k.__step = 'updated' and ${change}`)
      : []),
  ];
  if (causes.length === 0) return 0;
  const refers = key.pairs.map(([child, parent]) => `c.${quoteName(child)} = t.${quoteName(parent)}`);
  const { rows } = await client.query<{ rows: number }>(
    `select count(*)::float8 as rows from ${keys} k join ${tableSql(table)} t on ${sameKeySql(table, 't', 'k')}
       left join ${stage.rows} r on ${sameKeySql(table, 'r', 'k')} join ${key.child} c on ${refers.join(' and ')}
     where ${causes.join(' or ')}`,
  );
  return rows[0]!.rows;
}

async function commonColumns(
  client: pg.Client,
  existing: ExistingTable,
  stage: Stage,
): Promise<Difference['columns']> {
  const stagedColumns = await describeTable(client, stage.rows, ['name', 'type']);
  return existing.columns.flatMap((column) => {
    const staged = stagedColumns.find(({ name }) => name === column.name);
    if (staged === undefined || column.generated !== '') return [];
    return {
      ...column,
      stagedType: staged.type,
      value: `r.${quoteName(column.name)}${staged.type === column.type ? '' : `::text::${column.type}`}`,
    };
  });
}

const isWrittenSql = ({ live, shards }: Overwriting, alias: string): string =>
  shards === undefined
    ? 'true'
    : `(${shardSql(live.table, `${alias}.`)}) = any('{${shards.join()}}'::integer[])`;

const fieldsSql = ({ live }: Overwriting, state: string): string =>
  `pgquorum.crdt_values(coalesce(${state}, '{}'), ${quoteText(JSON.stringify(live.definition.conflicts.crdt))})`;

/** SQL for the keys that differ. `__step` says what happens to the key, and `__fields` if its CRDT fields differ. */
function differingKeysSql(overwriting: Overwriting & Pick<Difference, 'columns'>): string {
  const { live, stage, columns } = overwriting;
  const { table, definition } = live;
  const { crdt } = definition.conflicts;
  const first = quoteName(table.key[0]!.name);
  const compared = columns.filter((column) => !isKey(overwriting, column));
  // The operator `*<>` compares the stored bytes, so it works for every type, and is exact where `=` is not.
  const differs =
    compared.length === 0
      ? 'false'
      : `row(${compared.map(({ name }) => `t.${quoteName(name)}`).join(', ')})::record
        *<> row(${compared.map(({ value }) => value).join(', ')})::record`;
  const present = `case when t.${first} is not null then v.crdt end`;
  const fields =
    crdt === undefined
      ? 'false'
      : `s.crdt is distinct from ${present}
        and ${fieldsSql(overwriting, 's.crdt')} <> ${fieldsSql(overwriting, present)}`;
  const versions =
    crdt === undefined
      ? ''
      : `left join ${stage.versions} s on ${isVersionOfSql(table, 's', 'r')}
        left join ${versionTable(table)} v on ${isVersionOfSql(table, 'v', 'r')}`;
  const keys = table.key
    .map(({ name }) => quoteName(name))
    .map((name) => `coalesce(t.${name}, r.${name}) as ${name}`);
  return `select * from (
    select ${keys.join(', ')}, ${fields} as __fields, case when r.${first} is null then 'deleted'
      when t.${first} is null then 'inserted' else 'updated' end as __step
    from ${stage.rows} r full join ${tableSql(table)} t on ${sameKeySql(table, 't', 'r')} ${versions}
    where r.${first} is null or t.${first} is null or ${differs} or ${fields}
  ) k where ${isWrittenSql(overwriting, 'k')}`;
}

/**
 * The lock timeout is short, because while the restore waits for a lock, it blocks users with the locks it already
 * holds.
 */
const writeSettings = { lock_timeout: '10s' };

/** Begins a transaction and writes the differing rows. The caller commits. */
export async function writeDifferences(client: pg.Client, all: readonly Difference[]): Promise<void> {
  const differences = all.filter(({ counts }) => counts.inserted + counts.updated + counts.deleted > 0);
  await begin(client, { settings: writeSettings });
  try {
    await write(client, differences, false);
  } catch (cause) {
    // Rows that have swapped unique values cannot be updated one by one. So retry, this time with deletes and inserts
    // instead of updates.
    if (!hasCondition(cause, 'unique_violation', 'exclusion_violation')) throw cause;
    await rollBack(client);
    await begin(client, { settings: writeSettings });
    await write(client, differences, true);
  }
}

async function write(
  client: pg.Client,
  differences: readonly Difference[],
  replaces: boolean,
): Promise<void> {
  if (differences.length === 0) return;
  const enabling = await disableUsersTriggers(client, differences);
  const steps = differences.map((difference) =>
    stepsOf(difference, (replaces || difference.isRenumbered) && difference.isReplaceable),
  );
  // Each `with` query waits for the previous one, so a unique value is free before another row takes it.
  const parts = (['remove', 'update', 'insert'] as const)
    .flatMap((kind) => steps.flatMap((step) => step[kind] ?? []))
    .map(
      (part, at) =>
        `step_${at} as (${part(at === 0 ? 'true' : `(select count(*) from step_${at - 1}) >= 0`)} returning 1)`,
    );
  await client.query(`with ${parts.join(', ')} select count(*) from step_${parts.length - 1}`);
  for (const difference of differences) await restoreCrdtFields(client, difference);
  if (enabling.length > 0) await runAll(client, ['set constraints all immediate', ...enabling]);
}

type Step = (after: string) => string;

function stepsOf(
  difference: Difference,
  replaces: boolean,
): Record<'remove' | 'update' | 'insert', Step | null> {
  const { live, stage, keys, columns } = difference;
  const { table } = live;
  const target = tableSql(table);
  const among = (step: string): string => `k.__step in ('${step}'${replaces ? `, 'updated'` : ''})`;
  const staged = `${stage.rows} r join ${keys} k on ${sameKeySql(table, 'k', 'r')}`;
  const set = columns
    .filter((column) => isSet(difference, column))
    .map(({ name, value }) => `${quoteName(name)} = ${value}`);
  // `do nothing` keeps a row that a user has inserted since the comparison, as if it were written after the restore.
  // Postgres refuses that clause for a table with rules. But disabling the rules has locked that table.
  const unlessPresent = difference.hasRules
    ? `and (k.__step = 'updated' or not exists (select from ${target} t where ${sameKeySql(table, 't', 'k')}))`
    : `on conflict (${keyColumnsSql(table)}) do nothing`;
  return {
    remove: (after) =>
      `delete from ${target} t using ${keys} k
        where ${after} and ${among('deleted')} and ${sameKeySql(table, 'k', 't')}`,
    update:
      replaces || set.length === 0
        ? null
        : (after) => `update ${target} t set ${set.join(', ')} from ${staged}
          where ${after} and k.__step = 'updated' and ${sameKeySql(table, 'k', 't')}`,
    insert: (after) => `insert into ${target} (${columns.map(({ name }) => quoteName(name)).join(', ')})
      overriding system value select ${columns.map(({ value }) => value).join(', ')} from ${staged}
      where ${after} and ${among('inserted')} ${unlessPresent}`,
  };
}

/**
 * Disables the users' triggers and rules, and returns the statements that enable them again. They would change the
 * restored rows, or repeat what they did when the rows were first written. Other sessions never see them disabled,
 * because their writes wait for the commit.
 */
async function disableUsersTriggers(
  client: pg.Client,
  differences: readonly Difference[],
): Promise<string[]> {
  const { rows } = await client.query<{ disable: string; enable: string }>(
    `select format('alter table %s disable %s %I', o.relation, o.kind, o.name) as disable,
       format('alter table %s enable %s %s %I', o.relation,
         case o.enabled when 'A' then 'always' end, o.kind, o.name) as enable
     from (select g.tgrelid::regclass, 'trigger', g.tgname, g.tgenabled from pg_trigger g where ${isUsersTriggerSql}
       union all select w.ev_class, 'rule', w.rulename, w.ev_enabled from pg_rewrite w
     ) o (relation, kind, name, enabled)
     where o.relation = any($1::text[]::regclass[]) and o.enabled in ('O', 'A') order by o.relation, o.name`,
    [differences.map(({ live }) => tableSql(live.table))],
  );
  await runAll(
    client,
    rows.map(({ disable }) => disable),
  );
  return rows.map(({ enable }) => enable);
}

/**
 * Gives the new versions the CRDT fields of the backup. No operation can lower a g-counter (a grow-only counter). So
 * the fields are first reset to a new incarnation, as after a delete and an insert, and then get the backup's values.
 */
async function restoreCrdtFields(client: pg.Client, difference: Difference): Promise<void> {
  const { live, stage, keys } = difference;
  const { name, table, definition } = live;
  if (definition.conflicts.crdt === undefined) return;
  const versions = `${versionTable(table)} v`;
  const staged = `${keys} k join ${stage.versions} s on ${isVersionOfSql(table, 's', 'k')}`;
  const isWritten = `${isVersionOfSql(table, 'v', 'k')} and not v.deleted and v.xmin = pg_current_xact_id()::xid`;
  await client.query(`update ${versions} set crdt = jsonb_build_object(v.origin || '.' || v.counter, '{}'::jsonb)
    from ${keys} k where ${isWritten} and k.__fields`);
  await client.query(
    `with wanted as materialized (
       select ${keyTextSql(inVersions(table), 'v.')} as key, ${fieldsSql(difference, 's.crdt')} as fields
       from ${staged}, ${versions} where ${isWritten} and k.__fields)
     select count(a.counter) from wanted w, pgquorum.crdt_assign($1, w.key, w.fields) a`,
    [name],
  );
}
