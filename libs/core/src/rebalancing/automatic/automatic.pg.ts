/**
 * The loop `rebalance` of a replicator. It works only while its node is the leader, and has four duties:
 * - It closes the edges that nothing needs any more.
 * - It adds replicas to shards that have too few, whatever the rebalance mode is.
 * - It plans a rebalance once for each change of the situation: a node has joined or left, has been down for long, or
 *   is back. So a job that an operator cancels does not start again. The last situation is stored in the topology, so a
 *   new leader does not plan for it again.
 * - In the mode `load`, it measures the load of the nodes, and moves hot shards away from the busiest one.
 */
import { closeEdges } from '../../nodes/index.ts';
import { noTopology, surplusEdges } from '../../topology/index.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import { startJob } from '../../jobs/job-store.pg.ts';
import { peerConnection } from '../../tables/shard-map.pg.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { isJobWaiting } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { decideOn, readTopology } from '../../topology/index.pg.ts';
import { hasCode, isPgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, wallClockMs } from '../../platform/runtime.ts';
import type { ShardJobSettings } from '../moves/jobs.pg.ts';
import type { CopyPlaces } from '../moves/jobs.ts';
import { Mover } from '../moves/mover.pg.ts';
import { shardsOn } from '../moves/shards.pg.ts';
import { relievedBy } from '../plan/load.ts';
import { amountText, type RebalancePlan } from '../plan/plan.ts';
import { underReplicated, type ShardChange } from '../plan/planner.ts';
import { isUp, modeOf, movesShards, occasionOf, situationOf, stored, storing } from '../plan/state.ts';
import { RebalanceSurvey } from './survey.pg.ts';

/** `steady`: no move is worth it. `uneven`: moves are worth it, if the next check finds the same. */
export type LoadCheck = 'steady' | 'uneven' | 'started';

export interface AutomaticOptions extends ShardJobSettings {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly loadCheckIntervalMs: number;
  readonly onLoadChecked: (outcome: LoadCheck) => void;
}

const hasWorkSql = `(exists (select from pgquorum.topology t where t.leader = t.member)
  and exists (select from pgquorum.shard_map))`;
/** A `rebalance` event contains at most this many steps of the plan. */
const eventStepsMax = 100;
/**
 * The pause between attempts to add missing replicas. Each attempt interrupts a running rebalance, so the pause is
 * longer after an error that will not go away by itself.
 */
const repairPauseMs = { usual: 5000, afterRefusal: 60_000 };

/** Runs until the signal aborts or an error occurs. */
export async function runAutomaticRebalance(options: AutomaticOptions, schedule: Schedule): Promise<void> {
  const { node } = options;
  const { signal } = schedule;
  await using checks = WorkChecks.on(node.address);
  await using own = new Sessions([node], peerConnection);
  const copies: CopyPlaces = {};
  let repairAtMs = 0;
  let loadCheckAtMs = monotonicMs() + options.loadCheckIntervalMs;
  let lastCheck: LoadCheck = 'steady';
  let topology = noTopology;
  let surplus = new Set<string>();
  await every(schedule, async () => {
    if (!(await checks.isAny(hasWorkSql))) return own.close();
    const client = await own.on(node.name);
    const newer = await client.query('select from pgquorum.topology t where t.index > $1', [topology.index]);
    if (newer.rowCount === 1) topology = await readTopology(client);
    // An edge is closed only if it was unneeded in two rounds in a row, because the next move may need it again.
    const before = surplus;
    const unneeded = surplusEdges(topology, wallClockMs());
    surplus = new Set(unneeded.map(({ nodes }) => nodes.join()));
    const due = unneeded.filter(
      ({ nodes }) => before.has(nodes.join()) && nodes.every((name) => isUp(topology, name)),
    );
    if (due.length > 0) await closeEdges(shardsOn(options.nodes), due, signal);
    if (monotonicMs() >= repairAtMs && underReplicated(topology).length > 0) {
      const pauseMs = await repair(options, copies, signal);
      repairAtMs = monotonicMs() + pauseMs;
    }
    if (
      occasionOf(stored(topology, 'rebalance-situation'), situationOf(topology, options, wallClockMs())) !==
      null
    )
      await react(options, signal).catch((cause: unknown) => {
        if (!isJobWaiting(cause)) throw cause;
      });
    if (modeOf(topology, options) !== 'load') lastCheck = 'steady';
    else if (monotonicMs() >= loadCheckAtMs) {
      lastCheck = await checkLoad(options, lastCheck);
      loadCheckAtMs = monotonicMs() + options.loadCheckIntervalMs;
      options.onLoadChecked(lastCheck);
    }
  });
}

/** Returns the pause before the next attempt, in ms. */
async function repair(options: AutomaticOptions, copies: CopyPlaces, signal: AbortSignal): Promise<number> {
  const { node, logger } = options;
  const onSwitched = async ({ collection, shard, to }: ShardChange): Promise<void> =>
    logger.info({ collection, shard, to }, 'added a replica to a shard that had too few');
  try {
    await using mover = new Mover({ ...options, task: 'repair', owner: node.name, signal });
    await mover.run({ kind: 'repair' }, { copies, onSwitched });
  } catch (cause) {
    if (signal.aborted || isJobWaiting(cause) || hasCode(cause, 'collection_not_found'))
      return repairPauseMs.usual;
    logger.warn({ err: cause }, 'could not add a replica to a shard, and will retry');
    if (isPgquorumError(cause) && !cause.entry.retry) return repairPauseMs.afterRefusal;
  }
  return repairPauseMs.usual;
}

async function react(options: AutomaticOptions, signal: AbortSignal): Promise<void> {
  const { node, nodes, rebalanceAfterMs } = options;
  // Takes the mover's lease, which prevents planning while shards move, or while a former leader plans.
  await using mover = new Mover({ ...options, task: 'planning', owner: node.name, signal });
  await mover.acquire();
  const survey = await RebalanceSurvey.of(nodes);
  const { topology } = survey;
  const situation = situationOf(topology, options, wallClockMs());
  const occasion = occasionOf(stored(topology, 'rebalance-situation'), situation);
  // Does not plan while this process does not know a new node. The process restarts its loops when it learns of the
  // node, and plans then.
  if (
    occasion === null ||
    !situation.nodes.every((name) => nodes.some((candidate) => candidate.name === name))
  )
    return;
  if (situation.mode !== 'off' && occasion.causes.length > 0) {
    if (survey.obstacle !== null) return;
    const { causes, repairsOnly } = occasion;
    const planned = await survey.plan({ by: 'count', repairsOnly, rebalanceAfterMs });
    await publish(options, survey, { planned, causes, starts: movesShards(situation.mode) });
  }
  await decideOn(nodes, storing(topology, 'rebalance-situation', situation));
}

/** Starts a rebalance by load if two checks in a row find it worth it. So a short burst of requests moves nothing. */
async function checkLoad(options: AutomaticOptions, lastCheck: LoadCheck): Promise<LoadCheck> {
  const survey = await RebalanceSurvey.of(options.nodes);
  if (survey.obstacle !== null) return 'steady';
  const planned = await survey.plan({ by: 'load', rebalanceAfterMs: options.rebalanceAfterMs });
  const busiest = relievedBy(planned);
  if (busiest === null) return 'steady';
  if (lastCheck !== 'uneven') return 'uneven';
  const causes = [`${busiest.name} has ${amountText(busiest.before.load, 'load')}`];
  await publish(options, survey, { planned, causes, starts: true });
  return 'started';
}

interface Decision {
  readonly planned: RebalancePlan;
  readonly causes: readonly string[];
  readonly starts: boolean;
}

/** Starts the job if the decision says so, and emits the event. */
async function publish(
  { node, nodes, logger }: AutomaticOptions,
  survey: RebalanceSurvey,
  { planned, causes, starts }: Decision,
): Promise<void> {
  if (planned.steps.length === 0) return;
  await using sessions = new Sessions(nodes, peerConnection);
  const job = starts
    ? { job: (await startJob(await sessions.on(node.name), survey.jobFor(planned))).id }
    : {};
  const happened = starts ? 'started' : 'suggested';
  logger.info({ causes, plan: planned.summary, ...job }, `${happened} a rebalance`);
  const body = {
    happened,
    causes,
    ...job,
    plan: { ...planned, steps: planned.steps.slice(0, eventStepsMax) },
  };
  // An event stream reads only one node, so all nodes get the event.
  for (const { client } of await sessions.onLive()) await emitEvent(client, 'rebalance', body);
}
