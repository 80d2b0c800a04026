/**
 * The problems of the Raft group that decides about nodes, collections and shards. These problems stop a write only if
 * it needs a lease. Elections and restarts are normal, so most states are reported only after they have lasted for a
 * while. Pure.
 */
import {
  livenessNamed,
  livenessOf,
  presentNodes,
  steadyNeededMs,
  witnessesOf,
  type MemberStatus,
} from '../../topology/index.ts';
import { actions, advise, type Advice } from '../../platform/errors/actions.ts';
import { isSilent, reportedTopology } from '../status/status.ts';
import { catchingUp, ifLost, otherwise } from './causes.ts';
import { newestMember, type Evidence, type HealthLimits } from './evidence.ts';
import { whyUnwritable } from './node-problems.ts';
import { explanationOf, type Explanation, type Finding } from './problem.ts';

const cannotWrite: readonly Finding['code'][] = ['node_read_only', 'node_disk_full', 'node_commits_hang'];
/** The problems that keep a node from taking part in the Raft group. */
const absences: readonly Finding['code'][] = [
  'node_unreachable',
  ...cannotWrite,
  'node_silent',
  'node_unfit',
];

/** The Raft group as this process sees it. */
interface Group {
  readonly voters: readonly string[];
  readonly witnesses: readonly string[];
  /** The nodes and witnesses that have answered, and can store a vote. */
  readonly able: readonly MemberStatus[];
  /**
   * The entries of `able` whose Raft member runs. A node without a heartbeat is left out: a frozen process keeps its
   * lock, and so only seems to run.
   */
  readonly running: readonly MemberStatus[];
  /** The findings about nodes that run, but cannot write. */
  readonly unwritable: readonly Finding[];
}

function groupOf({ nodes, witnesses = [], limits }: Evidence, ofNodes: readonly Finding[] = []): Group {
  const all = [...nodes.flatMap(({ member }) => member ?? []), ...witnesses];
  const present = presentNodes(reportedTopology(nodes));
  const voters =
    all.filter((status) => status.voters.length > 0).toSorted((a, b) => b.applied - a.applied)[0]?.voters ??
    [];
  const silent = nodes.filter(({ facts }) => isSilent(facts, limits)).map(({ name }) => name);
  const able = all.filter(({ unwritable }) => unwritable === null);
  return {
    voters: voters.map((member) => present.find((node) => node.member === member)?.name ?? String(member)),
    witnesses: present.filter(({ role }) => role === 'witness').map(({ name }) => name),
    able,
    unwritable: ofNodes.filter(({ code }) => cannotWrite.includes(code)),
    running: able.filter(({ name, isRunning }) => isRunning && !silent.includes(name)),
  };
}

const missingFrom = (members: readonly MemberStatus[], voters: readonly string[]): string[] =>
  voters.filter((voter) => !members.some(({ name }) => name === voter));
const areTooMany = (missing: readonly string[], { voters }: Group): boolean =>
  missing.length > 0 && missing.length * 2 >= voters.length;

/**
 * Whether the group has a leader. If the node that a member names as leader has answered, that node must confirm that
 * it leads, because a member that is stuck goes on naming its last leader.
 */
const hasLeader = ({ able, running }: Group): boolean =>
  running.some(
    ({ member, leader }) =>
      leader === member || (leader !== null && !able.some((status) => status.member === leader)),
  );

/** Whether the answers of the witnesses can change the findings. */
export function needsWitnesses(evidence: Evidence): boolean {
  const group = groupOf(evidence);
  return (
    areTooMany(missingFrom(group.able, group.voters), group) ||
    group.running.length === 0 ||
    group.running.some(({ leader }) => leader === null)
  );
}

/** How long a state must last before it is a problem. Long enough for two elections. */
const graceMs = ({ failureTimeoutMs, electionTimeoutMs }: HealthLimits): number =>
  Math.max(failureTimeoutMs, 3 * electionTimeoutMs);

/** When the member has started, or has last found or lost a leader. */
const changedMs = ({ since, nowMs }: MemberStatus): number => (since === null ? nowMs : Date.parse(since));
const isPastGrace = (member: MemberStatus, limits: HealthLimits): boolean =>
  member.nowMs - changedMs(member) > graceMs(limits);

/** `ofNodes`: the findings about single nodes, which explain why voters are missing. */
export function controlFindings(evidence: Evidence, ofNodes: readonly Finding[]): Finding[] {
  const group = groupOf(evidence, ofNodes);
  const missing = missingFrom(group.able, group.voters);
  return [
    ...(areTooMany(missing, group) ? [tooFewVoters(missing, group, ofNodes)] : noLeader(evidence, group)),
    ...waitingMembers(evidence, group),
    ...newEra(evidence, group),
    ...behind(evidence, group),
    ...judgedByLeader(evidence, group, ofNodes),
  ];
}

/** Picks from the result of `controlFindings` the finding that says why too few voters are left for any decision. */
export const whyNoDecisions = (evidence: Evidence, ofControl: readonly Finding[]): Finding | undefined =>
  ofControl.find(
    ({ code }) => code === 'too_few_voters' || (code === 'member_waiting' && !hasLeader(groupOf(evidence))),
  );

/** The advice for voters that will not come back. */
const ifGone = (missing: readonly string[], { witnesses }: Pick<Group, 'witnesses'>): Advice =>
  missing
    .map((name) =>
      witnesses.includes(name)
        ? advise`if witness ${name} is gone for good, remove it with ${actions.removeWitness(name)}, and add
            another one`
        : ifLost(name),
    )
    .reduce((all, advice) => advise`${all}; ${advice}`);

function tooFewVoters(missing: readonly string[], group: Group, ofNodes: readonly Finding[]): Finding {
  const { voters } = group;
  const reasons = missing.map((name) =>
    ofNodes.find(({ node, code }) => node === name && absences.includes(code)),
  );
  const times = reasons.flatMap((reason) => reason?.sinceMs ?? []).toSorted((a, b) => a - b);
  return {
    code: 'too_few_voters',
    what:
      `only ${voters.length - missing.length} of ${voters.length} voters can take part: requests at quorum ` +
      'fail unless most replicas are up, while those at consistency one and by SQL go on; ' +
      'there are no leases, and collections, nodes and shards cannot be changed',
    // The time at which the majority was lost: when half of the voters had failed.
    sinceMs: times.length === missing.length ? times[Math.ceil(voters.length / 2) - 1] : undefined,
    cause: reasons[0]?.cause ?? 'connection',
    why:
      'a decision needs a majority of the voters; ' +
      missing.map((name, at) => reasons[at]?.why ?? `${name} does not answer`).join('; '),
    ...advise`bring back ${missing.join(' or ')}; ${ifGone(missing, group)}`,
  };
}

/** Why these voters take no part, and how to bring them back. */
function whyIdle(names: readonly string[], needs: string, { unwritable }: Group): Explanation {
  const own = unwritable.find(({ node }) => names.includes(node!));
  if (own !== undefined) return { ...explanationOf(own), why: `${needs}, but ${own.why}` };
  const list = names.join(', ');
  const why = `${needs}, but no replicator takes part for ${list}`;
  return { cause: 'no_replicator', why, next: `start the database and a replicator for ${list}` };
}

function noLeader({ nodes, limits }: Evidence, group: Group): Finding[] {
  const { voters, running } = group;
  if (voters.length === 0 || hasLeader(group)) return [];
  // If no member runs, the heartbeats show when the last replicator has ended.
  const times =
    running.length > 0
      ? running.map((member) => ({ atMs: changedMs(member), nowMs: member.nowMs }))
      : nodes.flatMap(({ facts }) =>
          facts ? { atMs: facts.heartbeatMs ?? Infinity, nowMs: facts.nowMs } : [],
        );
  if (times.some(({ atMs, nowMs }) => nowMs - atMs <= graceMs(limits))) return [];
  const idle = missingFrom(running, voters);
  const waiting = running.filter(({ restartedMs }) => restartedMs !== null).map(({ name }) => name);
  // The problem `member_waiting` already reports this case.
  if (
    waitingMembers({ limits }, group).length > 0 &&
    !areTooMany(idle, group) &&
    areTooMany([...idle, ...waiting], group)
  )
    return [];
  const usual = otherwise(
    'the voters run, but do not receive the messages of each other in time',
    "check the network between replicators and nodes, and the replicators' logs; on a slow network, raise " +
      'PGQUORUM_ELECTION_TIMEOUT_MS',
  );
  return [
    {
      code: 'no_leader',
      what: `the cluster has no leader: writes and reads go on, but it decides nothing by itself`,
      sinceMs: Math.max(...times.map(({ atMs }) => atMs)),
      ...(idle.length > 0 && areTooMany([...idle, ...waiting], group)
        ? whyIdle(idle, 'an election needs a majority of the voters', group)
        : { ...usual, actions: [actions.leader()] }),
    },
  ];
}

const resume = actions.resume();

/** Finds restarted Raft members that take no part until other voters have answered them (raft/core/recovery.ts). */
function waitingMembers({ limits }: Pick<Evidence, 'limits'>, group: Group): Finding[] {
  const stops = hasLeader(group) ? '' : ': until it does, the cluster decides nothing, and has no leases';
  return group.running
    .filter((member) => member.restartedMs !== null && isPastGrace(member, limits))
    .map((member) => ({
      code: 'member_waiting',
      node: member.name,
      what: `node ${member.name} takes no part in decisions since its server has started${stops}`,
      sinceMs: member.restartedMs!,
      ...whyWaiting(member, group),
    }));
}

function whyWaiting({ name, waitsFor }: MemberStatus, group: Group): Explanation {
  const idle = missingFrom(group.running, group.voters);
  const needs = 'its last votes may be lost, so a majority of the other voters must answer it first';
  const usual =
    idle.length > 0
      ? whyIdle(idle, needs, group)
      : otherwise(needs, `check that the other replicators can reach node ${name}, and read their logs`);
  const { cause, why } = usual;
  switch (waitsFor ?? 'majority') {
    case 'majority':
      return usual;
    case 'time':
      return {
        cause,
        why,
        ...advise`wait: it resumes by itself after PGQUORUM_RESUME_AFTER_MS, or at once with ${resume}; or ${usual}`,
      };
    case 'setting':
      return {
        cause,
        why: `${why}, and PGQUORUM_RESUME_AFTER_MS is 0`,
        ...advise`${usual}; or, if the database of ${name} was not restored, go on now with ${resume}`,
      };
    case 'loss':
      return {
        cause,
        why: `its database was restored, promoted or replaced; ${why}`,
        ...advise`${usual}; or go on now with ${resume}, which gives up decisions that only the missing voters have`,
      };
  }
}

function newEra({ nodes }: Evidence, group: Group): Finding[] {
  const era = newestMember(nodes)?.era;
  if (era?.isEverywhere !== false) return [];
  // Health seldom queries witnesses. So below, a witness counts as silent only if the leader does not see it as up.
  const having = group.running.filter(({ index }) => index >= era.index);
  const topology = reportedTopology(nodes);
  const down = presentNodes(topology).filter((node) => livenessOf(topology, node) !== 'up');
  const lacking = missingFrom(having, group.voters);
  const silent = lacking.filter(
    (name) => !group.witnesses.includes(name) || down.some((node) => node.name === name),
  );
  const missing = silent.length > 0 ? silent : lacking;
  const why =
    'after a start of its server a node has resumed, although too few voters could confirm that it had lost ' +
    'nothing. If it was restored, decisions may be lost, and a lease may have had two holders';
  return [
    {
      code: 'new_era',
      what: `decisions go on in a new era since index ${era.index}, and all earlier leases have ended`,
      ...otherwise(
        why,
        missing.length === 0
          ? 'wait: all voters are back'
          : advise`${whyIdle(missing, why, group)}; ${ifGone(missing, group)}`,
      ),
    },
  ];
}

/**
 * Finds nodes that have not reconciled all decisions. Skips nodes without a replicator, and nodes on which a collection
 * has a problem: both cases are reported elsewhere.
 */
function behind({ nodes, limits }: Evidence, { running }: Group): Finding[] {
  const newest = newestMember(nodes)?.index ?? 0;
  return nodes.flatMap((node): Finding[] => {
    const { name, facts, details, undoneSinceMs: sinceMs } = node;
    const member = running.find((status) => status.name === name);
    if (member === undefined || sinceMs === undefined || facts?.joining !== false || facts.leaving) return [];
    if (!isPastGrace(member, limits) || member.nowMs - sinceMs <= graceMs(limits)) return [];
    if (details!.behind.length > 0) return [];
    const usual =
      member.index < newest
        ? otherwise(
            `the decisions do not reach node ${name}`,
            `check that the other replicators can reach node ${name}, and read the log of its replicator`,
          )
        : otherwise(
            `node ${name} knows the decisions, but is still busy with one, or fails to reconcile it`,
            'wait if a large table is being altered; otherwise read the log of its replicator',
          );
    return [
      {
        code: 'topology_behind',
        node: name,
        what: `node ${name} has reconciled the decisions up to ${member.reconciled}, but the newest is ${newest}`,
        sinceMs,
        mayWait: 'topology',
        ...(whyUnwritable(node) ?? usual),
      },
    ];
  });
}

const judgements = {
  suspect: ['node_suspected', 'does not answer the leader, or has not answered for long enough'],
  down: ['node_declared_down', 'was declared down by the leader'],
  returning: ['node_returning', 'is back, but has not caught up yet'],
} as const;

function judgedByLeader({ nodes, limits }: Evidence, group: Group, ofNodes: readonly Finding[]): Finding[] {
  const topology = reportedTopology(nodes);
  const witnesses = witnessesOf(topology).map((witness) => ({
    name: witness.name,
    liveness: livenessOf(topology, witness),
  }));
  return [...nodes, ...witnesses].flatMap(({ name, liveness: state = 'up' }): Finding[] => {
    if (state === 'up') return [];
    const [code, text] = judgements[state];
    const ofWitness = group.witnesses.includes(name)
      ? advise`; its database must not be read-only or full; ${ifGone([name], group)}`
      : '';
    const { since, failures = 0 } = livenessNamed(topology, name) ?? {};
    const steadyMs = steadyNeededMs(failures, { ...limits, heartbeatIntervalMs: 0 });
    const heldOff =
      steadyMs === 0
        ? ''
        : `; it has failed ${failures} times lately, so it counts again only after it has answered for ` +
          `${Math.ceil(steadyMs / 1000)} s, but gateways use it as soon as they reach it`;
    const usual: Explanation =
      state === 'returning'
        ? catchingUp(name)
        : {
            cause: 'connection',
            why: `the leader has had no steady answers from node ${name}${heldOff}`,
            ...advise`check that node ${name} and its replicator run, and that the replicator of the leader reaches
              it${ofWitness}`,
          };
    const explanation = explanationOf(
      ofNodes.find((own) => own.node === name && absences.includes(own.code)) ?? usual,
    );
    const sinceMs = since === undefined ? undefined : Date.parse(since);
    const mayWait = state === 'returning' ? 'apply' : undefined;
    return [{ code, node: name, what: `node ${name} ${text}`, sinceMs, mayWait, ...explanation }];
  });
}
