/** Random statements of an application on its tables. Pure. */
import type { Choice } from '../harness/choice.ts';
import type { Table } from './tables.ts';

export type StatementKind =
  | 'insert'
  | 'insert new'
  | 'upsert'
  | 'update'
  | 'touch'
  | 'update many'
  | 'change key'
  | 'delete'
  | 'delete many'
  | 'replace'
  | 'merge'
  | 'copy'
  | 'truncate'
  | 'move'
  | 'swap slots'
  | 'shift slots'
  | 'lock'
  | ToastKind;

/** Statements after which the last WAL message of a key reports a TOASTed value as unchanged, even if it did change. */
const toastWeights = {
  'change toasted': 10,
  'change and touch': 5,
  'replace and touch': 3,
  'move onto': 5,
  'exchange keys': 2,
} as const;
type ToastKind = keyof typeof toastWeights;
const isToastKind = (kind: StatementKind): kind is ToastKind => kind in toastWeights;

export interface Statement {
  readonly kind: StatementKind;
  readonly sql: string;
  /** For `copy … from stdin`: the query that returns the values of the row as text. */
  readonly data?: string;
}

const weights: Readonly<Record<Exclude<StatementKind, ToastKind>, number>> = {
  insert: 4,
  'insert new': 10,
  upsert: 16,
  update: 14,
  touch: 14,
  'update many': 6,
  'change key': 6,
  delete: 9,
  'delete many': 2,
  replace: 5,
  merge: 5,
  copy: 5,
  truncate: 1,
  move: 3,
  'swap slots': 0,
  'shift slots': 0,
  lock: 2,
};

/** A few keys get a third of the writes, so that writes on different nodes conflict often enough. */
function keyOf(choice: Choice, table: Table): readonly string[] {
  return choice.chance(30) ? table.keys[choice.below(2)]! : choice.of(table.keys);
}

const names = (table: Table): string => table.key.map(({ name }) => name).join(', ');
const isKey = (table: Table, key: readonly string[], alias = ''): string =>
  table.key.map(({ name }, at) => `${alias}${name} = ${key[at]}`).join(' and ');

interface Written {
  readonly columns: readonly string[];
  readonly values: readonly string[];
}

/** Values for all columns of a row except its key, or only for some of them. */
function writtenOf(choice: Choice, table: Table, mark: string, all: boolean): Written {
  const columns = ['mark'];
  const values = [`'${mark}'`];
  for (const column of table.columns)
    if (all || choice.chance(40)) {
      columns.push(column.name);
      values.push(choice.of(column.values));
    }
  for (const reference of table.references)
    if (all || choice.chance(30)) {
      const key = choice.chance(30) ? reference.columns.map(() => 'null') : keyOf(choice, reference.table);
      columns.push(...reference.columns);
      values.push(...key);
    }
  if (all && table.slot !== null) {
    columns.push('slot');
    values.push(`(select coalesce(max(slot), 0) + 1 from public.${table.name})`);
  }
  return { columns, values };
}

function rowOf(choice: Choice, table: Table, mark: string, key = keyOf(choice, table)): Written {
  const { columns, values } = writtenOf(choice, table, mark, true);
  return { columns: [...table.key.map(({ name }) => name), ...columns], values: [...key, ...values] };
}

/**
 * Several rows with different keys. A table with a unique `slot` gets only one, because all rows would have the same
 * slot.
 */
function rowsOf(choice: Choice, table: Table, mark: string): { columns: string; rows: string[] } {
  const keys = choice.some(table.keys, table.slot === null ? choice.between(1, 4) : 1);
  const rows = keys.map((key) => rowOf(choice, table, mark, key));
  return {
    columns: rows[0]!.columns.join(', '),
    rows: rows.map(({ values }) => `(${values.join(', ')})`),
  };
}

/** Inserts rows for most of the keys, without references. */
export function rowsBefore(choice: Choice, table: Table): string[] {
  const columns = [...table.key.map(({ name }) => name), ...table.columns.map(({ name }) => name), 'mark'];
  if (table.slot !== null) columns.push('slot');
  const inserts = table.keys.slice(0, 8).map((key, at) => {
    const values = [...key, ...table.columns.map((column) => choice.of(column.values)), `'before'`];
    if (table.slot !== null) values.push(String(at + 1));
    return `insert into public.${table.name} (${columns.join(', ')}) values (${values.join(', ')})`;
  });
  return table.features.includes('referred to by a plain table')
    ? [...inserts, `insert into public.${table.name}_plain select ${names(table)} from public.${table.name}`]
    : inserts;
}

const setOf = ({ columns, values }: Written): string =>
  columns.map((column, at) => `${column} = ${values[at]}`).join(', ');

/** Sets some of the columns from `excluded`. */
const excludedOf = (choice: Choice, table: Table): string =>
  ['mark', ...table.columns.flatMap(({ name }) => (choice.chance(70) ? [name] : []))]
    .map((name) => `${name} = excluded.${name}`)
    .join(', ');

export function chooseStatement(choice: Choice, table: Table, mark: string): Statement {
  const kind = choice.weighted<StatementKind>({
    ...weights,
    ...(table.slot === null ? {} : { 'swap slots': 12, 'shift slots': table.slot === 'later' ? 6 : 0 }),
    ...(table.toasted.length === 0 ? {} : { ...toastWeights, touch: 35 }),
  });
  if (isToastKind(kind)) return { kind, sql: toastStatementsOf(kind, choice, table, mark).join('; ') };
  return { kind, ...statementOf(kind, choice, table, mark) };
}

function toastStatementsOf(kind: ToastKind, choice: Choice, table: Table, mark: string): string[] {
  type Key = readonly string[];
  const target = `public.${table.name}`;
  const key = keyOf(choice, table);
  const [other, spare] = choice.some(
    table.keys.filter((candidate) => candidate !== key),
    2,
  ) as [Key, Key];
  const column = choice.of(table.toasted);
  const update = (of: Key, set: string): string => `update ${target} set ${set} where ${isKey(table, of)}`;
  const remove = (of: Key): string => `delete from ${target} where ${isKey(table, of)}`;
  const move = (from: Key, to: Key): string =>
    update(from, setOf({ columns: table.key.map(({ name }) => name), values: to }));
  const change = update(key, `${column.name} = ${choice.of(column.values)}`);
  const touch = update(key, `mark = '${mark}'`);
  switch (kind) {
    case 'change toasted':
      return [change];
    case 'change and touch':
      return choice.of([
        [change, touch],
        [touch, change, touch],
        [touch, touch],
      ]);
    case 'replace and touch': {
      const { columns, values } = rowOf(choice, table, mark, key);
      return [
        remove(key),
        `insert into ${target} (${columns.join(', ')}) values (${values.join(', ')})`,
        touch,
      ];
    }
    case 'move onto':
      return choice.of([
        [remove(key), move(other, key)],
        [touch, remove(key), move(other, key), touch],
        // The triggers run once, after both changes, so the key never has a tombstone.
        [`with gone as (${remove(key)} returning 1) ${move(other, key)} and exists (select from gone)`],
      ]);
    case 'exchange keys':
      return [remove(spare), move(key, spare), move(other, key), move(spare, other)];
  }
}

function statementOf(
  kind: Exclude<StatementKind, ToastKind>,
  choice: Choice,
  table: Table,
  mark: string,
): Omit<Statement, 'kind'> {
  const target = `public.${table.name}`;
  const where = `where ${isKey(table, keyOf(choice, table))}`;
  switch (kind) {
    case 'insert':
    case 'insert new': {
      const { columns, rows } = rowsOf(choice, table, mark);
      const otherwise = kind === 'insert' ? '' : ' on conflict do nothing';
      return { sql: `insert into ${target} (${columns}) values ${rows.join(', ')}${otherwise}` };
    }
    case 'upsert': {
      const { columns, rows } = rowsOf(choice, table, mark);
      return {
        sql: `insert into ${target} (${columns}) values ${rows.join(', ')}
          on conflict (${names(table)}) do update set ${excludedOf(choice, table)}`,
      };
    }
    case 'update':
      return { sql: `update ${target} set ${setOf(writtenOf(choice, table, mark, false))} ${where}` };
    case 'touch':
      return { sql: `update ${target} set mark = '${mark}' ${where}` };
    case 'update many':
      return {
        sql: `update ${target} set ${setOf(writtenOf(choice, table, mark, false))}
          where ${table.key[0]!.name} <= ${keyOf(choice, table)[0]}`,
      };
    case 'change key':
      return {
        sql: `update ${target} t set mark = '${mark}',
          ${setOf({ columns: table.key.map(({ name }) => name), values: keyOf(choice, table) })} ${where}`,
      };
    case 'delete':
      return { sql: `delete from ${target} ${where}` };
    case 'delete many':
      return { sql: `delete from ${target} where ${table.key[0]!.name} > ${keyOf(choice, table)[0]}` };
    case 'lock':
      return { sql: `select from ${target} ${where} for update` };
    case 'truncate':
      return { sql: `truncate ${target}${choice.chance(70) ? ' cascade' : ''}` };
    default:
      return rarerStatementOf(kind, choice, table, mark);
  }
}

function rarerStatementOf(
  kind: 'replace' | 'merge' | 'copy' | 'move' | 'swap slots' | 'shift slots',
  choice: Choice,
  table: Table,
  mark: string,
): Omit<Statement, 'kind'> {
  const target = `public.${table.name}`;
  const key = keyOf(choice, table);
  const row = rowOf(choice, table, mark, key);
  const columns = row.columns.join(', ');
  const values = row.values.join(', ');
  switch (kind) {
    case 'replace':
      return {
        sql: `delete from ${target} where ${isKey(table, key)}; insert into ${target} (${columns}) values (${values})`,
      };
    case 'merge': {
      const matched = choice.of([
        'delete',
        `update set mark = '${mark}'`,
        `update set ${setOf(writtenOf(choice, table, mark, false))}`,
      ]);
      return {
        sql:
          `merge into ${target} t using (values (1)) s on ${isKey(table, key, 't.')} when matched then ` +
          `${matched} when not matched then insert (${columns}) values (${values})`,
      };
    }
    case 'copy':
      return {
        sql: `copy ${target} (${columns}) from stdin`,
        data: `select ${row.values.map((value) => `(${value})::text`).join(', ')}`,
      };
    // Moves a row to another key with one statement that deletes and inserts.
    case 'move': {
      const all = row.columns.join(', ');
      const kept = row.columns.slice(table.key.length).join(', ');
      return {
        sql: `with gone as (delete from ${target} where ${isKey(table, key)} returning ${all})
          insert into ${target} (${all}) select ${keyOf(choice, table).join(', ')}, ${kept} from gone
          on conflict do nothing`,
      };
    }
    case 'swap slots': {
      const other = keyOf(choice, table);
      const slotOf = (of: readonly string[]): string =>
        `(select slot from ${target} where ${isKey(table, of)})`;
      if (table.slot === 'later')
        return {
          sql: `update ${target} set mark = '${mark}', slot = case
            when ${isKey(table, key)} then ${slotOf(other)} else ${slotOf(key)} end where (${isKey(table, key)})
            or (${isKey(table, other)})`,
        };
      // If the constraint is checked after each statement, an application swaps two slots in steps: it remembers both
      // numbers, and first sets one of them to null.
      const remember = (name: string, of: readonly string[]): string =>
        `set_config('app.${name}', coalesce(${slotOf(of)}::text, ''), true)`;
      const put = (name: string, of: readonly string[]): string =>
        `update ${target} set slot = nullif(current_setting('app.${name}'), '')::integer where ${isKey(table, of)}`;
      return {
        sql: [
          `select ${remember('first', key)}, ${remember('second', other)}`,
          `update ${target} set slot = null, mark = '${mark}' where ${isKey(table, key)}`,
          put('first', other),
          put('second', key),
        ].join('; '),
      };
    }
    case 'shift slots':
      return { sql: `update ${target} set slot = slot + ${choice.of([1, 1, -1])}, mark = '${mark}'` };
  }
}
