/**
 * Queries the state of the nodes, measures the shards, and plans a rebalance from the results. Gateways and the leader
 * both use this survey. It also reads the open jobs once, to refuse a rebalance that could not run.
 */
import { shardConnection } from '../../tables/shard-map.pg.ts';
import type { JobRequest } from '../../jobs/job.ts';
import { assignedTo } from '../../model/shards/entry.ts';
import { readReportsSql } from '../../nodes/index.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import {
  fullNodeNamed,
  removeReplicaJob,
  resizeJob,
  type LiveCollection,
  type Topology,
} from '../../topology/index.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { newestTopology } from '../../topology/index.pg.ts';
import { measureShards, type ShardMeasure } from '../moves/measure.pg.ts';
import { rebalanceJob, takeShardsJob } from '../moves/jobs.ts';
import type { Measure, PlanNode, RebalancePlan } from '../plan/plan.ts';
import { planRebalance, type PlanShard } from '../plan/balance.ts';
import { readsIn, type ReadReport } from '../plan/load.ts';
import { failedNodes, isUp, revisionOf, stored, type RebalanceSettings } from '../plan/state.ts';

export interface PlanRequest extends Pick<RebalanceSettings, 'rebalanceAfterMs'> {
  readonly by: Measure;
  readonly repairsOnly?: boolean;
}

/** The timeout is long, because measuring reads the version of every row of a collection. */
const measuring = { ...shardConnection, answerWithinMs: 300_000 };

export class RebalanceSurvey {
  readonly topology: Topology;
  readonly #reports: readonly NodeReport[];

  private constructor(topology: Topology, reports: readonly NodeReport[]) {
    this.topology = topology;
    this.#reports = reports;
  }

  /** Reads the topology before the jobs. So a job that the topology names is always found, if its node answers. */
  static async of(nodes: readonly ClusterNode[]): Promise<RebalanceSurvey> {
    const topology = await newestTopology(nodes);
    return new RebalanceSurvey(topology, await Promise.all(nodes.map(reportOf)));
  }

  /** The reason why no rebalance can start now. Null if a rebalance can start. */
  get obstacle(): PgquorumError | null {
    const [rebalancing] = this.#jobsOf(rebalanceJob);
    if (rebalancing !== undefined)
      return new PgquorumError('rebalance_running', `job ${rebalancing.id} has not ended`);
    return this.#jobsOf(takeShardsJob, removeReplicaJob, resizeJob).length > 0
      ? new PgquorumError('membership_busy', 'shards are moving because a node joins or leaves')
      : null;
  }

  async plan(request: PlanRequest): Promise<RebalancePlan> {
    const nodes = this.#nodes(request);
    const up = this.#reports
      .map(({ node }) => node)
      .filter(({ name }) => nodes.some((node) => node.name === name && node.state === 'up'));
    await using sessions = new Sessions(up, measuring);
    const shards: PlanShard[] = [];
    const notes = this.obstacle === null ? [] : [`no rebalance can start now: ${this.obstacle.detail}`];
    for (const { name, live } of this.topology.collections.values()) {
      if (live?.map.length === 0) notes.push(`every node holds all shards of ${name}, so none can be moved`);
      if (live === null || live.map.length === 0) continue;
      shards.push(...this.#shards(live, await measure(live, sessions, up), nodes));
    }
    const plan = planRebalance({ ...request, nodes, shards });
    return { ...plan, notes: [...plan.notes, ...notes] };
  }

  jobFor({ by, steps }: RebalancePlan): JobRequest {
    return rebalanceJob.request({
      by,
      steps: steps.map(({ reason: _, ...step }) => step),
      revision: revisionOf(this.topology, 'rebalance-job'),
    });
  }

  #jobsOf(...kinds: readonly { readonly kind: string }[]): OpenJob[] {
    return this.#reports
      .flatMap(({ jobs }) => jobs)
      .filter((job) => kinds.some(({ kind }) => kind === job.kind));
  }

  /** The nodes for the plan, without those that join or leave, or whose removal was requested. */
  #nodes(request: PlanRequest): PlanNode[] {
    const { topology } = this;
    const failed = failedNodes(topology, request, wallClockMs());
    const leaving = this.#jobsOf(removeReplicaJob).map(({ node }) => node);
    return this.#reports.flatMap(({ node: { name }, answers, isJoining }) => {
      const known = fullNodeNamed(topology, name);
      if (known?.change !== null || isJoining || leaving.includes(name)) return [];
      const state =
        answers && isUp(topology, name) ? 'up' : !answers && failed.includes(name) ? 'failed' : 'away';
      return [{ name, zone: known.zone, weight: known.weight, state }];
    });
  }

  /**
   * The shards for the plan. Shards on joining or leaving nodes are left out, because the jobs of those nodes move
   * them.
   */
  #shards(
    { map, definition }: LiveCollection,
    measured: readonly ShardMeasure[],
    nodes: readonly PlanNode[],
  ): PlanShard[] {
    const states = new Map(nodes.map(({ name, state }) => [name, state]));
    // A gateway that has just changed its node has a report on two nodes.
    const reads = [...new Map(this.#reports.flatMap((report) => Object.entries(report.reads))).values()];
    const sizes = new Map(measured.map((size) => [size.shard, size]));
    // If the last rebalance job has not ended properly, the next job rolls back its moves (moves/jobs.pg.ts). So these
    // shards do not count as moving.
    const isAbandoned =
      this.#jobsOf(rebalanceJob).length === 0 && stored(this.topology, 'rebalance-job')?.ended === false;
    return map.flatMap((entry) => {
      const { collection, shard, replicas, next } = entry;
      if (!assignedTo(entry).every((name) => states.has(name))) return [];
      const isMoving =
        next !== null && !isAbandoned && !replicas.some((name) => states.get(name) === 'failed');
      return {
        ...(sizes.get(shard) ?? { shard, rows: 0, bytes: 0, writesPerSecond: 0 }),
        collection,
        replicas: isMoving ? next : replicas,
        readsPerSecond: readsIn(reads, collection, shard),
        isMoving,
        sets: this.topology.sets.get(String(definition.replicationFactor))!,
      };
    });
  }
}

interface OpenJob {
  readonly id: string;
  readonly kind: string;
  /** The node that the job adds or removes. */
  readonly node: string | null;
}

interface NodeReport {
  readonly node: ClusterNode;
  readonly answers: boolean;
  readonly isJoining: boolean;
  readonly jobs: readonly OpenJob[];
  /** By the id of the process. */
  readonly reads: Readonly<Record<string, ReadReport>>;
}

const reportSql = `select n.joining_since is not null as "isJoining", ${readReportsSql} as reads,
    array(select json_build_object('id', j.id, 'kind', j.kind, 'node', j.arguments ->> 'node') from pgquorum.job j
      where j.state in ('waiting', 'running') and j.kind = any ($1)) as jobs
  from pgquorum.node n`;

async function reportOf(node: ClusterNode): Promise<NodeReport> {
  const kinds = [rebalanceJob, takeShardsJob, removeReplicaJob, resizeJob].map(({ kind }) => kind);
  try {
    const { rows } = await withConnection(node.address, shardConnection, (client) =>
      client.query<Pick<NodeReport, 'isJoining' | 'jobs' | 'reads'>>(reportSql, [kinds]),
    );
    return { node, answers: true, ...(rows[0] ?? { isJoining: true, jobs: [], reads: {} }) };
  } catch (cause) {
    if (isUnreachable(cause)) return { node, answers: false, isJoining: false, jobs: [], reads: {} };
    throw cause;
  }
}

/** Measures each shard on its first replica that is up. */
async function measure(
  { table, map }: LiveCollection,
  sessions: Sessions<ClusterNode>,
  up: readonly ClusterNode[],
): Promise<ShardMeasure[]> {
  const asked = Map.groupBy(map, ({ replicas }) =>
    replicas.find((name) => up.some((node) => node.name === name)),
  );
  const parts = await awaitAll(
    [...asked].map(async ([name, entries]) => {
      if (name === undefined) return [];
      const shards = entries.map(({ shard }) => shard);
      return measureShards(await sessions.on(name), table, { shards, nowMs: wallClockMs() });
    }),
  );
  return parts.flat();
}
