/**
 * The loop `rebalance` of a replicator. It works only while its node leads. It plans once for each change of the
 * situation: a node has joined or left, has been down for long, or is back. So a job that an operator cancels does not
 * start again. The topology has the last situation, so the next leader continues from there.
 */
import { emitEvent } from '../../jobs/events/log.pg.ts';
import { startJob } from '../../jobs/job-store.pg.ts';
import { peerConnection } from '../../collections/shard-map.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';

import { Sessions } from '../../postgres/sessions.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { decideOn } from '../../cluster/control/store.pg.ts';
import { readTopology } from '../../cluster/control/tables.pg.ts';
import { noTopology } from '../../cluster/topology/topology.ts';
import { ownLeases } from '../../cluster/leases/own.pg.ts';
import {
  occasionOf,
  situationOf,
  stored,
  storing,
  type Occasion,
  type RebalanceSettings,
} from '../plan/state.ts';
import { RebalanceSurvey } from './survey.pg.ts';

export interface AutomaticOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly settings: RebalanceSettings & { readonly cluster: string };
  readonly logger: Logger;
}

const hasWorkSql = `(exists (select from pgquorum.topology t where t.leader = t.member)
  and exists (select from pgquorum.shard_map))`;
/** An event has only the first steps of a large plan. */
const toldStepsMax = 100;

/** Runs until the signal aborts or an error occurs. */
export async function runAutomaticRebalance(options: AutomaticOptions, schedule: Schedule): Promise<void> {
  const { node, settings } = options;
  await using checks = WorkChecks.on(node.address);
  await using own = new Sessions([node], peerConnection);
  let topology = noTopology;
  await every(schedule, async () => {
    if (!(await checks.isAny(hasWorkSql))) return own.close();
    const client = await own.on(node.name);
    const newer = await client.query('select from pgquorum.topology t where t.index > $1', [topology.index]);
    if (newer.rowCount === 1) topology = await readTopology(client);
    if (
      occasionOf(stored(topology, 'rebalance-situation'), situationOf(topology, settings, Date.now())) ===
      null
    )
      return;
    // A former leader may not have noticed yet that it no longer leads.
    await using leases = ownLeases({ ...options, cluster: settings.cluster });
    if ((await leases.tryAcquire('pgquorum:rebalance-plan')).kind === 'granted') await react(options);
  });
}

async function react(options: AutomaticOptions): Promise<void> {
  const { nodes, settings } = options;
  const survey = await RebalanceSurvey.of(nodes);
  const { topology } = survey;
  const situation = situationOf(topology, settings, Date.now());
  const occasion = occasionOf(stored(topology, 'rebalance-situation'), situation);
  // This process may not know a new node yet. Its loops start again when it does.
  if (occasion === null || !situation.nodes.every((name) => nodes.some((node) => node.name === name))) return;
  if (situation.mode !== 'off' && occasion.causes.length > 0) {
    if (survey.obstacle !== null) return;
    await plan(options, survey, { ...occasion, starts: situation.mode === 'on' });
  }
  await decideOn(nodes, storing(topology, 'rebalance-situation', situation));
}

async function plan(
  { node, nodes, settings, logger }: AutomaticOptions,
  survey: RebalanceSurvey,
  { causes, repairsOnly, starts }: Occasion & { readonly starts: boolean },
): Promise<void> {
  const planned = await survey.plan({
    by: 'count',
    repairsOnly,
    rebalanceAfterMs: settings.rebalanceAfterMs,
  });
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
    plan: { ...planned, steps: planned.steps.slice(0, toldStepsMax) },
  };
  // A stream has the events of one node.
  for (const { client } of await sessions.onLive()) await emitEvent(client, 'rebalance', body);
}
