/**
 * Opens edges before a command that needs them, and closes edges that are no longer needed. No data is lost if either
 * step is skipped: the command itself adds missing edges, and an edge that opens late copies what it has missed.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { drain } from '../../replication/index.ts';
import {
  covers,
  edgeBetween,
  edgesToOpen,
  tryOut,
  type Command,
  type PairEdge,
  type Topology,
} from '../../topology/index.ts';
import type { ClusterPort, EdgeReplica } from './port.ts';

const openedPollMs = 50;

/**
 * Resolves with true when the edges are open between the nodes that can be reached, and with false if that takes too
 * long. Throws `too_few_slots`, before anything is decided, if a server has too few slots for them.
 */
export async function openEdges(
  cluster: ClusterPort,
  { topology, edges }: { readonly topology: Topology; readonly edges: readonly PairEdge[] },
  {
    by,
    ...patience
  }: {
    readonly withinMs: number;
    readonly signal?: AbortSignal | undefined;
    readonly by?: string | undefined;
  },
): Promise<boolean> {
  if (edges.length === 0) return true;
  await using reached = await cluster.reach([...new Set(edges.flatMap(({ nodes }) => nodes))]);
  const { live } = reached;
  const own = (name: string): PairEdge[] => edges.filter(({ nodes }) => nodes.includes(name));
  await awaitAll(
    live.map(async (node) => {
      const added = own(node.name).filter(
        ({ nodes }) => edgeBetween(topology, ...nodes) === undefined,
      ).length;
      const problem = added === 0 ? null : await node.lacksSlotsFor(added);
      if (problem !== null)
        throw new PgquorumError(
          'too_few_slots',
          `node ${node.name} needs ${added} more peers, but ${problem}`,
        );
    }),
  );
  if (edges.some(({ nodes, kind }) => !covers(edgeBetween(topology, ...nodes)?.kind, kind)))
    await cluster.decide({ kind: 'open-edges', edges }, by);
  const isOpenInto = async (target: EdgeReplica): Promise<boolean> => {
    const open = await target.openSources();
    return own(target.name).every(({ nodes, kind }) => {
      const origin = nodes.find((name) => name !== target.name)!;
      return covers(open.get(origin), kind) || !live.some(({ name }) => name === origin);
    });
  };
  const areOpen = async (): Promise<boolean> => !(await awaitAll(live.map(isOpenInto))).includes(false);
  return await until(areOpen, { everyMs: openedPollMs, ...patience });
}

/** Returns the edges that `openEdges` must open before this command. */
export const edgesFor = (
  topology: Topology,
  command: Command,
): { topology: Topology; edges: PairEdge[] } => ({
  topology,
  edges: edgesToOpen(topology, tryOut(topology, command)),
});

const drainMs = 5000;

/** Closes each surplus edge whose changes are fully applied in both directions. The others stay until a later call. */
export async function closeEdges(
  cluster: ClusterPort,
  surplus: readonly PairEdge[],
  signal: AbortSignal,
): Promise<void> {
  await using reached = await cluster.reach([...new Set(surplus.flatMap(({ nodes }) => nodes))]);
  const { live } = reached;
  const lags = await drain(live, live, { withinMs: drainMs, signal });
  const edges = surplus.filter(
    ({ nodes }) =>
      nodes.every((name) => live.some((node) => node.name === name)) &&
      !lags.some(({ origin, target }) => nodes.includes(origin!) && nodes.includes(target)),
  );
  if (edges.length > 0) await cluster.decide({ kind: 'close-edges', edges });
}
