/**
 * Finds rows of different nodes that break a constraint together: duplicate unique values, and missing parents. Pure.
 */
import { refersSql } from '../../tables/foreign-keys.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { clashesOf } from '../../replication/index.ts';
import type { Evidence } from './evidence.ts';
import type { Finding } from './problem.ts';

export const constraintFindings = (evidence: Evidence): Finding[] => [
  ...clashes(evidence),
  ...orphans(evidence),
];

/** Reports the oldest clash of each collection. The message has the keys of the rows, but not the duplicate value. */
function clashes({ nodes }: Evidence): Finding[] {
  const noted = nodes.flatMap(({ details }) => details?.clashes ?? []);
  return [...Map.groupBy(noted, ({ collection }) => collection)].map(([collection, reports]) => {
    const { id, keys, index, since, problem } = clashesOf(reports)[0]!;
    const others = Math.max(...reports.map(({ count }) => count)) - 1;
    const advice = advise`compare the rows with ${actions.clash(id)}, then run
      ${actions.keepRow(id, '<key>').command} to delete the other row and the rows that refer to it; with --merge
      these refer to the row that stays`;
    const choices = keys.flatMap((key) => [actions.mergeRows(id, key), actions.keepRow(id, key)]);
    return {
      code: 'unique_clash',
      collection,
      what:
        `collection ${collection}: the rows ${keys.join(' and ')} have the same value in the unique index ${index}` +
        (others > 0 ? `, and at least ${others} more ${others === 1 ? 'pair does' : 'pairs do'}` : ''),
      sinceMs: Date.parse(since),
      cause: 'other',
      why:
        'two nodes have accepted the value at the same time, so each node has only one of the rows' +
        (problem === null ? '' : `; the rule of the collection has failed: ${problem}`),
      next: advice.next,
      actions: [...advice.actions, ...choices],
    };
  });
}

function orphans({ nodes }: Evidence): Finding[] {
  const found = nodes.flatMap(({ name: node, details }) =>
    (details?.orphans ?? []).map((constraint) => ({ ...constraint, node })),
  );
  return [...Map.groupBy(found, ({ collection, name }) => `${collection} ${name}`).values()].map(
    (reports) => {
      const most = reports.toSorted((a, b) => b.rows - a.rows)[0]!;
      const { collection, name, parent, rows, node } = most;
      const isSet = most.columns.map((column) => `c.${quoteName(column.name)} is not null`).join(' and ');
      const refers = refersSql(most, 'c', 'p').replaceAll('operator(pg_catalog.=)', '=');
      const counted = `${rows} row${rows === 1 ? '' : 's'}`;
      const select =
        `select * from ${most.table} c where ${isSet} and not exists ` +
        `(select from ${most.parentTable} p where ${refers})`;
      return {
        code: 'rows_orphaned',
        collection: collection!,
        object: name,
        what: `collection ${collection}: the parent in ${parent} of ${counted} is gone (${name})`,
        sinceMs: Math.min(...reports.map(({ sinceMs }) => sinceMs)),
        cause: 'other',
        why: 'a parent was deleted on one node while another node gave it a child, so a dump does not restore',
        next: `delete or change these rows, or insert their parents again; on node ${node}, find them with: ${select}`,
      };
    },
  );
}
