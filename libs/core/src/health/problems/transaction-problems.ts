/** Finds transactions that stay in doubt, and says what each one waits for. Pure. */
import { actions, advise } from '../../platform/errors/actions.ts';
import { sqlStateInText } from '../../postgres/sqlstate.ts';
import {
  inDoubtSummary,
  transactionsInDoubt,
  type PartInDoubt,
  type TransactionInDoubt,
} from '../status/in-doubt.ts';
import { explain, otherwise } from './causes.ts';
import type { Evidence } from './evidence.ts';
import { explanationOf, type Explanation, type Finding } from './problem.ts';

type Other = Explanation & Pick<Finding, 'code' | 'node'>;

const isLocked = ({ problem }: PartInDoubt): boolean =>
  sqlStateInText('lock_not_available').test(problem ?? '');

/**
 * Reports one problem for all transactions in doubt, because they usually have one cause. `others` are the findings
 * about nodes and about the Raft group.
 */
export function transactionFindings({ nodes, limits }: Evidence, others: readonly Other[]): Finding[] {
  const [oldest] = transactionsInDoubt(nodes);
  if (oldest === undefined || oldest.ageMs <= limits.transactionInDoubtMaxMs) return [];
  const more = inDoubtSummary(nodes)!.count - 1;
  const effect =
    oldest.state === 'redoing'
      ? 'its rows are missing, and its shards may refuse transactions'
      : 'it holds its locks, keeps WAL and stops vacuum';
  const explanation = whyInDoubt(oldest, others);
  const locked = explanation.cause === 'lock' ? oldest.parts.find(isLocked) : undefined;
  return [
    {
      code: 'transaction_in_doubt',
      what:
        `transaction ${oldest.id} is in doubt (${oldest.state}) on ${oldest.nodes.join(', ')}: ${effect}` +
        (more === 0 ? '' : `; ${more} more ${more === 1 ? 'is' : 'are'} in doubt`),
      sinceMs: oldest.sinceMs,
      ...(locked && { node: locked.on, mayWait: 'redo' }),
      ...explanation,
      actions: [...(explanation.actions ?? []), actions.transactions()],
    },
  ];
}

const cannotWrite: ReadonlySet<Other['code']> = new Set([
  'node_unreachable',
  'node_read_only',
  'node_disk_full',
  'node_commits_hang',
  'node_unfit',
]);

/** `others`: the other problems of the cluster. */
export function whyInDoubt(
  { id, state, parts, nodes }: TransactionInDoubt,
  others: readonly Other[],
): Explanation {
  const resolve = actions.resolveTransaction(id);
  const because = (waits: string, other: Explanation): Explanation => ({
    ...explanationOf(other),
    why: `${waits}: ${other.why}`,
  });
  const withCode = (code: Other['code']) => others.find((problem) => problem.code === code);
  const lacksDecision = state === 'undecided';
  const noMajority = lacksDecision ? withCode('too_few_voters') : undefined;
  if (noMajority !== undefined) return because('it waits for a decision', noMajority);
  const failed = parts.find(({ problem }) => problem !== null);
  if (failed !== undefined) {
    const known = explain(failed.problem!, failed.on);
    return {
      cause: known?.cause ?? (isLocked(failed) ? 'lock' : 'other'),
      why: `it cannot be settled on node ${failed.on}: ${failed.problem}`,
      ...advise`${known ?? 'remove that cause'}; it is tried again by itself, or at once with ${resolve}`,
    };
  }
  // An undecided transaction waits for no particular node. To be redone, a transaction needs all replicas of its
  // shards.
  const isNeeded = (node: string): boolean => state === 'redoing' || (!lacksDecision && nodes.includes(node));
  const absent = others.find(({ code, node }) => cannotWrite.has(code) && isNeeded(node!));
  if (absent !== undefined) return because(`it waits for node ${absent.node}`, absent);
  const idle = others.find(({ code, node }) => code === 'node_silent' && parts.some(({ on }) => on === node));
  if (idle !== undefined)
    return {
      ...because('replicators settle it', idle),
      ...advise`settle it now with ${resolve}, or ${idle}`,
    };
  const noLeader = lacksDecision ? (withCode('no_leader') ?? withCode('member_waiting')) : undefined;
  if (noLeader !== undefined)
    return { ...because('it waits for a leader', noLeader), ...advise`${noLeader}; or try ${resolve}` };
  return otherwise(
    'its gateway has not finished it, and no replicator has settled it yet',
    advise`settle it now with ${resolve}, which says what is in the way if it fails`,
  );
}
