/** Finds rows that only one node has, and materialized views that a new writer has not refreshed. Pure. */
import { actions, advise, type Advice } from '../../platform/errors/actions.ts';
import { recordsMigrations } from '../../ddl/index.ts';
import type { LocalTableFacts } from '../../ddl/existing/local-tables.ts';
import type { Evidence } from './evidence.ts';
import type { Finding } from './problem.ts';
import { writerOf } from './writer-problems.ts';

type OnNode = LocalTableFacts & { readonly node: string };

/** A schema may have thousands of such tables. The others are named when these are repaired. */
const namedMax = 20;

export function localTableFindings(evidence: Evidence): Finding[] {
  const local = evidence.nodes.flatMap(({ name: node, details }) =>
    (details?.local ?? [])
      // If schema changes are not replicated, each node must have its own records of migrations.
      .filter(
        ({ schema, name }) => !recordsMigrations(name) || details!.schemas?.setting?.schemas.includes(schema),
      )
      .map((table) => ({ ...table, node })),
  );
  // A node that is behind does not know of a declaration yet.
  const declared = new Set(local.flatMap(({ table, isDeclared }) => (isDeclared ? table : [])));
  const undeclared = local
    .filter(({ table }) => !declared.has(table))
    .toSorted((a, b) => Number(a.table > b.table) - Number(a.table < b.table));
  const writer = writerOf(evidence).writer?.node;
  return [
    ...localRows(undeclared.filter(({ filledSinceMs }) => filledSinceMs !== null)),
    ...outdatedViews(
      undeclared.filter(({ node, outdatedSinceMs }) => node === writer && outdatedSinceMs !== null),
    ),
  ];
}

function localRows(filled: readonly OnNode[]): Finding[] {
  const tables = [...Map.groupBy(filled, ({ table }) => table).values()];
  return tables.slice(0, namedMax).map((found, at) => {
    const { schema, table, reason } = found[0]!;
    const nodes = found.map(({ node }) => node);
    const more = at === namedMax - 1 ? tables.length - namedMax : 0;
    return {
      code: 'local_rows',
      object: table,
      what:
        `table ${table} is not replicated, and has rows on ${nodes.join(', ')}: they are missing after a failover, ` +
        `and in the backups of pgquorum${more > 0 ? `; the same holds for ${more} more` : ''}`,
      sinceMs: Math.min(...found.map(({ filledSinceMs }) => filledSinceMs!)),
      cause: 'other',
      why:
        reason === 'no_key'
          ? 'it has no primary key'
          : reason === 'unlogged'
            ? 'it is unlogged'
            : 'it is not attached',
      ...advise`${repair(schema, table, nodes)}; if each node should have its own rows, run
        ${actions.keepLocal(table)}`,
    };
  });
}

function repair(schema: string, table: string, nodes: readonly string[]): Advice {
  if (nodes.length === 1) return advise`run ${actions.replicateTable(schema, table)}`;
  const ofOne = nodes.map((node) => actions.replicateRowsOf(schema, table, node));
  const advice = advise`to keep the rows of all nodes, run ${actions.replicateAllRows(schema, table)}, but rows that
    several nodes have may then exist twice; to keep only those of one node, run for example ${ofOne[0]!}`;
  return { ...advice, actions: [...advice.actions, ...ofOne] };
}

function outdatedViews(views: readonly OnNode[]): Finding[] {
  if (views.length === 0) return [];
  const { node, table: first, outdatedSinceMs } = views[0]!;
  const named = views.slice(0, namedMax).map(({ table }) => table);
  const more = views.length > namedMax ? `, and ${views.length - namedMax} more` : '';
  return [
    {
      code: 'views_outdated',
      node,
      what: `on the writer ${node}, these materialized views are outdated or empty: ${named.join(', ')}${more}`,
      sinceMs: outdatedSinceMs!,
      cause: 'other',
      why: `a refresh stays on its node, and none has run on ${node} since it became the writer`,
      ...advise`through the SQL port, run: ${named.map((view) => `refresh materialized view ${view};`).join(' ')} if
        the application refreshes a view often enough by itself, run for example
        ${actions.keepLocal(first).command}`,
    },
  ];
}
