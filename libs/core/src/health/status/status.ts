/** Computes the states of nodes and edges, and whether replication works, from what the databases report. Pure. */
import {
  edgeBetween,
  isLearner,
  newestOf,
  noTopology,
  withoutLearners,
  type Liveness,
  type NodeTopology,
} from '../../topology/index.ts';
import { drifts, offsetsAgainstMedian, type ClockView } from '../../model/clock-drift.ts';
import { unconfirmed } from '../../membership/index.ts';
import type { NodeFacts } from './report.ts';

export interface NodeReport {
  readonly name: string;
  readonly number: number;
  readonly zone: string;
  /** Null if the node cannot be reached. */
  readonly facts: NodeFacts | null;
  /** Why the node cannot be reached, if that is known. */
  readonly problem: string | null;
  /** Offset of its clock from the median of the nodes. Positive if the clock is ahead, null if unknown. */
  readonly clockOffsetMs: number | null;
  /** Whether the node is up, as the leader has decided in the newest topology. Undefined means up. */
  readonly liveness?: Liveness['state'] | undefined;
}

/** The newest topology that these nodes have reported. */
export const reportedTopology = (reports: readonly Pick<NodeReport, 'facts'>[]): NodeTopology =>
  newestOf([noTopology, ...reports.flatMap(({ facts }) => facts?.topology ?? [])]);

export interface StatusLimits {
  readonly failureTimeoutMs: number;
  readonly lagReadyMaxMs: number;
  readonly clockDriftMaxMs: number;
  /** 0 = no budget. */
  readonly walBudgetBytes: number;
}

/**
 * - `degraded`: alive, but its clock is too far off.
 * - `joining`: the node is still copying its data, and serves no requests yet.
 * - `leaving`: the node hands over its data, and serves no requests any more.
 * - `returning`: the node was suspect or down, and has not caught up yet.
 */
export type NodeStatus = 'alive' | 'degraded' | 'suspect' | 'down' | 'returning' | 'joining' | 'leaving';
/**
 * - `joining`: the change log is being prepared.
 * - `syncing`: nothing has been applied yet.
 * - `lagging`: the last applied change is too old.
 * - `paused`: one collection is paused, the others continue.
 * - `resync`: changes were missed.
 * - `down`: one of the two nodes cannot be reached, or another problem stops the edge.
 */
export type EdgeState = 'joining' | 'syncing' | 'active' | 'lagging' | 'paused' | 'resync' | 'down';

export interface Edge {
  readonly from: string;
  readonly to: string;
  /** How long the oldest change that is not applied has waited. 0 if none waits, null if nothing was applied yet. */
  readonly ms: number | null;
  /** WAL of the origin that has not been applied yet. Null if unknown. */
  readonly bytes: number | null;
  /**
   * WAL that the origin keeps because of the slot of this edge, whatever it contains. Null with Kafka, or if unknown.
   */
  readonly kept: number | null;
  /**
   * How many changes of `from` may be missing on `to`, including parked changes. Counted from the last heartbeat before
   * the last applied change, so the number is slightly too high while writes continue.
   */
  readonly changes: number | null;
  /** Parked changes (counted up to a limit), and the age of the oldest. `ms` does not include them. */
  readonly parked: number | null;
  readonly parkedMs: number | null;
  /** Number of changes that were applied on this edge so far. */
  readonly applied: string | null;
  readonly state: EdgeState;
  readonly problem: string | null;
}

/**
 * A node is alive if it can be reached and its replicator writes heartbeats. A heartbeat far in the future (the clock
 * was set back) counts as missing. The leader must also count the node as up. The leader's decision can make a status
 * worse but never better, because it is out of date while there is no leader.
 */
export function nodeStatus(report: NodeReport, limits: StatusLimits): NodeStatus {
  const { facts, clockOffsetMs, liveness = 'up' } = report;
  if (facts === null) return 'down';
  if (isSilent(facts, limits)) return 'suspect';
  if (facts.leaving) return 'leaving';
  if (facts.joining) return 'joining';
  if (liveness !== 'up') return liveness === 'returning' ? 'returning' : 'suspect';
  return drifts(clockOffsetMs, limits.clockDriftMaxMs) ? 'degraded' : 'alive';
}

export const isSilent = (facts: NodeFacts | null, { failureTimeoutMs }: StatusLimits): boolean =>
  facts?.heartbeatMs != null && Math.abs(facts.nowMs - facts.heartbeatMs) > failureTimeoutMs;

/** Clock measurements older than this many failure timeouts are ignored. */
const clocksKeptTimes = 3;

/** Adds the clock offset to each report. Nodes that cannot be reached have none. */
export function withClockOffsets(
  reports: readonly Omit<NodeReport, 'clockOffsetMs'>[],
  limits: Pick<StatusLimits, 'failureTimeoutMs'>,
): NodeReport[] {
  const views = reports.flatMap(({ facts }): ClockView[] => {
    const clocks = facts?.clocks ?? null;
    // Both times come from the node's clock. The difference may still be negative if that clock was set back.
    if (clocks === null || Math.abs(facts!.nowMs - clocks.atMs) > clocksKeptTimes * limits.failureTimeoutMs)
      return [];
    return [
      new Map(
        Object.entries(clocks.found).map(([node, [offsetMs, roundTripMs]]) => [
          Number(node),
          { offsetMs, roundTripMs },
        ]),
      ),
    ];
  });
  const offsets = offsetsAgainstMedian(views);
  return reports.map((report) => ({
    ...report,
    clockOffsetMs: report.facts === null ? null : (offsets.get(report.number) ?? null),
  }));
}

/** Returns one edge for each pair of peers and each direction. */
export function edges(reports: readonly NodeReport[], limits: StatusLimits, gatewayNowMs: number): Edge[] {
  const topology = reportedTopology(reports);
  // If no node answers, nothing is known of the topology.
  const arePeers = (a: NodeReport, b: NodeReport): boolean =>
    topology.index === 0 ? a !== b : edgeBetween(topology, a.name, b.name) !== undefined;
  return reports.flatMap((to) =>
    reports.filter((from) => arePeers(from, to)).map((from) => edge(from, to, limits, gatewayNowMs)),
  );
}

function edge(from: NodeReport, to: NodeReport, limits: StatusLimits, gatewayNowMs: number): Edge {
  const pair = { from: from.name, to: to.name };
  if (to.facts === null)
    return {
      ...pair,
      ms: null,
      bytes: null,
      // The target is down and cannot name its slot. A slot's name ends with both node numbers (model/names.ts).
      kept: from.facts?.slots.find(({ name }) => name.endsWith(`_${from.number}_${to.number}`))?.kept ?? null,
      changes: null,
      parked: null,
      parkedMs: null,
      applied: null,
      state: 'down',
      problem: `${to.name} cannot be reached`,
    };
  const source = sourceOf(from, to);
  const progress = to.facts.progress.find(
    (candidate) => candidate.origin === from.number && candidate.log === source?.log,
  );
  const ms = lagMs(from.facts, progress, limits, gatewayNowMs);
  const aside = to.facts.parked.find((parked) => parked.origin === from.number);
  const behind = changesBehind(from.facts, progress);
  const measured = {
    ms,
    bytes: bytesBehind(from.facts, progress),
    kept: source?.log === 'wal' ? (slotOf(from, source.slot)?.kept ?? null) : null,
    changes: behind === null ? null : behind + (aside?.count ?? 0),
    parked: aside?.count ?? 0,
    parkedMs: aside === undefined ? null : Math.max(0, Math.round(to.facts.nowMs - aside.oldestMs)),
    applied: progress?.changes ?? null,
  };
  const problem = edgeProblem(from, to, source);
  return { ...pair, ...measured, state: edgeState({ from, to, source, ms, limits }), problem };
}

type Progress = NodeFacts['progress'][number] | undefined;

/** A heartbeat that is not applied after this time shows that the edge is stuck, even if nobody writes. */
const heartbeatOverdueMs = 2000;

/**
 * The lag of an edge. It is measured with heartbeats, which pass through the same log as writes, in commit order. A
 * write after the last heartbeat is noticed only with the next heartbeat, so the result may be too low by one heartbeat
 * interval.
 *
 * If heartbeats are overdue or missing, the result is the age of the last applied commit. That age is measured by the
 * origin's clock, which stamped the commits. If that clock was set back, the commits seem too recent. Then the oldest
 * heartbeat that was not applied yet shows the lag.
 */
function lagMs(
  from: NodeFacts | null,
  progress: Progress,
  limits: StatusLimits,
  gatewayNowMs: number,
): number | null {
  if (progress?.commitTimeMs == null) return null;
  const ageOf = (atMs: number): number => Math.max(0, Math.round((from?.nowMs ?? gatewayNowMs) - atMs));
  const pulses = from?.pulses ?? [];
  const applied = pulses.findLast(([, , position]) => position <= progress.reached);
  const missingSinceMs = Math.min(
    ...pulses.flatMap(([atMs, , position]) => (position > progress.reached ? atMs : [])),
  );
  const waitedMs = ageOf(missingSinceMs);
  if (applied !== undefined && waitedMs <= heartbeatOverdueMs) {
    const [, dot] = applied;
    if (from!.dot === dot) return 0;
    if (!isSilent(from, limits)) return waitedMs;
  }
  return ageOf(Math.min(progress.commitTimeMs, missingSinceMs));
}

/**
 * The number of changes that the origin has made since the last heartbeat that the target has applied. Everything
 * before that heartbeat is applied too. If the target's position is older than all kept heartbeats, the result is a
 * lower bound.
 */
function changesBehind(from: NodeFacts | null, progress: Progress): number | null {
  if (from === null || progress?.commitTimeMs == null) return null;
  const pulse = from.pulses.findLast(([, , position]) => position <= progress.reached) ?? from.pulses[0];
  return pulse === undefined ? null : Math.max(0, from.dot - pulse[1]);
}

const bytesBehind = (from: NodeFacts | null, progress: Progress): number | null =>
  from?.flushPosition == null || progress === undefined
    ? null
    : Math.max(0, Number(from.flushPosition) - progress.reached);

type Source = NodeFacts['sources'][number] | undefined;

/**
 * Returns the state of the change log through which `to` receives the changes of `from`. With Kafka there are two
 * parts: the capture at the origin sends its changes to the topic, and `to` reads the topic.
 */
function sourceOf(from: NodeReport, to: NodeReport): Source {
  const source = to.facts?.sources.find(
    (candidate) => candidate.origin === from.number && candidate.log !== 'capture',
  );
  const feed = from.facts?.sources.find((candidate) => candidate.log === 'capture');
  if (source === undefined || feed === undefined || source.log === 'wal') return source;
  const state = feed.state === 'ready' ? source.state : feed.state;
  return { ...source, state, slot: source.slot ?? feed.slot, problem: source.problem ?? feed.problem };
}

function edgeProblem(from: NodeReport, to: NodeReport, source: Source): string | null {
  if (from.facts === null) return `${from.name} cannot be reached`;
  if (source === undefined) return `${to.name} does not receive the changes of ${from.name}`;
  const doubted = [from, to].find(({ facts }) => facts !== null && facts.identity !== null);
  if (doubted !== undefined) return `${doubted.name}: ${doubted.facts!.identity}`;
  const pause = to.facts?.pauses.find((candidate) => candidate.origin === from.number);
  const paused = pause === undefined ? null : describePause(pause);
  // A resync cannot end while a collection is paused, so report both.
  if (source.problem !== null)
    return source.state === 'resync' && paused !== null ? `${source.problem}; ${paused}` : source.problem;
  if (slotIsGone(from, source)) return `position_lost: slot ${source.slot} is missing on ${from.name}`;
  if (source.state !== 'ready') return `the change log of ${from.name} is being prepared`;
  return paused;
}

function edgeState({
  from,
  to,
  source,
  ms,
  limits,
}: {
  from: NodeReport;
  to: NodeReport;
  source: Source;
  ms: number | null;
  limits: StatusLimits;
}): EdgeState {
  if (from.facts === null || source === undefined) return 'down';
  if (from.facts.identity !== null || (to.facts?.identity ?? null) !== null) return 'down';
  if (source.problem !== null) return saysMissed(source.problem) ? 'resync' : 'down';
  if (hasMissed(from, source)) return 'resync';
  if (source.state !== 'ready') return 'joining';
  if (ms === null) return 'syncing';
  // Check the lag first. A paused collection must not hide that the others lag too.
  if (ms > limits.lagReadyMaxMs) return 'lagging';
  return to.facts?.pauses.some((pause) => pause.origin === from.number) === true ? 'paused' : 'active';
}

const saysMissed = (problem: string): boolean => /position_lost|resync/i.test(problem);

const hasMissed = (from: NodeReport, source: Source): boolean =>
  source !== undefined &&
  (source.state === 'resync' || saysMissed(source.problem ?? '') || slotIsGone(from, source));

const slotOf = (from: NodeReport, name: string | null) =>
  from.facts?.slots.find((slot) => slot.name === name);

/**
 * Whether the slot of the edge was dropped or invalidated. Changes that were committed since then do not arrive. The
 * reader of the slot also reports this, if it is running. A node that is prepared for pg_upgrade is an exception: it
 * has no slots, but no changes either.
 */
export const slotIsGone = (from: NodeReport, source: NonNullable<Source>): boolean =>
  source.log === 'wal' &&
  source.state === 'ready' &&
  from.facts !== null &&
  from.facts.identity !== unconfirmed.prepared &&
  slotOf(from, source.slot) === undefined;

/**
 * Returns why a gateway that sees these reports cannot serve. Empty if at least one node accepts writes and has missed
 * no changes. Problems of the other nodes do not count, because taking every gateway out of service would not repair
 * these nodes.
 */
export function notReadyReasons(reports: readonly NodeReport[]): string[] {
  const usable = reports.filter(
    ({ facts }) => facts?.unwritable === null && !facts.joining && !facts.leaving,
  );
  if (usable.length === 0) return [noWritableNode];
  const gaps = usable.flatMap((node) => gapOf(node, reports) ?? []);
  return gaps.length === usable.length ? gaps : [];
}

/**
 * Says why the node may have missed changes. Mere lag does not count: the change logs will bring what the node lacks.
 */
function gapOf(node: NodeReport, all: readonly NodeReport[]): string | undefined {
  const { identity } = node.facts!;
  if (identity !== null && !Object.values(unconfirmed).includes(identity))
    return `node ${node.name}: ${identity}`;
  const origin = withoutLearners(reportedTopology(all), all).find(
    (from) => from !== node && hasMissed(from, sourceOf(from, node)),
  );
  return origin && `node ${node.name} has missed changes of node ${origin.name}`;
}

export const noWritableNode = 'no node accepts writes';

/**
 * Returns the edges between running nodes that do not work. Edges of joining and leaving nodes do not count, because
 * these nodes serve no requests. Nor do edges from learners, which take no writes.
 */
export function failingEdges(reports: readonly NodeReport[], allEdges: readonly Edge[]): Edge[] {
  const left = new Set(
    reports.filter(({ facts }) => facts === null || facts.joining || facts.leaving).map(({ name }) => name),
  );
  const topology = reportedTopology(reports);
  return allEdges.filter(
    ({ from, to, state }) =>
      !isLearner(topology, from) &&
      !left.has(from) &&
      !left.has(to) &&
      state !== 'active' &&
      state !== 'paused',
  );
}

export const stuckEdges = (reports: readonly NodeReport[], allEdges: readonly Edge[]): string[] =>
  failingEdges(reports, allEdges).map(describeEdge);

export const describeEdge = ({ from, to, problem, ms }: Edge): string =>
  `${from} to ${to}: ${problem ?? (ms === null ? 'nothing has been applied yet' : `lags ${ms} ms`)}`;

export const describePause = ({ collection, code, reason }: NodeFacts['pauses'][number]): string =>
  `collection ${collection} is paused: ${code}: ${reason}`;
