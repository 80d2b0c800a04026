/**
 * Finds a writer that is not open, what a failed writer has left, and shards of leased collections that take no writes.
 * Pure.
 */
import { actions, advise } from '../../platform/errors/actions.ts';
import { otherwise, whyLateChange } from './causes.ts';
import { whyNoDecisions } from './control-problems.ts';
import type { LeasedFacts } from '../status/report.ts';
import type { Evidence } from './evidence.ts';
import { explanationOf, type Explanation, type Finding, type Health } from './problem.ts';

/** A new writer usually begins to accept writes within this time after it got the lease. */
const openingMs = 2000;
const namedMax = 8;

/**
 * Returns the shards that take no writes, by collection. `holder` is the node that has the lease of the first such
 * shard.
 */
export function closedShards(evidence: Evidence) {
  const all = evidence.nodes.flatMap(({ name, details }) =>
    (details?.leased ?? []).map((facts) => ({ ...facts, name })),
  );
  return [...Map.groupBy(all, ({ collection }) => collection)].flatMap(([collection, reports]) => {
    const newest = reports.reduce((a, b) => (b.index > a.index ? b : a));
    const leases = new Map(newest.leases.map((lease) => [lease.shard, lease]));
    const isServed = (lease: LeasedFacts['leases'][number] | undefined): boolean => {
      const there = reports.find(({ name }) => name === lease?.holder);
      if (lease === undefined || there === undefined) return false;
      return (
        there.open.includes(lease.shard) ||
        lease.isAwaited ||
        there.nowMs - Date.parse(lease.since) < openingMs
      );
    };
    const closed = Array.from({ length: newest.shards }, (_, shard) => shard).filter(
      (shard) => !isServed(leases.get(shard)),
    );
    if (closed.length === 0) return [];
    return { collection, shards: closed, total: newest.shards, holder: leases.get(closed[0]!)?.holder };
  });
}

/** The holder according to the newest report, and the holder's own report. Undefined if no writer is needed. */
function writerReport({ nodes }: Evidence) {
  const [newest] = nodes
    .flatMap(({ details }) => details?.writer ?? [])
    .toSorted((a, b) => b.index - a.index);
  return newest && { ...newest, own: nodes.find(({ name }) => name === newest.holder)?.details?.writer };
}

export function writerOf(evidence: Evidence): Pick<Health, 'writer'> {
  const found = writerReport(evidence);
  return found === undefined ? {} : { writer: { node: found.holder, open: found.own?.isOpen === true } };
}

function noWriter(evidence: Evidence, undecided: Explanation | undefined | null): Finding[] {
  const found = writerReport(evidence);
  if (found === undefined || found.own?.isOpen === true) return [];
  const { holder, own, isMoving, heldMs } = found;
  if (own != null && (isMoving === true || Math.abs(heldMs!) < openingMs)) return [];
  if (own?.awaited != null)
    return [
      {
        code: 'no_writer',
        what: 'no node is open as the writer',
        ...whyWaiting(evidence, own.awaited, `${holder} waits: ${own.problem}`),
      },
    ];
  const why =
    own?.problem == null
      ? otherwise(
          holder === null
            ? 'no node holds the writer lease'
            : `${holder} holds the lease, but has not opened`,
          'wait a moment; if it stays so, bring back a majority of the nodes with their replicators',
        )
      : otherwise(
          `${holder} may lack acknowledged commits: ${own.problem}`,
          'bring back the nodes that are down; if a change cannot be applied, remove the cause and replay it, ' +
            'or discard it (pgquorum dead-letters, pgquorum clashes)',
        );
  const explanation = explanationOf(undecided ?? { ...why, actions: [actions.writer()] });
  return [{ code: 'no_writer', what: 'no node is open as the writer', ...explanation }];
}

function whyWaiting({ nodes }: Evidence, awaited: string, problem: string): Explanation {
  const answers = nodes.some(({ name, details }) => name === awaited && details !== undefined);
  return otherwise(
    `the cluster is set to rule out late commits, so ${problem}`,
    answers
      ? advise`see that ${awaited} takes writes and that its replicator runs, and end its open transactions; to accept
          late commits instead, run ${actions.letWriterMove()}`
      : advise`either bring back node ${awaited} with its replicator, or, if it is gone for ever, run
          ${actions.declareLost(awaited)}; to accept late commits instead, run ${actions.letWriterMove()}`,
  );
}

function lateFindings(evidence: Evidence): Finding[] {
  const reports = evidence.nodes.flatMap(({ name, details }) =>
    details?.writer ? { name, ...details.writer } : [],
  );
  const recorded = reports.flatMap(({ late }) => late).toSorted((a, b) => b.transactions - a.transactions);
  const late = [...Map.groupBy(recorded, ({ node }) => node)].map(([node, [most]]): Finding => {
    const { transactions, sinceMs } = most!;
    const count = transactions === 1 ? '1 transaction' : `${transactions} transactions`;
    return {
      code: 'late_transactions',
      node,
      sinceMs,
      what: `${count} of the old writer ${node} arrived after the next writer had opened`,
      ...otherwise(
        'the next writer lacked these commits, so some of their rows may have stayed while others have lost',
        advise`see their rows with ${actions.lateTransactions()}, and repair what does not fit; then run
          ${actions.dismissLate()}`,
      ),
    };
  });
  const unknown = (writerReport(evidence)?.unknown ?? []).map(({ node, successor }): Finding => ({
    code: 'late_transactions_unknown',
    node,
    what: `late transactions of the old writer ${node} may have arrived without a record`,
    ...otherwise(
      `${successor} could not read all of the log of ${node} after the failover, so a copy may have brought them`,
      advise`check the invariants of the application, and the conflicts since the failover; then run
        ${actions.dismissLate()}`,
    ),
  }));
  const closed = reports.flatMap(({ name: node, hasLateChange }): Finding[] =>
    hasLateChange
      ? [
          {
            code: 'late_schema_change',
            node,
            what: `node ${node} has a schema change that the other nodes will never run`,
            ...whyLateChange(node),
          },
        ]
      : [],
  );
  return [...closed, ...late, ...unknown];
}

/** `ofControl`: the findings about the Raft group, which grants the leases. */
export function writerFindings(evidence: Evidence, ofControl: readonly Finding[]): Finding[] {
  const undecided = whyNoDecisions(evidence, ofControl);
  const ofShards = closedShards(evidence).map(({ collection, shards, total, holder }): Finding => {
    const named = shards.slice(0, namedMax).join(', ') + (shards.length > namedMax ? ', …' : '');
    const explanation = explanationOf(
      undecided ?? { ...whyClosed(holder), actions: [actions.writers(collection)] },
    );
    const what = `${shards.length} of the ${total} shards of ${collection} take no writes: ${named}`;
    return { code: 'shards_without_writer', collection, what, ...explanation };
  });
  return [...ofShards, ...noWriter(evidence, undecided), ...lateFindings(evidence)];
}

const whyClosed = (holder: string | undefined): Explanation =>
  holder === undefined
    ? otherwise(
        'no node holds their leases, which needs a leader and a replica with its replicator',
        'wait a moment; if it stays so, bring back a majority of the nodes with their replicators',
      )
    : otherwise(
        `${holder} holds the lease, but does not answer, or has not merged what the other replicas have`,
        `bring back half of the replicas of these shards, and read the log of the replicator of ${holder}`,
      );
