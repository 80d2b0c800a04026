/**
 * The public views of the control plane: the leader, the topology, its history, and whether the cluster is stable. Each
 * view copies its fields one by one, so that a node's address is never exposed by accident. Pure.
 */
import {
  edgeBetween,
  latestStatus,
  livenessOf,
  peersOf,
  presentNodes,
  wantedVoters,
  type Decision,
  type Liveness,
  type MemberStatus,
  type Topology,
  type TopologyNode,
} from '../../topology/index.ts';
import type { EdgeKind } from '../../model/names.ts';
import type { ReplicaView } from '../status/replica-status.ts';
import type { Report } from '../status/report.ts';

/** The part of the report of a node or a witness that these views need. */
export type MemberReport = Pick<Report, 'jobs'> &
  Pick<
    MemberStatus,
    'member' | 'index' | 'reconciled' | 'isRunning' | 'term' | 'applied' | 'leader' | 'since' | 'voters'
  >;

export interface ControlState {
  /** The newest topology that any Raft member has. */
  readonly topology: Topology;
  /** One report for each Raft member that has answered. */
  readonly reports: readonly MemberReport[];
}

export interface LeaderView {
  /** Null during an election, and while no majority of the voters runs. */
  readonly leader: string | null;
  readonly term: number;
  readonly since: string | null;
}

export const reportOf = ({ reports }: ControlState, member: number): MemberReport | undefined =>
  reports.find((report) => report.member === member);

export const votersOf = ({ reports }: ControlState): readonly number[] => latestStatus(reports)?.voters ?? [];

/**
 * Finds the leader: the running member that claims to lead in the newest term. If the leader itself has not answered, a
 * majority of the voters must name it as their leader. Members that do not run are ignored, because their tables are
 * out of date.
 */
export function leaderView(state: ControlState): LeaderView {
  const term = Math.max(0, ...state.reports.map((report) => report.term));
  const naming = state.reports.filter(
    (report) => report.isRunning && report.term === term && report.leader !== null,
  );
  const own = naming.find(({ member, leader }) => member === leader);
  const voters = votersOf(state);
  const isMajority = naming.filter(({ member }) => voters.includes(member)).length * 2 > voters.length;
  const source = own ?? naming.find(({ leader }) => isMajority && reportOf(state, leader!) === undefined);
  const leader = state.topology.nodes.get(String(source?.leader))?.name ?? null;
  const since = leader === null ? null : (source?.since ?? null);
  return { leader, term, since: since === null ? null : new Date(since).toISOString() };
}

/**
 * Says why decisions or writes at QUORUM would stop without this node. Null if they would go on. The nodes in `away`
 * count as stopped, even if they still answer.
 */
export function whyNeeded(state: ControlState, name: string, away: readonly string[]): string | null {
  const present = presentNodes(state.topology);
  const groups = {
    voters: present.filter(({ member }) => votersOf(state).includes(member)),
    'nodes with data': present.filter(({ role, joining }) => role === 'voter' && joining === null),
  };
  const stays = (node: TopologyNode): boolean =>
    node.name !== name && !away.includes(node.name) && reportOf(state, node.member)?.isRunning === true;
  for (const [kind, group] of Object.entries(groups)) {
    const left = group.filter(stays).length;
    if (group.some((node) => node.name === name) && left * 2 <= group.length)
      return `without node ${name}, only ${left} of the ${group.length} ${kind} would run`;
  }
  return null;
}

export interface TopologyNodeView {
  readonly name: string;
  readonly number: number;
  readonly zone: string;
  readonly weight: number;
  readonly role: TopologyNode['role'];
  /**
   * Whether the node is a Raft voter. After a change of `role`, `votes` changes a moment later. At most seven nodes
   * vote.
   */
  readonly votes: boolean;
  readonly state: 'joining' | 'active' | 'leaving' | 'lost';
  /** Whether the node is up, as the leader has decided from the node's answers. */
  readonly liveness: Liveness['state'];
  /** Whether its database answers this process. */
  readonly reachable: boolean;
  /** Whether a process runs its Raft member. */
  readonly served: boolean;
  /** The Raft log index of the newest topology that the node has. */
  readonly index: number | null;
  /** How far the node is behind its slowest peer. Null for a witness, and if it is not known. */
  readonly lagMs: number | null;
  /** False for a witness, and for a node that has joined without shards or gives up its shards. */
  readonly takesShards: boolean;
  /** The nodes with which this node exchanges changes. */
  readonly peers: readonly { readonly name: string; readonly kind: EdgeKind }[];
}

export interface ReplicaSetView {
  readonly name: string;
  /** The collections with this replication factor use the set. */
  readonly replicationFactor: number;
  readonly nodes: readonly string[];
}

/** The sets with the greatest replication factor come first. */
export const setViews = ({ sets }: Pick<Topology, 'sets'>): ReplicaSetView[] =>
  [...sets]
    .flatMap(([factor, own]) =>
      own.map(({ name, nodes }) => ({ name, replicationFactor: Number(factor), nodes })),
    )
    .toSorted((a, b) => b.replicationFactor - a.replicationFactor);

export interface TopologyCollectionView {
  readonly name: string;
  readonly epoch: number;
  readonly revision: number;
  readonly shards: number;
  /** Empty if every node holds every shard. */
  readonly map: readonly {
    readonly shard: number;
    readonly epoch: number;
    readonly replicas: readonly string[];
    readonly next: readonly string[] | null;
  }[];
}

export interface TopologyView extends LeaderView {
  readonly index: number;
  readonly nodes: readonly TopologyNodeView[];
  readonly sets: readonly ReplicaSetView[];
  readonly collections: readonly TopologyCollectionView[];
}

const stateOf = ({ change, joining }: TopologyNode): TopologyNodeView['state'] =>
  change ?? (joining === null ? 'active' : 'joining');

export function topologyView(state: ControlState, replicas: readonly ReplicaView[]): TopologyView {
  const { topology } = state;
  const voters = votersOf(state);
  const nodes = presentNodes(topology).map((node): TopologyNodeView => {
    const { name, number, zone, weight, role, member } = node;
    const report = reportOf(state, member);
    return {
      name,
      number,
      zone,
      weight,
      role,
      votes: voters.includes(member),
      state: stateOf(node),
      liveness: livenessOf(topology, node),
      reachable: report !== undefined,
      served: report?.isRunning === true,
      index: report?.index ?? null,
      lagMs: replicas.find(({ id }) => id === name)?.lagMs ?? null,
      takesShards: role === 'voter' && node.withoutShards === undefined,
      peers: peersOf(topology, name).map((peer) => ({
        name: peer,
        kind: edgeBetween(topology, name, peer)!.kind,
      })),
    };
  });
  const collections = [...topology.collections.values()].flatMap(({ name, epoch, revision, live }) => {
    if (live === null) return [];
    const map = live.map.map(({ shard, epoch, replicas, next }) => ({ shard, epoch, replicas, next }));
    return [{ name, epoch, revision, shards: live.definition.shards, map }];
  });
  collections.sort((a, b) => (a.name < b.name ? -1 : 1));
  return { index: topology.index, ...leaderView(state), nodes, sets: setViews(topology), collections };
}

export interface DecisionView extends Omit<Decision, 'refusal'> {
  /** Why the command changed nothing. */
  readonly refusal: { readonly code: string; readonly detail: string } | null;
}

/** Newest first. */
export const historyView = ({ history }: Topology): DecisionView[] =>
  [...history.values()].toSorted((a, b) => b.index - a.index);

/** Empty if the cluster is stable. A node that is down does not make it unstable. */
export function unstableReasons(state: ControlState): string[] {
  const { topology, reports } = state;
  const moving = [...topology.collections.values()].flatMap(({ name, live }) =>
    (live?.map ?? []).flatMap(({ shard, next }) =>
      next === null ? [] : `shard ${shard} of ${name} is moving`,
    ),
  );
  return [
    ...(leaderView(state).leader === null ? ['the cluster has no leader'] : []),
    ...presentNodes(topology).flatMap((node) => unstableReason(state, node) ?? []),
    ...moving,
    ...reports.flatMap(({ jobs }) => jobs.map(({ id, kind }) => `job ${id} (${kind}) is not finished`)),
  ];
}

function unstableReason(state: ControlState, node: TopologyNode): string | null {
  const { topology } = state;
  const { name, member, role } = node;
  const who = `${role === 'witness' ? 'witness' : 'node'} ${name}`;
  if (node.change !== null) return `${who} is being removed`;
  if (node.joining !== null) return `${who} is joining`;
  const report = reportOf(state, member);
  const why = report?.isRunning === false ? ': no replicator serves it' : '';
  const voters = votersOf(state);
  const shouldVote = wantedVoters(topology, voters).includes(member);
  if (shouldVote !== voters.includes(member) || shouldVote !== node.votes)
    return shouldVote ? `${who} does not vote yet${why}` : `${who} still votes`;
  if (report === undefined || role === 'witness') return null;
  if (livenessOf(topology, node) === 'returning') return `${who} is catching up`;
  return report.reconciled < topology.index
    ? `${who} has not reconciled decision ${topology.index} yet${why}`
    : null;
}
