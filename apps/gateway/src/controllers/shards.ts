/** Reports where the shards of a collection are and what they hold, moves them, and rebalances. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { newestTopology, TopologyStore } from '#core/topology/index.pg.ts';
import { ShardPlacement, type Topology } from '#core/topology/index.ts';
import { hotShards, modeOf, moveJob, ReadRates, requestsOf, stored } from '#core/rebalancing/index.ts';
import { measureShards, RebalanceSurvey, type ShardMeasure } from '#core/rebalancing/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { checkKey, defaultTimeoutMs, readRowReplicas, storedIds } from '#core/quorum/index.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { integerIn, invalid } from '#core/platform/requests/fields.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { monotonicMs, wallClockMs } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { sessionTimeoutMs } from '#core/postgres/timeouts.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

type MeasuredShardView = Result<'listShards'>['items'][number];
type ShardView = Pick<MeasuredShardView, 'id' | 'primary' | 'replicas' | 'next' | 'status'>;

/** The time limit for measuring shards. If a large collection takes longer, the answer has no measurements. */
const measuredWithinMs = 3000;

@Controller()
export class ShardsController {
  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(ShardPlacement) private readonly placement: ShardPlacement,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(ReadRates) private readonly reads: ReadRates,
    @Inject(ReplicaRouter) private readonly router: ReplicaRouter,
  ) {}

  @Serves(api.listShards)
  async list({ collection, ...query }: Input<'listShards'>): Promise<Result<'listShards'>> {
    return pageOf(await this.#measured(collection), query, ({ id }) => String(id));
  }

  /** Bypasses the cache: reads the shard map from all nodes that can be reached. */
  async #measured(name: string): Promise<MeasuredShardView[]> {
    const collection = await this.directory.refresh(name, deadlineIn(defaultTimeoutMs));
    const views = Array.from({ length: collection.table.shards }, (_, shard) =>
      this.#view(collection, shard as ShardNumber),
    );
    const measured = await this.#measure(collection, views);
    const nowMs = monotonicMs();
    return views.map((view) => {
      const { rows = null, bytes = null, writesPerSecond = null } = measured.get(view.id) ?? {};
      const readsPerSecond = this.reads.perSecond(name, view.id, nowMs);
      return { ...view, rows, bytes, writesPerSecond, readsPerSecond };
    });
  }

  /** Measures each shard on its primary. */
  async #measure(
    { table }: CollectionRow,
    views: readonly ShardView[],
  ): Promise<ReadonlyMap<number, ShardMeasure>> {
    const asked = Map.groupBy(views, ({ primary }) => primary);
    const parts = await Promise.allSettled(
      [...asked].map(async ([primary, held]) => {
        const node = primary === null ? undefined : this.nodes.byName(primary);
        const shards = held.map(({ id }) => id);
        if (node === undefined) return undefined;
        const deadline = deadlineIn(sessionTimeoutMs(node.address, measuredWithinMs));
        return node.run(deadline, (client) => measureShards(client, table, { shards, nowMs: wallClockMs() }));
      }),
    );
    return new Map(
      parts.flatMap((part) =>
        part.status === 'fulfilled'
          ? (part.value ?? []).map((measurement) => [measurement.shard, measurement] as const)
          : [],
      ),
    );
  }

  @Serves(api.getShardOfKey)
  async of({ collection: name, key: id }: Input<'getShardOfKey'>): Promise<Result<'getShardOfKey'>> {
    const key = checkKey(id);
    const collection = await this.directory.get(name, deadlineIn(defaultTimeoutMs));
    storedIds(collection, null)(key);
    const { id: shard, primary, replicas } = this.#view(collection, shardOf(key, collection.table));
    return { shard, primary, replicas };
  }

  @Serves(api.listRowReplicas)
  async ofRow({ collection: name, id: key }: Input<'listRowReplicas'>): Promise<Result<'listRowReplicas'>> {
    const deadline = deadlineIn(defaultTimeoutMs);
    const collection = await this.directory.get(name, deadline);
    const id = storedIds(collection, null)(checkKey(key));
    const item = { id, shard: shardOf(id, collection.definition) };
    return { items: await readRowReplicas(this.router, collection, { item, deadline }) };
  }

  /** Bypasses the cache: reads the shard map from all nodes that can be reached. */
  async replicasOf(name: string, shard: number): Promise<readonly string[]> {
    const collection = await this.directory.refresh(name, deadlineIn(defaultTimeoutMs));
    integerIn('shard', shard, { min: 0, max: collection.table.shards - 1 });
    return this.placement.replicasOf(collection, shard as ShardNumber);
  }

  /** Starts the job that moves a shard. The job checks the shard map again. */
  @Serves(api.moveShard)
  async move(
    { collection: name, shard, from, to }: Input<'moveShard'>,
    { principal: by }: Call,
  ): Promise<Result<'moveShard'>> {
    const { map, table } = await this.directory.get(name, deadlineIn(defaultTimeoutMs));
    if (!/^(0|[1-9]\d{0,4})$/.test(shard) || Number(shard) >= table.shards)
      throw invalid(`shard: must be a number from 0 to ${table.shards - 1}`);
    if (map === undefined)
      throw new PgquorumError(
        'invalid_request',
        `every node holds all shards of ${name}, so none can be moved`,
      );
    for (const node of [from, to])
      if (this.nodes.byName(node) === undefined) throw new PgquorumError('node_not_found', `node ${node}`);
    if (this.nodes.byName(to)?.isLearner === true)
      throw invalid(`to: ${to} is a learner, and holds no shards`);
    if (this.nodes.byName(to)?.isAside === true)
      throw new PgquorumError('membership_busy', `node ${to} is joining or being removed`);
    const job = await this.jobs.start(
      moveJob.request({ collection: name, shard: Number(shard), from, to, by }),
    );
    return { job };
  }

  /** Returns the plan for a dry run, and otherwise the job that executes it. */
  @Serves(api.rebalance)
  async rebalance({ dryRun = false, by = 'count' }: Input<'rebalance'>): Promise<Result<'rebalance'>> {
    const { nodes, jobs, settings } = this;
    const survey = await RebalanceSurvey.of(nodes.all);
    const { obstacle } = survey;
    if (!dryRun && obstacle !== null) throw obstacle;
    const plan = await survey.plan({ by, rebalanceAfterMs: settings.rebalanceAfterMs });
    return dryRun ? plan : { job: await jobs.start(survey.jobFor(plan)) };
  }

  /** Lists the shards with the most requests first. */
  @Serves(api.listHotShards)
  async hot(query: Input<'listHotShards'>): Promise<Result<'listHotShards'>> {
    const found: Result<'listHotShards'>['items'][number][] = [];
    for (const { name } of await this.directory.list(deadlineIn(defaultTimeoutMs))) {
      const measured = await this.#measured(name).catch((cause: unknown) => {
        if (hasCode(cause, 'collection_not_found')) return [];
        throw cause;
      });
      found.push(...hotShards(measured).map((shard) => ({ collection: name, ...shard })));
    }
    found.sort((a, b) => requestsOf(b) - requestsOf(a));
    return pageOf(found, query, ({ collection, id }) => `${collection}/${id}`);
  }

  @Serves(api.getRebalanceMode)
  async mode(): Promise<Result<'getRebalanceMode'>> {
    return this.#modeView(await newestTopology(this.nodes.all));
  }

  @Serves(api.setRebalanceMode)
  async setMode(
    { mode }: Input<'setRebalanceMode'>,
    { principal }: Call,
  ): Promise<Result<'setRebalanceMode'>> {
    await using store = new TopologyStore(this.nodes.all);
    const { topology } = await store.set('rebalance-mode', () => mode, principal);
    return this.#modeView(topology);
  }

  #modeView(topology: Topology): Result<'getRebalanceMode'> {
    return {
      mode: modeOf(topology, this.settings),
      overridden: stored(topology, 'rebalance-mode') !== null,
    };
  }

  #view(collection: CollectionRow, shard: ShardNumber): ShardView {
    const replicas = this.placement.replicasOf(collection, shard);
    const next = collection.map?.find((entry) => entry.shard === shard)?.next ?? null;
    const live = this.nodes.inOrder(replicas).filter((node) => node.isUp);
    const status =
      live.length === 0
        ? 'unavailable'
        : next !== null
          ? 'moving'
          : live.length < replicas.length
            ? 'degraded'
            : 'active';
    return {
      id: shard,
      primary: live[0]?.name ?? null,
      replicas,
      ...(next === null ? {} : { next }),
      status,
    };
  }
}

@Module({ controllers: [ShardsController] })
export class ShardsModule {}
