/**
 * Decides the steps that the first holder of a writer generation takes before it opens. Pure: failover.pg.ts asks the
 * nodes, and takes the step that `nextStep` returns. docs/internals/writer.md explains the steps.
 *
 * Invariant: the holder has applied all that half of the nodes with rows have stored of the earlier writers. Any half
 * overlaps with the majority that has confirmed a commit. A report counts only if its node knows the new lease, because
 * from then on it confirms nothing for an earlier writer.
 *
 * Second invariant: each commit of an earlier writer that the holder lacks lies beyond one of the cuts that it returns.
 */
import {
  countedNodes,
  lastSchemaNode,
  fullNodeNamed,
  presentNodes,
  schemaChangesOf,
  type Lease,
  type Topology,
} from '../../topology/index.ts';
import {
  countsFor,
  endless,
  isHalfOf,
  lacksOf,
  logEndsOf,
  neededFor,
  writerSettingOf,
  type Cut,
  type Lack,
  type PositionReport,
  type Positions,
} from '../rules/terms.ts';

/**
 * `stored`: for an edge to store the position of what it has applied. `all`: for the reports and the changes of all
 * nodes that are up, although half are enough. `merge`: for an edge or a further node, before rows are merged.
 */
export const patienceMs = { stored: 150, all: 700, merge: 5000 };
export type Patience = keyof typeof patienceMs;

/** The holder of the lease collects these facts before each step. */
export interface Situation {
  readonly topology: Topology;
  readonly lease: Lease;
  readonly own: PositionReport;
  /** The first report of each node, also of this one (see `rankOf`). Later ones would be a moving target. */
  readonly first: ReadonlyMap<string, PositionReport>;
  /** The last report of each peer. Null if the last question has failed. */
  readonly latest: ReadonlyMap<string, PositionReport | null>;
  /** The peers whose rows this node has merged, each with its report from before. */
  readonly merged: ReadonlyMap<string, PositionReport>;
  /** The nodes that answer the probes. */
  readonly up: readonly string[];
  /** The nodes that wait for the lease, the best one first. */
  readonly waiting: readonly string[];
  /** Whether this time has passed since the holder began, and since `headwayOf` last changed. */
  readonly hasWaited: (patience: Patience) => boolean;
  readonly isStalled: (patience: Patience) => boolean;
}

/** The result of a failover. The new writer proposes it, and the cluster records it in the topology. */
export interface Takeover {
  /** Where the earlier writer terms end. */
  readonly ends: Positions;
  /** How far the node has the logs of the earlier writers, and the ceiling of their timestamps. */
  readonly applied: Positions;
  readonly ceilingMs: number;
  readonly cuts: readonly Cut[];
  /** Set if the schema role follows the writer: the node that has it, and the last of its changes that counts. */
  readonly schema: { readonly from: string; readonly number: number } | null;
  /** An earlier writer cannot send its last changes to the other nodes itself. */
  readonly isAnyAway: boolean;
}

export type Step =
  | { readonly kind: 'ask again' }
  /** Like `ask again`, but it may take long. `awaited` is set if only the choice of the operator keeps it waiting. */
  | { readonly kind: 'wait'; readonly reason: string; readonly awaited?: string }
  | { readonly kind: 'merge'; readonly sources: readonly PositionReport[] }
  /** From now on, the own reports fence this node too. */
  | { readonly kind: 'fence' }
  | { readonly kind: 'pass'; readonly to: string }
  | { readonly kind: 'open'; readonly takeover: Takeover };

const askAgain: Step = { kind: 'ask again' };

export function nextStep(situation: Situation): Step {
  const { own, topology, lease } = situation;
  if (own.fence === 'busy')
    return waitFor(situation, `a transaction on ${own.name} that has passed the fence is still open`);
  if (own.fence !== null) return open(situation);
  return (
    toHearAll(situation) ??
    toFindFurthest(situation) ??
    toHaveAcknowledged(situation) ??
    toDrain(situation) ??
    toHaveSchema(situation) ??
    (formerWriters(topology, lease).length > 0 ? { kind: 'fence' } : open(situation))
  );
}

/**
 * The other nodes that may have commits of the SQL port which nobody else has. Unless there is one, the holder fences
 * no node. A lease has a ceiling only if the port has ever written. But `wait` also serves users of another proxy.
 */
export function formerWriters(topology: Topology, { holder, epoch, ceiling }: Lease): string[] {
  const { terms, failover } = writerSettingOf(topology);
  if (ceiling === undefined && failover === 'move') return [];
  return Object.entries(terms).flatMap(([name, term]) =>
    name !== holder && (term.epoch ?? epoch) < epoch ? name : [],
  );
}

/** Whether only prepared transactions can add a commit of the port, or a schema change, after this report. */
const isFinal = ({ fence, isWhole, wentBack }: PositionReport): boolean =>
  (fence === 'clear' || fence === 'prepared') && isWhole && !wentBack;

/** A report replaces the first one of its node if it has a higher rank. */
export const rankOf = (report: PositionReport, epoch: number): number =>
  2 * Number(countsFor(report, epoch)) + Number(isFinal(report));

/** Changes while the holder gets closer to the ends of the former writers' logs. */
export const headwayOf = (situation: Pick<Situation, 'topology' | 'lease' | 'own' | 'first'>): string =>
  formerWriters(situation.topology, situation.lease)
    .map((name) => {
      const end = finalOf(situation, name)?.origins[name]?.position;
      return end == null ? null : Math.min(end, situation.own.origins[name]?.position ?? 0);
    })
    .join();

function finalOf({ first }: Pick<Situation, 'first'>, name: string): PositionReport | undefined {
  const report = first.get(name);
  return report !== undefined && isFinal(report) ? report : undefined;
}

const surveyOf = ({ topology, first }: Situation) => ({
  terms: writerSettingOf(topology).terms,
  nodes: countedNodes(topology),
  reports: [...first.values()],
});

const countingOf = ({ first, lease }: Situation): PositionReport[] =>
  [...first.values()].filter((report) => countsFor(report, lease.epoch));

const waitFor = ({ hasWaited }: Situation, reason: string): Step =>
  hasWaited('all') ? { kind: 'wait', reason } : askAgain;

const isAway = ({ latest }: Situation, name: string): boolean => latest.get(name)?.isWhole !== true;

/** Computes the positions that the next writer needs, the changes that this node lacks, and the peers that have all. */
function compare(situation: Situation) {
  const { own, latest, lease } = situation;
  const survey = surveyOf(situation);
  const needed = neededFor(survey.reports, survey);
  const lacks = lacksOf(own, needed);
  const isOnItsWay = ({ kind, origin }: Lack): boolean => kind === 'behind' && origin === own.name;
  const furthest = [...latest].flatMap(([name, report]) =>
    report !== null && countsFor(report, lease.epoch) && lacksOf(report, needed).every(isOnItsWay)
      ? name
      : [],
  );
  const mayArrive = lacks.every(({ kind, origin }) => kind === 'behind' && !isAway(situation, origin));
  return { survey, needed, lacks, furthest, mayArrive };
}

/*
 * The conditions for opening, in their order. Each returns null if it is met, and otherwise the step that leads there.
 */

function toHearAll(situation: Situation): Step | null {
  const { topology, lease, own, latest, up, hasWaited } = situation;
  const former = formerWriters(topology, lease);
  const isSilent = (name: string): boolean => {
    const report = latest.get(name);
    // A former writer whose replicator is dead never learns of the lease, so any answer will do.
    if (former.includes(name)) return report === undefined && !hasWaited('merge');
    return report !== null && (report?.leaseIndex ?? 0) < lease.epoch && !hasWaited('all');
  };
  const peers = countedNodes(topology).filter(({ name }) => name !== own.name && up.includes(name));
  return peers.some(({ name }) => isSilent(name)) ? askAgain : null;
}

/** Passing the lease to a node that has all changes is much faster than a merge. */
function toFindFurthest(situation: Situation): Step | null {
  const { own, waiting, topology, hasWaited } = situation;
  const { furthest, mayArrive } = compare(situation);
  const { move, last, order } = writerSettingOf(topology);
  const able = waiting.filter((name) => furthest.includes(name));
  const preferred = [move?.node, last?.node, ...order].find(
    (name = '') => able.includes(name) || (mayArrive && name === own.name),
  );
  const to = preferred ?? (mayArrive ? undefined : able[0]);
  if (to === undefined || to === own.name) return null;
  return hasWaited('stored') ? { kind: 'pass', to } : askAgain;
}

function toHaveAcknowledged(situation: Situation): Step | null {
  const { own, merged, latest, hasWaited } = situation;
  const { survey, needed, lacks, furthest, mayArrive } = compare(situation);
  const counting = countingOf(situation);
  const setAsideBefore = (positions: Positions): string | undefined => {
    const all = Object.fromEntries(Object.keys(own.origins).map((name) => [name, positions[name] ?? 0]));
    return lacksOf(own, all).find(({ kind }) => kind === 'set aside')?.text;
  };
  const lacksFrom = (report: PositionReport): Lack[] =>
    report.name === own.name || merged.has(report.name) ? [] : lacksOf(own, neededFor([report], survey));
  const covered = counting.filter(
    (report) =>
      lacksFrom(report).length === 0 && setAsideBefore(neededFor([own, report], survey)) === undefined,
  );
  const isSafe = Object.keys(needed).every((name) => name === own.name) || isHalfOf(survey.nodes, covered);
  const hasAll =
    lacks.length === 0 && lacksOf(own, logEndsOf(survey.reports)).every(({ kind }) => kind !== 'behind');
  if (isSafe && (hasAll || hasWaited('all'))) return null;
  if (!hasWaited('all')) return askAgain;
  if (!isHalfOf(survey.nodes, counting))
    return waitFor(
      situation,
      `it needs the positions of half of the ${survey.nodes.length} nodes with rows, but has only those of ` +
        counting.map(({ name }) => name).join(', '),
    );
  if ((mayArrive || furthest.length > 0) && !hasWaited('merge')) return askAgain;
  const sources = counting.filter(
    (report) =>
      latest.get(report.name) !== null && lacksFrom(report).some(({ kind }) => kind !== 'set aside'),
  );
  if (sources.length > 0) return { kind: 'merge', sources };
  const setAside = setAsideBefore(neededFor([own, ...counting], survey));
  return waitFor(situation, setAside ?? 'a node that is further does not answer');
}

/**
 * The former writers, and the earlier ones of which this node has less than their successors had. Such a successor may
 * have built on commits that no majority has.
 */
function writersToDrain(situation: Situation): string[] {
  const { topology, lease, own } = situation;
  const { terms, cuts } = writerSettingOf(topology);
  const former = formerWriters(topology, lease);
  const earlier = Object.entries(terms).flatMap(([name, { number, handed }]) => {
    if (name === own.name || handed === undefined || fullNodeNamed(topology, name)?.number !== number)
      return [];
    const read = cuts.flatMap((cut) =>
      cut.number === number && cut.state !== 'awaited' ? (cut.end ?? 0) : [],
    );
    return appliedOf(situation, name) < Math.max(handed.position, ...read) ? name : [];
  });
  return former.length === 0 ? [] : [...new Set([...former, ...earlier])];
}

/** Whether this node has all commits of a former writer that any node will ever get, apart from prepared ones. */
function isDrained(situation: Situation, name: string): boolean {
  const { topology, own, latest, merged } = situation;
  // The removal of a lost node ends with a comparison of all other nodes.
  if (fullNodeNamed(topology, name) === undefined)
    return countedNodes(topology).every(
      (node) => (node.name === own.name ? own : latest.get(node.name))?.removes.includes(name) === false,
    );
  const final = finalOf(situation, name);
  const before = merged.get(name);
  if (before !== undefined && isFinal(before)) return true;
  return final !== undefined && lacksOf(own, logEndsOf([final])).length === 0;
}

function toDrain(situation: Situation): Step | null {
  const { topology, lease, own, latest, hasWaited, isStalled } = situation;
  const isWaiting = writerSettingOf(topology).failover === 'wait';
  const left = writersToDrain(situation).filter((name) => !isDrained(situation, name));
  for (const name of left) {
    const final = finalOf(situation, name);
    if (latest.get(name)?.fence === 'busy' && final === undefined && !hasWaited('merge')) return askAgain;
    if (final === undefined || latest.get(name) === null) continue;
    const lacks = lacksOf(own, logEndsOf([final]));
    if (lacks.every(({ kind }) => kind === 'set aside')) {
      // Late commits of an earlier failover often clash. They get another cut, and must not hold up this failover.
      if (!isWaiting && !formerWriters(topology, lease).includes(name)) continue;
      return waitFor(situation, lacks[0]!.text);
    }
    const isCutShort =
      lacks.some(({ kind }) => kind === 'missed') || (final.hasFeed && final.leaseIndex < lease.epoch);
    return isStalled(isCutShort ? 'all' : 'merge') ? { kind: 'merge', sources: [final] } : askAgain;
  }
  const [awaited] = left;
  if (awaited === undefined || !isWaiting) return null;
  return hasWaited('all') ? { kind: 'wait', reason: whyNotDrained(situation, awaited), awaited } : askAgain;
}

function whyNotDrained({ topology, latest }: Situation, name: string): string {
  const report = latest.get(name);
  if (fullNodeNamed(topology, name) === undefined)
    return `the removal of the last writer ${name} has not finished`;
  if (report == null) return `the last writer ${name} does not answer`;
  if (report.fence === null) return `the server of the last writer ${name} takes no writes`;
  if (report.fence === 'busy') return `a transaction on the last writer ${name} can still commit`;
  return `the last writer ${name} has restarted, and its replicator has not yet confirmed or resynced it`;
}

/** The former writer that has the schema role. The role stays where it is while a node joins (../../schema/changes). */
function schemaNodeOf({ topology, lease }: Situation): string | undefined {
  const name = lastSchemaNode(schemaChangesOf(topology));
  const isJoining = presentNodes(topology).some(({ joining }) => joining !== null);
  return isJoining ? undefined : formerWriters(topology, lease).find((former) => former === name);
}

/** A node that has a schema change beyond the cut must be removed. So the cut includes all that a known node has. */
function toHaveSchema(situation: Situation): Step | null {
  if (schemaNodeOf(situation) === undefined) return null;
  const { topology, own, first, latest, hasWaited } = situation;
  const counting = countingOf(situation);
  const fenced = counting.filter((report) => report.name === own.name || isFinal(report));
  if (fenced.length < counting.length && !(hasWaited('merge') && isHalfOf(countedNodes(topology), fenced)))
    return waitFor(situation, 'another node is still running a schema change');
  const newer = [...first.values()].find(
    (report) => isFinal(report) && report.schemaNumber > own.schemaNumber,
  );
  if (newer === undefined) return null;
  if (latest.get(newer.name) === null)
    return isHalfOf(
      countedNodes(topology),
      fenced.filter(({ schemaNumber }) => schemaNumber <= own.schemaNumber),
    )
      ? null
      : waitFor(situation, `it lacks a schema change that ${newer.name} has`);
  return hasWaited('all') ? { kind: 'merge', sources: [newer] } : askAgain;
}

function open(situation: Situation): Step {
  const { lease, own, merged } = situation;
  const { needed } = compare(situation);
  const from = schemaNodeOf(situation);
  const mayBeLate = (name: string): boolean =>
    !isDrained(situation, name) || finalOf(situation, name)?.fence === 'prepared';
  const takeover = {
    ends: needed,
    applied: Object.fromEntries(Object.keys(own.origins).map((name) => [name, appliedOf(situation, name)])),
    ceilingMs: lease.ceiling?.inheritedMs ?? 0,
    cuts: writersToDrain(situation).flatMap((name) => (mayBeLate(name) ? cutOf(situation, name) : [])),
    schema: from === undefined ? null : { from, number: own.schemaNumber },
    isAnyAway: Object.keys(needed).some(
      (name) => name !== own.name && (isAway(situation, name) || merged.has(name)),
    ),
  };
  return { kind: 'open', takeover };
}

/** The takeover of a node that has the logs of the earlier writers up to these positions, and lacks nothing. */
export const withoutFailover = ({ ceiling }: Lease, ends: Positions): Takeover => ({
  ends,
  applied: Object.fromEntries(Object.entries(ends).filter(([, position]) => position < endless)),
  ceilingMs: ceiling?.inheritedMs ?? 0,
  cuts: [],
  schema: null,
  isAnyAway: false,
});

/** How far the node of the report has applied the log of a writer, without any exception. */
function appliedBy({ topology }: Situation, report: PositionReport, name: string): number {
  const origin = report.origins[name];
  const isSameLog = fullNodeNamed(topology, name)?.number === writerSettingOf(topology).terms[name]?.number;
  if (!isSameLog || origin?.position == null || origin.hasMissed) return 0;
  if (report.name === name && !isFinal(report)) return 0;
  return Math.min(origin.position, origin.confirmedAtMost ?? endless, origin.setAside?.position ?? endless);
}

const appliedOf = (situation: Situation, name: string): number =>
  Math.max(
    ...[situation.own, ...situation.merged.values()].map((report) => appliedBy(situation, report, name)),
  );

function cutOf(situation: Situation, node: string): Cut {
  const { topology, lease, own } = situation;
  const { number, handed } = writerSettingOf(topology).terms[node]!;
  return {
    node,
    number,
    successor: own.name,
    epoch: lease.epoch,
    position: appliedOf(situation, node),
    ceilingMs: Math.max(lease.ceiling?.inheritedMs ?? 0, handed?.ceilingMs ?? 0),
    synced: own.origins[node]?.synced ?? 0,
    end: null,
    state: 'awaited',
    // The edge records only what it reads from now on.
    isUnknown: appliedBy(situation, own, node) !== own.origins[node]?.position,
  };
}
