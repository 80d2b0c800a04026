/**
 * Counts the writes that have lost a conflict lately. The number of open conflict records would not show them: in a row
 * that is written often, the next write closes the record. Pure.
 */
import { actions, shellWord } from '../../platform/errors/actions.ts';
import { lostWritesWindowMs } from '../status/report.ts';
import type { Evidence } from './evidence.ts';
import type { Finding, LostWrites } from './problem.ts';
import { columnsAdvice, counterAdvice } from '../../tables/conflict-rules.ts';

/**
 * Every replica of a shard finds the same conflicts, though not always all of them. So for each shard and each origin
 * of losing writes, this takes the highest count of any node. That way no write is counted twice.
 */
export function lostWritesOf({ nodes, limits }: Evidence): LostWrites[] {
  const all = nodes.flatMap(({ details }) => details?.lostWrites ?? []);
  const byCollection = Map.groupBy(all, ({ collection }) => collection);
  const found = [...byCollection].map(([collection, reports]): LostWrites => {
    const parts = reports.flatMap(({ counts, spanMs }) =>
      counts.map(([shard, origin, count]) => ({ key: `${shard} ${origin}`, count, rate: count / spanMs })),
    );
    const sum = (figure: 'count' | 'rate'): number =>
      [...Map.groupBy(parts, ({ key }) => key).values()].reduce(
        (total, same) => total + Math.max(...same.map((part) => part[figure])),
        0,
      );
    const count = sum('count');
    const tolerated = count <= limits.lostWritesMax || reports.some(({ isAccepted }) => isAccepted);
    return { collection, count, perMinute: Math.round(600_000 * sum('rate')) / 10, tolerated };
  });
  return found.toSorted((a, b) => b.count - a.count || (a.collection < b.collection ? -1 : 1));
}

function mergeAdvice({ nodes }: Evidence, collection: string): string {
  const { merging } = nodes
    .flatMap(({ details }) => details?.lostWrites ?? [])
    .find((lost) => lost.collection === collection)!;
  if (!merging) return '';
  const { rules, possible } = merging;
  const advice = [counterAdvice(collection, rules, possible), columnsAdvice(collection, rules)];
  return advice.map((sentence) => (sentence === null ? '' : `${sentence}; `)).join('');
}

export const lostWriteFindings = (evidence: Evidence): Finding[] =>
  lostWritesOf(evidence)
    .filter(({ tolerated }) => !tolerated)
    .map(({ collection, count, perMinute }) => ({
      code: 'writes_lost',
      collection,
      what:
        `${collection} has lost ${count} write${count === 1 ? '' : 's'} in conflicts in the last ` +
        `${lostWritesWindowMs / 60_000} minutes, ${perMinute} per minute`,
      cause: 'other',
      why: 'several nodes write the same rows at the same time; one write wins, so updates do not add up',
      next:
        mergeAdvice(evidence, collection) +
        'write each row on one node, or use a leased collection, transactions with locking reads at quorum, ' +
        'If-Match, CRDT counters or a resolver (docs/concepts/conflicts.md); if the last write may win, run ' +
        `pgquorum collections change ${shellWord(collection)} --lost-writes accept`,
      actions: [actions.conflicts(collection)],
    }));
