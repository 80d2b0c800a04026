/**
 * Random schema changes for fuzz.test.ts. They are chosen for the tables that the schema node has now, because a
 * kill leaves it open whether the last one was committed.
 *
 * The name of each table begins with t and its number. It keeps its key and the columns `n`, `price` and `doubled`. In
 * its row 0, the price is 2 to the power of `doubled`. Writers set only the key and `n`.
 */
import type { Choice } from '../harness/choice.ts';

export interface FuzzTable {
  readonly name: string;
  readonly key: string;
  /** The columns that were added later. */
  readonly added: readonly string[];
}

export const tablesSql = `select r.relname::text as name,
    (select a.attname::text from pg_attribute a where a.attrelid = r.oid and a.attnum = 1) as key,
    array(select a.attname::text from pg_attribute a where a.attrelid = r.oid and a.attname ~ '^c[0-9]'
      order by a.attnum) as added
  from pg_class r where r.relnamespace = 'public'::regnamespace and r.relkind = 'r' order by 1`;

/** The part of its name that a table keeps. */
export const stemOf = (name: string): string => name.split('_')[0]!;

interface Step {
  readonly choice: Choice;
  readonly table: FuzzTable;
  /** A number for new names. */
  readonly at: number;
}

export const createTable = ({ choice, at }: Omit<Step, 'table'>): string =>
  `create table t${at} (id ${choice.of(['int', 'bigint', 'text'])} primary key, n int not null default 0,
    price bigint not null default 1, doubled int not null default 0); insert into t${at} values ('0')`;

const constantColumns = [
  'int',
  'text',
  'int not null default 7',
  `text[] default '{a,b}'`,
  `jsonb default '{"a": 1}'`,
  `timestamptz default '2020-01-02 03:04'`,
  `vector(2) default '[1,2]'`,
];
const computedColumns = [
  'uuid default gen_random_uuid()',
  'timestamptz not null default now()',
  'float8 default random()',
];

const addColumn = ({ choice, table, at }: Step): string =>
  `alter table ${table.name} add c${at} ${choice.of(constantColumns)}`;
const doubled = ({ name, key }: FuzzTable): string =>
  `update ${name} set doubled = doubled + 1 where ${key} = '0'`;

/** Applies `statement` to a random added column. If the table has no added column, adds one instead. */
const ofAdded =
  (statement: (column: string, step: Step) => string) =>
  (step: Step): string =>
    step.table.added.length === 0 ? addColumn(step) : statement(step.choice.of(step.table.added), step);

/** Schema changes that only add something. They need no `pgquorum migrate`. */
export const adding: readonly ((step: Step) => string)[] = [
  createTable,
  addColumn,
  addColumn,
  (step) => `do $$ begin ${addColumn(step)}; exception when duplicate_column then null; end $$`,
  (step) => `begin; savepoint s; ${createTable(step)}; rollback to s; ${addColumn(step)}; commit`,
  ({ table, at }) => `create index i${at} on ${table.name} (n)`,
  ({ table, at }) => `create index concurrently i${at} on ${table.name} (price)`,
  ({ table, at }) => `comment on table ${table.name} is '${at}'`,
  ({ table, at }) =>
    `create type e${at} as enum ('a', 'b'); alter table ${table.name} add c${at} e${at} default 'b'`,
  ({ table, at }) => `alter table ${table.name} add c${at} int generated always as (n * 2) stored`,
  ({ table, at }) => `alter table ${table.name} alter n set default ${at}`,
  (step) =>
    `${addColumn(step)}; update ${step.table.name} set price = price * 2 where ${step.table.key} = '0';
    ${doubled(step.table)}`,
];

export const takingAway: readonly ((step: Step) => string)[] = [
  ({ table }) => `drop table ${table.name}`,
  ({ table, at }) => `alter table ${table.name} rename to ${stemOf(table.name)}_${at}`,
  ({ table, at }) => `alter table ${table.name} rename ${table.key} to id${at}`,
  ofAdded((column, { table }) => `alter table ${table.name} drop ${column}`),
  ofAdded((column, { table, at }) => `alter table ${table.name} rename ${column} to c${at}`),
  ({ table, at }) =>
    `alter table ${table.name} add c${at} text default 'new'; update ${table.name} set c${at} = n;
    alter table ${table.name} alter c${at} set not null, add check (n >= 0)`,
  ({ choice, table, at }) => `alter table ${table.name} add c${at} ${choice.of(computedColumns)}`,
  ({ choice, table }) =>
    `alter table ${table.name} alter price type ${choice.of(['bigint', 'numeric'])} using price * 2;
    ${doubled(table)}`,
  // If `pgquorum migrate` loses its permit, the other nodes accept writes again. Adding the constraint then fails. The
  // update alone would still run, and conflict with those writes.
  ({ table, at }) =>
    `alter table ${table.name} add constraint k${at} check (n >= 0);
    update ${table.name} set price = price * 2; ${doubled(table)}`,
  ({ table, at }) => `create unique index u${at} on ${table.name} (${table.key}, n)`,
  // Replaces the table by a copy. Without the lock, concurrent writes would be lost, even on a single server.
  ({ table: { name, key }, at }) =>
    `lock table ${name};
    create table x (like ${name} including defaults including generated); alter table x add primary key (${key});
    insert into x (${key}, n, price, doubled) select ${key}, n, price, doubled from ${name};
    drop table ${name}; alter table x rename to ${stemOf(name)}_${at}`,
];
