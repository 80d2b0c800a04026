/**
 * The job `resize` adds or removes several nodes. They join and leave one after the other, because majorities may
 * change by only one node at a time. But the replica sets change only once, so each shard moves directly to its final
 * nodes.
 *
 * Each step is the work of another kind of job. A cancelled job rolls back the step that runs. Nodes that have joined
 * stay, and so do shards that have moved.
 */
import { newestTopology } from '../../topology/index.pg.ts';
import {
  isRemoved,
  nodeNamed,
  presentNodes,
  type AddReplicaJob,
  type RemoveReplicaJob,
  type ResizeJob,
  type Topology,
} from '../../topology/index.ts';
import { endsJob, jobWaits, type JobHandle, type JobWork } from '../../jobs/job.ts';
import type { TakeShardsJob } from '../../rebalancing/index.ts';
import { placeNodes } from '../leaving/remove-work.pg.ts';

export interface ResizeWorks {
  readonly add: JobWork<AddReplicaJob>;
  readonly takeShards: JobWork<TakeShardsJob>;
  readonly remove: JobWork<RemoveReplicaJob>;
}

type Place = Parameters<JobWork>[1];

/** The part of a JobHandle that all steps have. */
type Inner = Pick<JobHandle, 'id' | 'signal' | 'isRollback'> & {
  readonly checkpoint: never;
  report(progress: unknown, checkpoint?: unknown): Promise<void>;
  reportLast(progress: unknown, checkpoint: unknown): Promise<void>;
};

export const resizeWork =
  (works: ResizeWorks): JobWork<ResizeJob> =>
  async (job, place) => {
    const { add, remove, by } = job.arguments;
    const steps = stepsOf(job, works, place);
    const { next: first = 0, inner: begun = null } = job.checkpoint ?? {};
    const giveUp = async (): Promise<null> => {
      await placeNodes(place.nodes, { names: remove, from: 'leaving', to: null }, by);
      await placeNodes(place.nodes, { names: add.map(({ name }) => name), from: 'joining', to: 'asked' }, by);
      return null;
    };
    for (const [next, step] of steps.entries()) {
      if (next < first) continue;
      const progress = { done: next, total: steps.length, unit: 'steps' } as const;
      if (!job.isRollback) await requireCurrent(place);
      await step({
        id: job.id,
        signal: job.signal,
        isRollback: job.isRollback,
        checkpoint: (next === first ? begun : null) as never,
        report: (_, inner) => job.report(progress, inner === undefined ? undefined : { next, inner }),
        reportLast: (_, inner) => job.reportLast(progress, { next, inner }),
      }).catch(async (cause: unknown) => {
        if (endsJob(cause, job)) await giveUp();
        throw cause;
      });
      if (job.isRollback) return giveUp();
      await job.report({ ...progress, done: next + 1 }, { next: next + 1, inner: null });
    }
    return { nodes: namesOf(await newestTopology(place.nodes)).length };
  };

function stepsOf(
  job: JobHandle<ResizeJob>,
  works: ResizeWorks,
  place: Place,
): ((inner: Inner) => Promise<unknown>)[] {
  const { add, giveShards, remove, by } = job.arguments;
  const { nodes } = place;
  const takers = [...add.flatMap(({ name, withoutShards }) => (withoutShards ? [] : name)), ...giveShards];
  const adding = add.map((node, at) => (inner: Inner) => {
    const args = { ...node, withoutShards: node.withoutShards ?? 'joining' };
    return works.add({ ...inner, arguments: args, secret: job.secret[at]! }, place);
  });
  const filling = async (inner: Inner): Promise<unknown> => {
    if (!inner.isRollback) await placeNodes(nodes, { names: takers, from: 'any', to: null }, by);
    return works.takeShards({ ...inner, arguments: { nodes: takers }, secret: undefined }, place);
  };
  const removing = remove.map((node) => async (inner: Inner) => {
    // Skip a node that is already gone. It may have been declared lost meanwhile.
    if (inner.checkpoint === null && !nodes.some(({ name }) => name === node)) return null;
    if (!inner.isRollback) await placeNodes(nodes, { names: remove, from: null, to: 'leaving' }, by);
    const args = { node, lost: false, despite: null, topics: 'keep', by } as const;
    return works.remove({ ...inner, arguments: args, secret: undefined }, place);
  });
  return [...adding, ...(takers.length > 0 ? [filling] : []), ...removing];
}

const namesOf = (topology: Topology): string[] =>
  presentNodes(topology).flatMap(({ name, role }) => (role === 'witness' ? [] : name));

/**
 * Makes the job wait if its list of nodes is outdated. The job starts again when its process has learned of the node
 * that has just joined or left.
 */
async function requireCurrent({ nodes }: Place): Promise<void> {
  const topology = await newestTopology(nodes);
  const isKnown = (name: string): boolean =>
    nodes.some((node) => node.name === name) || nodeNamed(topology, name)!.joining !== null;
  if (!namesOf(topology).every(isKnown) || nodes.some(({ name }) => isRemoved(topology, name)))
    throw jobWaits('the nodes of the cluster have just changed');
}
