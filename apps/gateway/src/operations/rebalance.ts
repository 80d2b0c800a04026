/** Plans and starts rebalances, reports hot shards, and sets the automatic mode. */
import { z } from 'zod';
import { newestTopology, TopologyStore } from '#core/cluster/control/store.pg.ts';
import type { Topology } from '#core/cluster/topology/topology.ts';
import { hotShards, requestsOf } from '#core/shards/plan/hot.ts';
import { measures, type RebalancePlan } from '#core/shards/plan/plan.ts';
import { modeOf, stored, type RebalanceSettings } from '#core/shards/plan/state.ts';
import { RebalanceSurvey } from '#core/shards/rebalance/survey.pg.ts';
import type { ReadRates } from '#core/shards/moves/read-rates.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import type { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import { defaultTimeoutMs } from '#core/data/writes/consistency.ts';
import type { JobView } from '#core/jobs/job.ts';
import { rebalanceModes, type RebalanceMode } from '#core/platform/config/replication-settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { parseWith } from '#core/platform/requests/fields.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import type { JobOperations } from './jobs.ts';
import type { MeasuredShardView, ShardOperations } from './shards.ts';

export const rebalanceRequest = z.strictObject({
  dryRun: z.boolean().optional().describe('Answers with the plan, and changes nothing.'),
  by: z
    .enum(measures)
    .optional()
    .describe('The plan evens out this measure between the nodes. Default: count.'),
});

export const modeRequest = z.strictObject({
  mode: z.enum(rebalanceModes).nullable().describe('With null, PGQUORUM_REBALANCE applies again.'),
});

export interface ModeView {
  readonly mode: RebalanceMode;
  /** False if the mode is the setting of the gateway that answers. */
  readonly overridden: boolean;
}

export interface HotShardView extends MeasuredShardView {
  readonly collection: string;
  /** The average of reads and writes of the other shards of the collection. */
  readonly othersPerSecond: number;
}

export interface RebalanceParts {
  readonly nodes: Nodes;
  readonly directory: CollectionDirectory;
  readonly shards: ShardOperations;
  readonly jobs: JobOperations;
  readonly reads: ReadRates;
  readonly settings: RebalanceSettings;
}

export class RebalanceOperations {
  readonly #parts: RebalanceParts;

  constructor(parts: RebalanceParts) {
    this.#parts = parts;
  }

  /** Returns the plan for a dry run, and otherwise the job that carries it out. */
  async rebalance(body: unknown): Promise<RebalancePlan | JobView> {
    const { nodes, jobs, reads, settings } = this.#parts;
    const { dryRun = false, by = 'count' } = parseWith(rebalanceRequest, body === undefined ? {} : body);
    const survey = await RebalanceSurvey.of(nodes.all);
    const { obstacle } = survey;
    if (!dryRun && obstacle !== null) throw obstacle;
    const plan = await survey.plan({
      by,
      rebalanceAfterMs: settings.rebalanceAfterMs,
      readsPerSecond: (collection, shard) => reads.perSecond(collection, shard, performance.now()),
    });
    return dryRun ? plan : jobs.start(survey.jobFor(plan));
  }

  /** The hottest first. */
  async hotShards(): Promise<HotShardView[]> {
    const { directory, shards } = this.#parts;
    const found: HotShardView[] = [];
    for (const { name } of await directory.list(deadlineIn(defaultTimeoutMs))) {
      const measured = await shards.list(name).catch((cause: unknown) => {
        if (isPgquorumError(cause) && cause.code === 'collection_not_found') return [];
        throw cause;
      });
      found.push(...hotShards(measured).map((shard) => ({ collection: name, ...shard })));
    }
    return found.toSorted((a, b) => requestsOf(b) - requestsOf(a));
  }

  async mode(): Promise<ModeView> {
    return this.#modeView(await newestTopology(this.#parts.nodes.all));
  }

  async setMode(body: unknown, principal: string): Promise<ModeView> {
    const { mode } = parseWith(modeRequest, body);
    await using store = new TopologyStore(this.#parts.nodes.all);
    const { topology } = await store.set('rebalance-mode', () => mode, principal);
    return this.#modeView(topology);
  }

  #modeView(topology: Topology): ModeView {
    return {
      mode: modeOf(topology, this.#parts.settings),
      overridden: stored(topology, 'rebalance-mode') !== null,
    };
  }
}
