/**
 * The jobs that move shards. Each gives a goal to the mover (mover.pg.ts), and reports its progress. The shard map
 * shows what is done, so a job continues after a kill at any point. The removal of a node uses the mover too.
 */
import { decideOn, newestTopology } from '../../topology/index.pg.ts';
import { shardMaps, type Topology } from '../../topology/index.ts';
import { endsJob, jobWaits, type JobHandle, type JobWork } from '../../jobs/job.ts';
import { sum } from '../../model/placement/parts.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { sleep } from '../../platform/runtime.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import {
  isStepDone,
  movingEntries,
  rollbackOf,
  type RebalanceStep,
  type ShardChange,
} from '../plan/planner.ts';
import { modeOf, movesShards, revisionOf, stored, storing, type RebalanceSettings } from '../plan/state.ts';
import type { ChangeFactorJob, MoveJob, RebalanceJob, TakeShardsJob } from './jobs.ts';
import { awaitCleaning } from './move.ts';
import { copyKey, Mover, type MoverSettings } from './mover.pg.ts';
import { shardsOn } from './shards.pg.ts';

export type ShardJobSettings = MoverSettings & RebalanceSettings;

/**
 * Makes a job wait for as long as a node is down, instead of failing. If the job failed, no other job would finish the
 * moves that it has begun.
 */
function waitIfNodeDown(cause: unknown): never {
  if (!isUnreachable(cause) && !hasCode(cause, 'replicas_unavailable')) throw cause;
  throw jobWaits('a node is away: the job continues when that node is back', cause);
}

// move-shard
// -----------------------------------------------------------------------------

export const moveWork =
  (settings: MoverSettings): JobWork<MoveJob> =>
  async (job, { nodes }) => {
    const { by, ...move } = job.arguments;
    const { signal } = job;
    const goal = { kind: 'move', move } as const;
    await using mover = new Mover({ ...settings, task: 'move-shard', owner: job.id, nodes, signal, by });
    if (job.isRollback) return await mover.rollBack(goal).then(() => move);
    const copies = job.checkpoint?.copies ?? {};
    let keys = job.checkpoint?.keys ?? 0;
    const report = (): Promise<void> => {
      keys = copies[copyKey(move)]?.keys ?? keys;
      return job.report({ done: keys, unit: 'keys' }, { copies, keys });
    };
    await mover.run(goal, { copies, onCopied: report });
    // Release the mover's lease before the old replica deletes its rows, because that step waits for every replica.
    // Other shards may move in the meantime.
    await mover.release();
    await awaitCleaning({ shards: shardsOn(nodes), move, signal, onPhase: report });
    return move;
  };

// take-shards
// -----------------------------------------------------------------------------

export const takeShardsWork =
  (settings: ShardJobSettings): JobWork<TakeShardsJob> =>
  async (job, { nodes }) => {
    const { nodes: joined } = job.arguments;
    const goal = { kind: 'join', nodes: joined } as const;
    const copies = job.checkpoint?.copies ?? {};
    let taken = job.checkpoint?.taken ?? 0;
    let heldBefore = job.checkpoint?.heldBefore;
    let total: number | undefined;
    const report = (): Promise<void> =>
      job.report({ done: taken, total, unit: 'shards' }, { copies, taken, heldBefore: heldBefore! });
    await using mover = new Mover({
      ...settings,
      task: 'take-shards',
      owner: job.id,
      nodes,
      signal: job.signal,
    });
    if (job.isRollback) await mover.rollBack(goal);
    // A job that has begun finishes, even if the rebalance mode has changed since.
    else if (job.checkpoint !== null || movesShards(modeOf(await newestTopology(nodes), settings))) {
      // Count the taken shards in the shard map. Unlike the checkpoint, the map also shows moves that were completed
      // after an earlier run had failed or stopped.
      const onRound = (topology: Topology): Promise<void> => {
        const held = [...shardMaps(topology).values()]
          .flat()
          .flatMap(({ replicas }) => replicas.filter((name) => joined.includes(name)));
        heldBefore ??= held.length;
        taken = Math.max(taken, held.length - heldBefore);
        return report();
      };
      const onSwitched = (_: ShardChange, left: number): Promise<void> => {
        taken += 1;
        total = taken + left;
        return report();
      };
      await mover.run(goal, { copies, onRound, onCopied: report, onSwitched }).catch(waitIfNodeDown);
    }
    return { nodes: joined, shards: taken };
  };

// change-factor
// -----------------------------------------------------------------------------

/**
 * The job waits this long before it moves shards. For a second after the replication factor has changed, gateways may
 * still use the former definition, and read from any node (ddl/directory/directory.pg.ts).
 */
const formerDefinitionMs = 3000;

export const changeFactorWork =
  (settings: MoverSettings): JobWork<ChangeFactorJob> =>
  async (job, { nodes }) => {
    const { collection } = job.arguments;
    const { signal } = job;
    const goal = { kind: 'factor', collection } as const;
    const copies = job.checkpoint?.copies ?? {};
    let moves = job.checkpoint?.moves ?? 0;
    let total: number | undefined;
    const report = (): Promise<void> => job.report({ done: moves, total, unit: 'moves' }, { copies, moves });
    const onSwitched = (_: ShardChange, left: number): Promise<void> => {
      total = (moves += 1) + left;
      return report();
    };
    await using mover = new Mover({ ...settings, task: 'change-factor', owner: job.id, nodes, signal });
    if (job.isRollback) await mover.rollBack(goal);
    else {
      if (job.checkpoint === null) await sleep(formerDefinitionMs, signal);
      await mover.run(goal, { copies, onCopied: report, onSwitched }).catch(waitIfNodeDown);
    }
    return { collection, moves };
  };

// rebalance
// -----------------------------------------------------------------------------

export const rebalanceWork =
  (settings: ShardJobSettings): JobWork<RebalanceJob> =>
  async (job, { nodes }) => {
    const { by, steps } = job.arguments;
    const goal = { kind: 'rebalance', steps, rebalanceAfterMs: settings.rebalanceAfterMs } as const;
    await using mover = new Mover({
      ...settings,
      task: 'rebalance',
      owner: job.id,
      nodes,
      signal: job.signal,
    });
    const end = async (): Promise<null> => {
      const topology = await newestTopology(nodes);
      const last = stored(topology, 'rebalance-job');
      if (last?.job !== job.id || last.ended) return null;
      await mover.rollBack(goal);
      await decideOn(nodes, storing(topology, 'rebalance-job', { ...last, ended: true }));
      return null;
    };
    if (job.isRollback) return await end();
    const { tracker, finished } = trackSteps(job);
    try {
      await beginRebalance(job, mover, nodes)
        .then(() => mover.run(goal, tracker))
        .then(end)
        .catch(waitIfNodeDown);
    } catch (cause) {
      if (endsJob(cause, job)) await end();
      throw cause;
    }
    const moves = [...finished].filter(({ kind }) => kind === 'move');
    return {
      by,
      moved: moves.length,
      bytes: sum(moves, ({ bytes }) => bytes),
      preferred: finished.size - moves.length,
      skipped: steps.length - finished.size,
    };
  };

/**
 * Takes the mover's lease, and records in the topology that this job is the current rebalance. Throws
 * `rebalance_running` if another job was first.
 */
async function beginRebalance(
  job: JobHandle<RebalanceJob>,
  mover: Mover,
  nodes: readonly ClusterNode[],
): Promise<void> {
  const readChecked = async (): Promise<Topology> => {
    const topology = await newestTopology(nodes);
    const last = stored(topology, 'rebalance-job')?.job;
    if (last !== job.id && revisionOf(topology, 'rebalance-job') !== job.arguments.revision)
      throw new PgquorumError('rebalance_running', `job ${last} has run since this job was planned`);
    return topology;
  };
  await readChecked();
  await mover.acquire();
  const topology = await readChecked();
  const last = stored(topology, 'rebalance-job');
  if (last?.job === job.id) return;
  // The previous rebalance job has not ended properly. Roll back the moves that it has begun.
  if (last?.ended === false) await mover.update(movingEntries(topology).map(rollbackOf));
  await decideOn(nodes, storing(topology, 'rebalance-job', { job: job.id, ended: false })).catch(
    (cause: unknown) => {
      if (hasCode(cause, 'version_mismatch')) return beginRebalance(job, mover, nodes);
      throw cause;
    },
  );
}

/**
 * Reports the progress in keys. A step stays one key short of its total until its shard has switched to the new
 * replica.
 */
function trackSteps(job: JobHandle<RebalanceJob>) {
  const { steps } = job.arguments;
  const copies = job.checkpoint?.copies ?? {};
  const finished = new Set<RebalanceStep>();
  const keysOf = ({ rows }: RebalanceStep): number => Math.max(1, rows);
  const report = (): Promise<void> => {
    const done = sum(steps, (step) =>
      finished.has(step) ? keysOf(step) : Math.min(keysOf(step) - 1, copies[copyKey(step)]?.keys ?? 0),
    );
    return job.report({ done, total: sum(steps, keysOf), unit: 'keys' }, { copies, finished: finished.size });
  };
  const finish = (isDone: (step: RebalanceStep) => boolean): Promise<void> => {
    for (const step of steps) if (isDone(step)) finished.add(step);
    return report();
  };
  const onRound = (topology: Topology): Promise<void> => finish((step) => isStepDone(topology, step));
  const onSwitched = (move: ShardChange): Promise<void> => finish((step) => step === move);
  return { tracker: { copies, onRound, onCopied: report, onSwitched }, finished };
}
