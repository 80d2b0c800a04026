/**
 * Opens the cluster for a process. Setting up nodes needs all of them. But a process must be able to start while a node
 * is down, and any node that it reaches has the topology, which lists all other nodes.
 *
 * A problem at one listed address affects only that address:
 * - A member counts as down, with the reason, if its database is gone, new, or belongs to another node. Each connection
 *   to it is checked until the right database is back.
 * - A listed node that is not a member yet and cannot join now is left out (`waiting`). admitWaiting tries again.
 */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import { isOutOfService, isUnreachable } from '../../postgres/classify.ts';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import type { ClusterNode, UnreachableNode, WaitingNode } from '../../postgres/cluster-node.ts';
import { type Topology, nodeNamed, nodesEverNamed, numbersOf } from '../../topology/index.ts';
import { type InitOptions, setUp } from './initialize.pg.ts';
import { type FoundNode } from '../../model/node-numbers.ts';
import { survey, type Survey, type SurveyEntry } from './survey.pg.ts';

export interface OpenedCluster {
  readonly topology: Topology;
  /** All members, without the waiting nodes. */
  readonly nodes: readonly ClusterNode[];
  readonly unreachable: readonly UnreachableNode[];
  readonly waiting: readonly WaitingNode[];
  /** Listed nodes that were removed from the cluster. They are not used. */
  readonly removed: readonly NodeAddress[];
}

/** How long to retry if a node answers the survey, but cannot be reached during the setup that follows. */
const flappingMaxMs = 30_000;
const flappingPauseMs = 100;

export async function openCluster(options: InitOptions): Promise<OpenedCluster> {
  const untilMs = monotonicMs() + flappingMaxMs;
  let failure: unknown = null;
  const open = async (): Promise<OpenedCluster | null> => {
    const found = await survey(options);
    const problem = found.entries.find((entry) => entry.problem !== null)?.problem ?? failure;
    if (problem !== null) return openWithout(found, problem, options);
    try {
      const nodes = await setUp(options, found);
      if (nodes === null) return null;
      return {
        topology: found.topology,
        nodes,
        unreachable: [],
        waiting: [],
        removed: removedOf(found, options),
      };
    } catch (cause) {
      if (options.signal?.aborted === true) throw cause;
      // A node that was lost meanwhile may be back. The next survey shows that.
      if (!isUnreachable(cause) || monotonicMs() > untilMs) failure = cause;
      return null;
    }
  };
  return (await until(open, { everyMs: flappingPauseMs }))!;
}

const removedOf = ({ entries, topology }: Survey, { nodes }: InitOptions): NodeAddress[] =>
  nodes.filter(
    ({ name }) =>
      !entries.some(({ address }) => address.name === name) && nodeNamed(topology, name)?.role !== 'witness',
  );

function openWithout(found: Survey, failure: unknown, options: InitOptions): OpenedCluster {
  const { topology, entries } = found;
  const problems = entries.flatMap(({ address: { name }, problem }) =>
    problem === null ? [] : [{ name, problem: connectionProblem(problem) }],
  );
  if (!entries.some(({ problem, isSetUp }) => problem === null && isSetUp))
    throw notInitialized(problems, failure);
  // A node that has begun to join and cannot continue is left out too. It must not block the others.
  const waits = ({ address, problem, isSetUp }: SurveyEntry): boolean =>
    nodeNamed(topology, address.name) === undefined || (problem === null && !isSetUp);
  const waiting = entries.filter(waits).map(({ address, problem }) => ({
    name: address.name,
    address,
    problem: connectionProblem(problem ?? failure),
  }));
  // Do not fail because a node cannot write or keeps losing its connection. The status probes find that out later.
  if (problems.length === 0 && waiting.length === 0 && !isOutOfService(failure)) throw failure;
  const nodes = entries
    .filter((entry) => !waits(entry))
    .map((entry) => nodeOf(entry, topology, options.cluster));
  const unreachable = problems.filter(({ name }) => nodes.some((node) => node.name === name));
  return { topology, nodes, unreachable, waiting, removed: removedOf(found, options) };
}

/** The error if no initialized node answers. It explains that initializing a cluster needs all its nodes. */
function notInitialized(down: readonly UnreachableNode[], failure: unknown): unknown {
  if (!isUnreachable(failure)) return failure;
  const why = down.map(({ name, problem }) => `${name} (${problem})`).join(', ');
  return new PgquorumError(
    'node_unreachable',
    'to set up a new cluster, all nodes must be reachable; to use an existing one, at least one node; not ' +
      `reached: ${why}`,
    { cause: failure },
  );
}

function nodeOf(
  { address, problem, identity }: SurveyEntry,
  topology: Topology,
  cluster: string,
): ClusterNode {
  const { name } = address;
  // Prefer the node number in the node's own database: after a renumbering, the topology gets the new number later.
  if (problem === null)
    return { name, number: identity!.number, spare: identity!.spare, address, joining: identity!.joining };
  const { number, spare } = nodeNamed(topology, name) as FoundNode;
  const removed = nodesEverNamed(topology, name).flatMap((node) => (node.removed ? numbersOf(node) : []));
  return {
    name,
    number,
    spare,
    address: { ...address, expected: { cluster, name, removed } },
    joining: false,
  };
}

const admitEveryMs = 5000;

export interface WaitingOptions {
  readonly opening: InitOptions;
  /** Called after each attempt with the nodes that still wait, and why. */
  readonly onWaiting: (waiting: readonly WaitingNode[]) => void;
}

/** Lets the waiting nodes join when their problems are gone. Runs until no node waits or the signal aborts. */
export async function admitWaiting(
  { opening, onWaiting }: WaitingOptions,
  signal: AbortSignal,
): Promise<void> {
  const areAdmitted = async (): Promise<boolean> => {
    try {
      const { waiting } = await openCluster({ ...opening, signal });
      onWaiting(waiting);
      return waiting.length === 0;
    } catch (cause) {
      if (!signal.aborted && !isUnreachable(cause)) throw cause;
      return false;
    }
  };
  await pause(admitEveryMs, signal);
  if (!signal.aborted) await until(areAdmitted, { everyMs: admitEveryMs, stop: signal });
}
