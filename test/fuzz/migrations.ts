/**
 * Random schema changes while clients write. Each change is made on all nodes, in any order and with pauses in between.
 * A collection may wait meanwhile, but must continue automatically when all nodes have the change. Pure.
 */
import type { Choice } from '../harness/choice.ts';
import { columnTypes } from './column-types.ts';
import type { Table } from './tables.ts';

export type MigrationKind =
  | 'add column'
  | 'drop column'
  | 'rename column'
  | 'change type'
  | 'add enum value'
  | 'index'
  | 'rewrite'
  | 'plain table'
  | 'replace table';

export interface MigrationStep {
  readonly node: number;
  readonly sql: string;
  /** The pause after this step. */
  readonly restMs: number;
}

export interface Migration {
  readonly kind: MigrationKind;
  readonly steps: readonly MigrationStep[];
  /** The table that was replaced on one node. Rows written there have no versions until the table is attached again. */
  readonly replaced?: Table;
}

/** Types that accept all values of another type and have the same text for them. */
const widerTypes: Readonly<Record<string, string>> = {
  smallint: 'integer',
  integer: 'bigint',
  varchar: 'text',
  name: 'text',
};

const weights: Readonly<Record<MigrationKind, number>> = {
  'add column': 6,
  'drop column': 2,
  'rename column': 2,
  'change type': 3,
  'add enum value': 3,
  index: 2,
  rewrite: 3,
  'plain table': 2,
  'replace table': 2,
};

export function chooseMigration(
  choice: Choice,
  { at, tables, nodes }: { readonly at: number; readonly tables: readonly Table[]; readonly nodes: number },
): Migration {
  const kind = choice.weighted(weights);
  if (kind === 'replace table') return replaceTable(choice, tables, nodes);
  const table = choice.of(tables);
  const statements = statementsOf(kind, choice, { at, table });
  const order = choice.some(
    Array.from({ length: nodes }, (_, node) => node),
    nodes,
  );
  const steps = statements.flatMap((sql) => order.map((node) => ({ node, sql, restMs: choice.below(700) })));
  const used = kind === 'add enum value' ? useOfValue(table, at) : null;
  // The first node writes the new value before the other nodes know it.
  if (used !== null && (table.writer ?? order[0]) === order[0])
    steps.splice(1, 0, { node: order[0]!, sql: used, restMs: 0 });
  return { kind, steps };
}

function useOfValue(table: Table, at: number): string | null {
  const column = table.columns.find(({ type }) => type === 'mood');
  return column === undefined ? null : `update public.${table.name} set ${column.name} = 'mood ${at}'`;
}

/**
 * Some programs manage their tables themselves. On one node they create a new table with the same name, which is empty
 * or has a copy of the rows.
 */
function replaceTable(choice: Choice, tables: readonly Table[], nodes: number): Migration {
  const isAlone = (table: Table): boolean =>
    table.references.length === 0 &&
    !table.features.includes('referred to by a plain table') &&
    tables.every(({ references }) => references.every((reference) => reference.table !== table));
  // The rows of a replaced table are not compared with the writes. So keep the first table, which all nodes write.
  const table = tables.slice(1).find(isAlone);
  if (table === undefined) return { kind: 'replace table', steps: [] };
  const target = `public.${table.name}`;
  const copies = choice.chance(50) && !table.features.includes('generated column');
  const sql = [
    `create table public.replacing (like ${target} including all)`,
    ...(copies ? [`insert into public.replacing select * from ${target}`] : []),
    `drop table ${target}`,
    `alter table public.replacing rename to ${table.name}`,
    `alter index public.replacing_pkey rename to ${table.name}_pkey`,
  ].join('; ');
  return {
    kind: 'replace table',
    steps: [{ node: table.writer ?? choice.below(nodes), sql, restMs: 0 }],
    replaced: table,
  };
}

/** Each statement runs on all nodes before the next one. */
function statementsOf(
  kind: Exclude<MigrationKind, 'replace table'>,
  choice: Choice,
  { at, table }: { readonly at: number; readonly table: Table },
): string[] {
  const target = `public.${table.name}`;
  switch (kind) {
    case 'add column':
    case 'drop column': {
      const { sql, values } = columnTypes[choice.of(['integer', 'text', 'jsonb', 'timestamptz', 'mood'])]!;
      const initial = choice.chance(50) ? ` not null default ${choice.of(values)}` : '';
      const add = `alter table ${target} add column x${at} ${sql}${initial}`;
      return kind === 'add column' ? [add] : [add, `alter table ${target} drop column x${at}`];
    }
    case 'rename column':
      return [
        `alter table ${target} rename column c0 to renamed`,
        `alter table ${target} rename column renamed to c0`,
      ];
    case 'change type':
      return table.columns
        .filter(({ type }) => type in widerTypes)
        .slice(0, 1)
        .map(({ name, type }) => `alter table ${target} alter column ${name} type ${widerTypes[type]}`);
    case 'add enum value':
      return [`alter type public.mood add value if not exists 'mood ${at}'`];
    case 'index':
      return [
        `create index concurrently if not exists x${at} on ${target} (mark)`,
        ...(choice.chance(50) ? [`drop index if exists public.x${at}`] : []),
      ];
    case 'rewrite':
      return [
        choice.of([
          `vacuum full ${target}`,
          `cluster ${target} using ${table.name}_pkey`,
          `reindex table ${target}`,
        ]),
      ];
    case 'plain table':
      return [`create table public.plain${at} as select * from ${target}`, `drop table public.plain${at}`];
  }
}
