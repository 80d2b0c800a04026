/** The problems of single nodes, and of the collections on them. Pure. */
import { changeAdvice } from '../../tables/changed-table.ts';
import { drifts } from '../../model/clock-drift.ts';
import { indexAdvice } from '../../tables/index-state.ts';
import { childAdvice, unversionedAdvice } from '../../tables/unversioned-writes.ts';
import { actions, advise, shellWord } from '../../platform/errors/actions.ts';
import { sqlState } from '../../postgres/sqlstate.ts';
import { isLearner, livenessNamed, withoutLearners } from '../../topology/index.ts';
import { reportedTopology, isSilent, noWritableNode } from '../status/status.ts';
import type { NodeFacts } from '../status/report.ts';
import {
  commitsHang,
  diskFull,
  explain,
  explainState,
  ifLost,
  noReplicator,
  otherwise,
  preparedForPgUpgrade,
  readOnly,
} from './causes.ts';
import type { Evidence, ExaminedNode, HealthLimits } from './evidence.ts';
import { hasLostSlotOfAbsent } from './incidents.ts';
import type { Explanation, Finding } from './problem.ts';

type Reached = ExaminedNode & { readonly facts: NodeFacts };
type OfNode = Omit<Finding, 'node'>;

const isReached = (node: ExaminedNode): node is Reached => node.facts !== null;

const ofEach = <N extends ExaminedNode>(nodes: readonly N[], find: (node: N) => OfNode[]): Finding[] =>
  nodes.flatMap((node) => find(node).map(({ code, ...found }) => ({ code, node: node.name, ...found })));

export function nodeFindings({ nodes, limits, waiting = [] }: Evidence): Finding[] {
  const ofNodes = ofEach(nodes, (node) =>
    isReached(node)
      ? [...unwritable(node), ...unfit(node), ...silent(node, limits), ...clockDrift(node, limits)]
      : node.unfit === undefined
        ? [unreachable(node, nodes)]
        : unfit(node),
  );
  const notJoined = waiting.map(({ name, problem }): Finding => {
    const explanation =
      explain(problem, name) ??
      otherwise(
        problem,
        advise`remove the cause, and the node joins by itself; ${actions.doctor()} checks its database`,
      );
    const what = `node ${name} is listed but cannot join: ${problem}`;
    return { code: 'node_cannot_join', node: name, what, ...explanation };
  });
  return [...noWrites(nodes, ofNodes), ...ofNodes, ...notJoined];
}

function noWrites(nodes: readonly ExaminedNode[], findings: readonly Finding[]): Finding[] {
  if (withoutLearners(reportedTopology(nodes), nodes).some(({ facts }) => facts?.unwritable === null))
    return [];
  const reasons = findings.filter(({ code }) =>
    ['node_unreachable', 'node_unfit', ...Object.values(unwritableCodes)].includes(code),
  );
  const times = reasons.flatMap(({ sinceMs }) => sinceMs ?? []);
  return [
    {
      code: 'no_writable_node',
      what: noWritableNode,
      sinceMs: times.length > 0 && times.length === reasons.length ? Math.max(...times) : undefined,
      cause: reasons[0]?.cause ?? 'other',
      why: reasons.map(({ why }) => why).join('; '),
      next: 'repair any one of the nodes, as its own problem says',
    },
  ];
}

function unreachable(node: ExaminedNode, all: readonly ExaminedNode[]): OfNode {
  const { name, problem } = node;
  const explanation: Explanation =
    explain(problem ?? '', name) ??
    (problem?.includes('its database') === true || problem?.includes('the database at') === true
      ? otherwise(problem, advise`correct the address, or restore the database; ${ifLost(name)}`)
      : {
          cause: 'connection',
          why: `the server of node ${name} does not answer, or the connection to it breaks`,
          ...advise`check the server and the network; ${ifLost(name)}`,
        });
  const without = all.filter((peer) => hasLostSlotOfAbsent(peer, node)).map((peer) => peer.name);
  const what =
    `node ${name} cannot be reached${problem === null ? '' : `: ${problem}`}` +
    (without.length === 0 ? '' : `; its slot on ${without.join(', ')} is lost, so it will be resynced`) +
    (isLearner(reportedTopology(all), name) ? '; it is a learner, so no write waits for it' : '');
  return { code: 'node_unreachable', what, sinceMs: lostSinceMs(node, all), ...explanation };
}

/**
 * Since when a node is unreachable. If it has never answered this process, the times of the other nodes count too: they
 * may have lost it before this process started. Otherwise their times are ignored, because they may belong to an
 * earlier failure.
 */
function lostSinceMs({ name, number, lostAtMs, hasAnswered }: ExaminedNode, all: readonly ExaminedNode[]) {
  if (hasAnswered === true) return lostAtMs;
  const liveness = livenessNamed(reportedTopology(all), name);
  const watched = all.flatMap(({ details }) => details?.watched ?? []);
  const edgesDownMs = watched.flatMap(({ origin, target, state, sinceMs }) =>
    state === 'down' && (origin === number || target === number) ? sinceMs : [],
  );
  const times = [
    ...(lostAtMs === undefined ? [] : [lostAtMs]),
    ...(liveness?.state === 'suspect' || liveness?.state === 'down' ? [Date.parse(liveness.since)] : []),
    ...(edgesDownMs.length === 0 ? [] : [Math.max(...edgesDownMs)]),
  ];
  return times.length === 0 ? undefined : Math.min(...times);
}

const unwritableCodes = {
  read_only: 'node_read_only',
  disk_full: 'node_disk_full',
  commits_hang: 'node_commits_hang',
} as const;

function unwritable(node: Reached): OfNode[] {
  const { name, facts, diskFullSinceMs: sinceMs } = node;
  if (facts.unwritable !== null) {
    const code = unwritableCodes[facts.unwritable];
    return [{ code, what: `node ${name} accepts no writes`, ...whyUnwritable(node)! }];
  }
  return sinceMs === undefined
    ? []
    : [{ code: 'node_disk_full', what: `writes to node ${name} fail`, sinceMs, ...diskFull(name) }];
}

function unfit({ name, unfit: problem }: ExaminedNode): OfNode[] {
  if (problem === undefined) return [];
  const explanation =
    explain(problem, name) ??
    otherwise(problem, advise`run ${actions.doctor()}, which prints how to correct it`);
  return [{ code: 'node_unfit', what: `node ${name}: ${problem}`, ...explanation }];
}

/** Explains why a node cannot write anything, if that is known. */
export function whyUnwritable({ name, facts, details, diskFullSinceMs }: ExaminedNode) {
  if (facts?.unwritable === 'commits_hang') return commitsHang(name, details?.awaitsStandby);
  if (facts?.unwritable === 'disk_full') return diskFull(name);
  if (details?.preparation != null && !details.isStandby)
    return preparedForPgUpgrade(name, details.preparation === 'done');
  if (facts?.unwritable === 'read_only') return readOnly(name, details?.isStandby);
  return diskFullSinceMs === undefined ? undefined : diskFull(name);
}

function silent(node: Reached, limits: HealthLimits): OfNode[] {
  if (!isSilent(node.facts, limits)) return [];
  const { name, facts } = node;
  const text = `node ${name} has had no heartbeat for ${limits.failureTimeoutMs} ms`;
  const what = facts.joining ? `${text}: it is joining, but no replicator serves it` : text;
  const found = { code: 'node_silent', what } as const;
  if (facts.heartbeatMs! < facts.nowMs) {
    const explanation = whyUnwritable(node) ?? noReplicator(name);
    const orRemove = advise`; if its join was cancelled, remove it with ${actions.removeNode(name)}`;
    const advice = advise`${explanation}${facts.joining ? orRemove : ''}`;
    return [{ ...found, sinceMs: facts.heartbeatMs!, mayWait: 'heartbeat', ...explanation, ...advice }];
  }
  const why = `the last heartbeat lies in the future, so the clock of node ${name} was set back`;
  return [{ ...found, cause: 'clock', why, next: `check that clock, and ${noReplicator(name).next}` }];
}

/**
 * Clock drift is only a warning, and nothing is refused. A write always wins against the versions that it has seen,
 * whatever the clocks say.
 */
function clockDrift({ name, clockOffsetMs }: Reached, { clockDriftMaxMs }: HealthLimits): OfNode[] {
  if (clockOffsetMs === null || !drifts(clockOffsetMs, clockDriftMaxMs)) return [];
  const [side, outcome] = clockOffsetMs > 0 ? ['ahead of', 'win'] : ['behind', 'lose'];
  return [
    {
      code: 'clock_drift',
      what:
        `clock_drift: the clock of node ${name} is ${Math.abs(clockOffsetMs)} ms ${side} the median of the ` +
        `nodes, more than ${clockDriftMaxMs} ms`,
      cause: 'clock',
      why: `the clock of node ${name} is not synchronized, so its writes ${outcome} conflicts too often`,
      next: 'synchronize the clock of its server (NTP)',
    },
  ];
}

export const dataFindings = ({ nodes, limits }: Evidence): Finding[] => [
  ...ofEach(nodes.filter(isReached), (node) => [
    ...collectionsBehind(node),
    ...overBudget(node, limits),
    ...deadLetters(node),
    ...tables(node),
    ...sequences(node),
  ]),
  ...differences(nodes),
];

/**
 * Reports differences that verifications have found. Skips collections with dead letters, clashes or rows without
 * versions: these cause differences too, and have their own advice.
 */
function differences(nodes: readonly ExaminedNode[]): Finding[] {
  const explained = nodes.flatMap(({ facts, details }) => [
    ...(facts?.unversioned ?? []),
    ...(details?.withDeadLetters ?? []),
    ...(details?.clashes ?? []).map(({ collection }) => collection),
  ]);
  const found = nodes
    .flatMap(({ details }) => details?.differences ?? [])
    .filter(({ collection }) => !explained.includes(collection));
  return [...Map.groupBy(found, ({ collection }) => collection)].map(([collection, reports]) => {
    const choose = advise`${actions.compare(collection)} lists the keys; choose the node whose rows are right, then run
      ${actions.prefer(collection, '<node>').command}`;
    const choices = nodes.filter(isReached).map(({ name }) => actions.prefer(collection, name));
    const keys = Math.max(...reports.map((report) => report.keys));
    return {
      code: 'nodes_differ',
      collection,
      what: `collection ${collection}: a verification has found that the nodes differ in ${keys} of its keys`,
      sinceMs: Math.min(...reports.map(({ sinceMs }) => sinceMs)),
      ...(reports.some(({ inRows }) => inRows)
        ? otherwise(
            'rows were written without the triggers, so their versions cannot decide which row is right',
            { ...choose, actions: [...choose.actions, ...choices] },
          )
        : otherwise(
            'a node has lost or refused changes, and the verification has not repaired that',
            advise`${actions.merge(collection)} repairs them; its result says why if a node refuses a row`,
          )),
    };
  });
}

const collectionsBehind = ({ name, details }: Reached): OfNode[] =>
  (details?.behind ?? []).map(({ collection, problem, sinceMs }) => {
    const isLocked = problem.includes(sqlState('lock_not_available'));
    const explanation: Explanation = isLocked
      ? {
          cause: 'lock',
          why: `other sessions keep the table locked on node ${name}`,
          next: 'wait: it is tried again',
        }
      : (explain(problem, name) ??
        otherwise(problem, `remove the cause on node ${name}, and the change is made by itself`));
    return {
      code: 'collection_behind',
      collection,
      what: `collection ${collection} cannot be brought up to date on node ${name}: ${problem}`,
      sinceMs,
      mayWait: isLocked ? 'topology' : undefined,
      ...explanation,
    };
  });

/** Includes the slots of peers that are down, because these are the ones for which WAL piles up. */
const overBudget = ({ name, facts }: Reached, { walBudgetBytes: budget }: HealthLimits): OfNode[] =>
  facts.slots
    .filter(({ kept }) => budget > 0 && kept !== null && kept > budget)
    .map(({ name: slot, kept, active }) => ({
      code: 'wal_over_budget',
      object: slot,
      what: `node ${name} keeps ${kept} bytes of WAL for slot ${slot}, more than the budget of ${budget}`,
      ...(active
        ? otherwise(
            'the reader of the slot is slower than the writers, or a long transaction holds the slot back',
            advise`look at ${actions.lag()}, and for long transactions on node ${name}`,
          )
        : otherwise(
            'nobody reads the slot',
            `bring its reader back, or free the disk with select pg_drop_replication_slot('${slot}'); a node ` +
              'whose slot was dropped is resynced when it returns',
          )),
    }));

/** The message of a dead letter may contain values of its row, so only the SQLSTATE is shown. */
function deadLetters({ name, facts, details }: Reached): OfNode[] {
  // Dead letters from a clash of unique values are reported as that clash, and are replayed when it is resolved.
  if (facts.deadLetters === 0 || details?.oldestDeadLetter === null) return [];
  const { id, sqlstate = null, sinceMs } = details?.oldestDeadLetter ?? {};
  const first = id === undefined ? '' : advise`, beginning with ${actions.replay(`${name}.${id}`)}`;
  const why =
    `node ${name} has refused these changes${sqlstate === null ? '' : `, the oldest with SQLSTATE ${sqlstate}`}` +
    ', so it differs from the other nodes in their rows';
  return [
    {
      code: 'dead_letters',
      what:
        `node ${name} has ${facts.deadLetters} dead letter${facts.deadLetters === 1 ? '' : 's'}: ` +
        'changes that it cannot apply',
      sinceMs,
      cause: explainState(sqlstate, name)?.cause ?? 'other',
      why,
      ...advise`read the reasons with ${actions.deadLetters()}, remove them, then replay the letters${first}`,
    },
  ];
}

const unnamedLargeObjects = (node: string): OfNode => ({
  code: 'large_objects',
  what: `node ${node} has large objects of the role that owns the replicated tables`,
  ...otherwise(
    'large objects are not replicated, so they are missing after a failover',
    'copy each into a column of type bytea with lo_get, and remove it with lo_unlink; if it may stay on this node, ' +
      'give it to another role with alter large object',
  ),
});

const tables = ({ name, facts, details }: Reached): OfNode[] => [
  ...(details?.changedTables ?? []).map((changed): OfNode => ({
    code: 'table_changed',
    collection: changed.collection,
    cause: 'other',
    why: `a statement has changed the table directly on node ${name}, so writes to the collection are refused`,
    ...changeAdvice(name, changed),
  })),
  ...facts.brokenIndexes.map((broken): OfNode => ({
    code: 'index_broken',
    collection: broken.collection,
    object: broken.index,
    mayWait: broken.state === 'rebuilding' ? 'index' : undefined,
    cause: 'other',
    why: 'parts of the graph of the index are not connected, after a vacuum or because many vectors are equal',
    ...indexAdvice(name, broken),
    actions: [actions.collection(broken.collection)],
  })),
  ...facts.unversioned.map((collection): OfNode => ({
    code: 'rows_unversioned',
    collection,
    sinceMs: details?.unversionedMs[collection],
    cause: 'other',
    why: 'only the triggers give rows their versions, and bulk loaders often disable triggers',
    ...unversionedAdvice(name, collection),
  })),
  ...(details?.children ?? []).map((child): OfNode => ({
    code: 'table_inherited',
    collection: child.collection,
    object: child.table,
    cause: 'other',
    why: 'queries on the collection return the rows of child tables, but these tables lack its triggers',
    ...childAdvice(name, child),
  })),
  ...(details?.largeObjects ?? []).map(({ collection, table, column }): OfNode => ({
    code: 'large_objects',
    collection,
    object: column,
    what: `collection ${collection}: node ${name} has large objects, and column ${column} of ${table} may name them`,
    ...otherwise(
      'large objects are not replicated, so on another node the same number names nothing, or another object',
      `add a column of type bytea, fill it with lo_get(${column}) on the node that has written each row, and drop ` +
        `column ${column}`,
    ),
  })),
  ...(details?.ownsLargeObjects === true && details.largeObjects?.length === 0
    ? [unnamedLargeObjects(name)]
    : []),
  ...(details?.unfitRules ?? []).map(({ collection, reason }): OfNode => ({
    code: 'merge_unfit',
    collection,
    what: `collection ${collection}: on node ${name}, ${reason}`,
    ...otherwise(
      'the table was altered after its counters and groups were declared; updates may be lost or become dead letters',
      `undo the change of the table, or run pgquorum collections change ${shellWord(collection)} with the right ` +
        '--counters and --together',
    ),
  })),
];

const sequences = ({ name, details }: Reached): OfNode[] =>
  (details?.sequences ?? []).map(({ sequence, problem, sinceMs }) => ({
    object: sequence,
    sinceMs,
    ...(problem === null
      ? {
          code: 'sequence_near_end',
          what: `sequence ${sequence} on node ${name} has used more than 80 % of its numbers`,
          ...otherwise(
            'each node skips the numbers of the others, and inserts fail when none are left',
            `change its columns to bigint, and run alter sequence ${sequence} as bigint`,
          ),
        }
      : {
          code: 'sequence_unchecked',
          what: `sequence ${sequence} on node ${name} cannot be kept apart from those of the other nodes`,
          cause: 'permission',
          why: problem,
          next: `give the sequence and its table to a role of which the role of pgquorum is a member on node ${name}`,
        }),
  }));
