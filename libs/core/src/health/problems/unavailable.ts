/**
 * Finds what callers cannot do now. The problems name causes, and this file names their effects. It counts replicas by
 * the same rules that a gateway uses to refuse a request (quorum/writes/quorum-replicator.ts, model/shards/cover.ts).
 * Pure.
 */
import { counts, isMet, shortfallOf, shortfallOfAll, type ZoneOf } from '../../model/consistency.ts';
import type { Consistency } from '../../platform/config/choices.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import type { PlacedFacts } from '../status/report.ts';
import { failingEdges, reportedTopology } from '../status/status.ts';
import { otherwise } from './causes.ts';
import { whyNoDecisions } from './control-problems.ts';
import type { Evidence, ExaminedNode } from './evidence.ts';
import type { Finding, Unavailable } from './problem.ts';
import { downSchemaNode } from './schema-node-problems.ts';
import { closedShards } from './writer-problems.ts';
import { isLearner, withoutLearners } from '../../topology/index.ts';

const namedMax = 8;

const fewOf = (all: readonly (string | number)[], most = namedMax): string =>
  all.slice(0, most).join(', ') + (all.length > most ? ` and ${all.length - most} more` : '');

/** Why a shard is unavailable, the worst reason first. A shard is reported only with the first reason that applies. */
const reasons = {
  no_replica: 'no replica is up',
  table_changed: 'the table was changed directly on a node',
  no_writable_replica: 'no replica accepts writes',
  no_writer: 'no node is the writer',
  too_few_replicas: 'too few replicas accept writes',
  below_demand: 'too few replicas accept writes for the copies and zones of the collection',
} as const;
type Reason = keyof typeof reasons;

/** The shards of one collection that fail for one reason. */
interface Outage {
  readonly reason: Reason;
  readonly collection: string;
  readonly shards: readonly number[];
  readonly total: number;
  readonly consistency: Consistency | undefined;
}

/** `findings`: all problems of the cluster. */
export function findUnavailable(evidence: Evidence, findings: readonly Finding[]): Unavailable[] {
  if (evidence.nodes.every(({ facts }) => facts === null))
    return [everywhere(['reads', 'searches', 'writes', 'decisions'], 'all requests fail: no node answers')];
  const outages = outagesOf(evidence);
  const alike = Object.keys(reasons).flatMap((reason) => [
    ...Map.groupBy(
      outages.filter((outage) => outage.reason === reason),
      ({ shards, total, consistency }) => [consistency, total, shards].join(),
    ).values(),
  ]);
  const noDecisions =
    'leases, locking reads, and changes of collections, nodes and shards fail: the voters cannot decide';
  // Decisions still work if the leader is missing only because no replicators run: the process that asks for a change
  // then votes in their place.
  const noLeader = findings.some(({ code, cause }) => code === 'no_leader' && cause !== 'no_replicator');
  const schemaNode = downSchemaNode(evidence.nodes);
  return [
    ...alike.map(describe),
    ...(noLeader || whyNoDecisions(evidence, findings) ? [everywhere(['decisions'], noDecisions)] : []),
    ...(schemaNode === undefined
      ? []
      : [everywhere(['schema_changes'], `schema changes fail: the schema node ${schemaNode} is down`)]),
    ...staleReads(evidence),
  ];
}

const everywhere = (fails: Unavailable['fails'], what: string): Unavailable => ({
  fails,
  collections: [],
  what,
});

function describe(alike: readonly Outage[]): Unavailable {
  const { reason, shards, total, consistency } = alike[0]!;
  const collections = alike.map(({ collection }) => collection);
  const names = fewOf(collections, 3);
  const isWhole = shards.length === total;
  const part = isWhole ? 'all shards' : `${shards.length} of ${total} shards`;
  const requests =
    reason === 'no_replica'
      ? `searches of ${names} fail, and so do reads and writes`
      : `writes${consistency === undefined ? '' : ` at ${consistency}`} to ${names} fail`;
  return {
    fails: reason === 'no_replica' ? ['reads', 'searches', 'writes'] : ['writes'],
    collections,
    shards,
    ...(consistency && { consistency }),
    what: `${requests} in ${part}${isWhole ? '' : ` (${fewOf(shards)})`}: ${reasons[reason]}`,
  };
}

type Copy = PlacedFacts & { readonly node: ExaminedNode };

function outagesOf(evidence: Evidence): Outage[] {
  const { nodes, limits } = evidence;
  const closed = new Map(
    closedShards(evidence).map(({ collection, shards }) => [collection, new Set(shards)]),
  );
  const topology = reportedTopology(nodes);
  const changed = new Set(
    withoutLearners(topology, nodes)
      .flatMap(({ details }) => details?.changedTables ?? [])
      .map((table) => table.collection),
  );
  const learners = nodes.flatMap(({ name }) => (isLearner(topology, name) ? name : []));
  const everyNode = [countedNames(nodes)];
  const zoneOf = zonesOf(nodes);
  const copies = nodes.flatMap((node) =>
    (node.placed ?? []).map((placement): Copy => ({ ...placement, node })),
  );
  return [...Map.groupBy(copies, ({ collection }) => collection)].flatMap(([collection, all]) => {
    const newest = all.reduce((a, b) => (b.revision > a.revision ? b : a));
    const level = newest.consistency ?? limits.consistencyLevel;
    // A node that cannot apply the last change to a collection's definition gets no requests for that collection.
    const lacks = ({ name, details }: ExaminedNode): boolean =>
      details?.behind.some((lagging) => lagging.collection === collection) === true &&
      !all.some(({ node, revision }) => node.name === name && revision === newest.revision);
    const up = nodes.filter((node) => node.facts !== null && !lacks(node));
    const serving = namesOf(up.filter(({ facts }) => !facts!.joining && !facts!.leaving));
    const writable = namesOf(up.filter(({ facts }) => facts!.unwritable === null));
    const entries = entriesOf(all);
    const reasonOf = (shard: number): Reason | undefined => {
      const sets = entries.get(shard) ?? everyNode;
      const replicas = sets[0]!.filter((name) => serving.has(name));
      const hasLearner = !entries.has(shard) && learners.some((name) => serving.has(name));
      if (replicas.length === 0 && !hasLearner) return 'no_replica';
      if (newest.isReadOnly) return undefined;
      if (changed.has(collection)) return 'table_changed';
      if (!replicas.some((name) => writable.has(name))) return 'no_writable_replica';
      if (closed.get(collection)?.has(shard) === true) return 'no_writer';
      if (!isMet(level, sets, writable)) return 'too_few_replicas';
      return shortfallOf(newest.demand ?? {}, sets, writable, zoneOf) === null ? undefined : 'below_demand';
    };
    const total = newest.shards;
    return [...Map.groupBy(Array(total).keys(), reasonOf)].flatMap(([reason, shards]) => {
      const consistency = reason === 'too_few_replicas' ? level : undefined;
      return reason === undefined ? [] : { reason, collection, shards, total, consistency };
    });
  });
}

/** Finds the collections whose writes fail even while all nodes are up, for example after a node was removed. */
export function demandFindings({ nodes }: Evidence): Finding[] {
  const counted = [countedNames(nodes)];
  const copies = nodes.flatMap(
    (node) => node.details?.demanding?.map((placed) => ({ ...placed, node })) ?? [],
  );
  return [...Map.groupBy(copies, ({ collection }) => collection)].flatMap(([collection, all]): Finding[] => {
    const { demand = {} } = all.reduce((a, b) => (b.revision > a.revision ? b : a));
    const sets = [...entriesOf(all).values()].flat();
    const shortfall = shortfallOfAll(demand, sets.length > 0 ? sets : counted, zonesOf(nodes));
    if (shortfall === null) return [];
    const explanation = otherwise(
      `all replicas of one of its shards give only ${shortfall} that its definition asks for`,
      advise`run ${actions.collection(collection)} to see the definition; lower its copies and its zones in one
        change, or add full nodes or replicas`,
    );
    return [
      { code: 'demand_impossible', collection, what: `writes to ${collection} are refused`, ...explanation },
    ];
  });
}

function countedNames(nodes: readonly ExaminedNode[]): string[] {
  const topology = reportedTopology(nodes);
  return nodes.flatMap(({ name, facts }) =>
    counts({ isLearner: isLearner(topology, name), isJoining: facts?.joining === true }) ? name : [],
  );
}

function zonesOf(nodes: readonly ExaminedNode[]): ZoneOf {
  const zones = new Map(nodes.map(({ name, zone }) => [name, zone]));
  return (name) => zones.get(name);
}

const namesOf = (nodes: readonly ExaminedNode[]): Set<string> => new Set(nodes.map(({ name }) => name));

/** For each shard: its replicas and, during a move, its next replicas, from the newest entry that any node has. */
const entriesOf = (copies: readonly Copy[]): Map<number, (readonly string[])[]> =>
  new Map(
    copies
      .flatMap(({ map }) => map)
      .toSorted((a, b) => a.epoch - b.epoch)
      .map(({ shard, replicas, next }) => [shard, next === null ? [replicas] : [replicas, next]]),
  );

/** Finds the nodes that changes do not reach. Reads there succeed, but may return old rows. */
function staleReads({ nodes, edges }: Evidence): Unavailable[] {
  const stuck = failingEdges(nodes, edges).filter(({ state }) => state !== 'joining' && state !== 'syncing');
  const paused = nodes.filter(
    ({ name, facts }) => facts?.pauses.length && !stuck.some(({ to }) => to === name),
  );
  const stale = (names: readonly string[], collections: readonly string[]): Unavailable[] => {
    const where = `${collections.length === 0 ? '' : `of ${fewOf(collections, 3)} `}on ${fewOf(names)}`;
    const what = `searches, SQL and reads at one ${where} may miss the writes of other nodes`;
    return names.length === 0 ? [] : [{ fails: ['current_reads'], collections, what }];
  };
  const collections = paused.flatMap(({ facts }) => facts!.pauses.map(({ collection }) => collection));
  return [
    ...stale([...new Set(stuck.map(({ to }) => to))], []),
    ...stale([...namesOf(paused)], [...new Set(collections)]),
  ];
}
