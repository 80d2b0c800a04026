/** Reports the state of nodes and edges, and of the gateway itself. */
import { Controller, Inject, Injectable, Module, Res } from '@nestjs/common';
import type { FastifyReply } from 'fastify';
import { api, OperationCatalog, type Input, type Result } from '#api/catalog.ts';
import { openApiDocument } from '#api/generate/openapi.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { ShardPlacement } from '#core/topology/index.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
import { replicaStatuses, type Health, type ReplicaView } from '#core/health/index.ts';
import { StatusBoard, type NodeView } from '#core/health/index.pg.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { actions, advise } from '#core/platform/errors/actions.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import { SUPERVISOR } from '#host/gateway/core.module.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { Route, Serves } from '#host/gateway/serving/decorators.ts';

export type LagView = Result<'getLag'>;

@Injectable()
export class StatusViews {
  constructor(
    @Inject(StatusBoard) private readonly board: StatusBoard,
    @Inject(Nodes) private readonly all: Nodes,
    @Inject(ShardPlacement) private readonly placement: ShardPlacement,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(SUPERVISOR) private readonly supervisor: AskSupervisor | null,
  ) {}

  async nodes(): Promise<(NodeView & { primaryOf: number | null })[]> {
    const status = await this.board.read();
    const primaries = await this.#countPrimaries();
    return this.board
      .nodeViews(status)
      .map((view) => ({ ...view, primaryOf: primaries === null ? null : (primaries.get(view.id) ?? 0) }));
  }

  /**
   * The health of the cluster. For an embedded node that was stopped on request, the advice is simply to start it. Only
   * the supervisor (`pgquorum up`) knows which nodes were stopped that way.
   */
  async health(): Promise<Health> {
    const health = await this.board.health();
    if (this.supervisor === null || !health.problems.some(({ code }) => code === 'node_unreachable'))
      return health;
    const { nodes } = await this.supervisor({ kind: 'list' });
    const stopped = nodes.filter(({ state }) => state === 'stopped');
    const problems = health.problems.map((problem) => {
      const node = stopped.find(({ name }) => name === problem.node)?.name;
      if (node === undefined || problem.code !== 'node_unreachable') return problem;
      const why = `node ${node} was stopped on request`;
      return { ...problem, why, ...advise`start it with ${actions.startNode(node)}` };
    });
    return { ...health, problems };
  }

  async lag(): Promise<LagView> {
    const { edges } = await this.board.read();
    const measured = edges.flatMap((edge) => edge.ms ?? []);
    return { maxMs: measured.length === 0 ? null : Math.max(...measured), edges };
  }

  async replicas(): Promise<ReplicaView[]> {
    const { reports, edges, readAtMs } = await this.board.read();
    return replicaStatuses(reports, edges, readAtMs);
  }

  /** Returns null if no node can be asked for the collections. */
  async #countPrimaries(): Promise<Map<string, number> | null> {
    if (this.all.live.length === 0) return null;
    const counts = new Map<string, number>();
    for (const collection of await this.directory.list(deadlineIn(defaultTimeoutMs))) {
      for (let shard = 0; shard < collection.table.shards; shard++) {
        const primary = this.all.inOrder(this.placement.replicasOf(collection, shard as ShardNumber))[0]
          ?.name;
        if (primary !== undefined) counts.set(primary, (counts.get(primary) ?? 0) + 1);
      }
    }
    return counts;
  }
}

@Controller()
class StatusController {
  #document: object | undefined;

  constructor(
    @Inject(StatusViews) private readonly status: StatusViews,
    @Inject(StatusBoard) private readonly board: StatusBoard,
    @Inject(GatewayMetrics) private readonly metrics: GatewayMetrics,
    @Inject(OperationCatalog) private readonly operations: OperationCatalog,
  ) {}

  @Serves(api.listNodes)
  async nodes(query: Input<'listNodes'>): Promise<Result<'listNodes'>> {
    return pageOf(await this.status.nodes(), query, ({ id }) => id);
  }

  @Serves(api.getHealth)
  health(): Promise<Result<'getHealth'>> {
    return this.status.health();
  }

  @Route(api.getProcess)
  healthz(): object {
    return { status: 'ok' };
  }

  @Route(api.getReadiness)
  async readyz(): Promise<object> {
    const { reasons, warnings } = await this.board.readiness();
    if (reasons.length > 0) throw new PgquorumError('not_ready', reasons.join('; '), { extra: { reasons } });
    return { status: 'ready', ...(warnings.length > 0 && { warnings }) };
  }

  @Route(api.getMetrics)
  async prometheus(@Res({ passthrough: true }) reply: FastifyReply): Promise<string> {
    reply.header('content-type', this.metrics.registry.contentType);
    return this.metrics.text();
  }

  @Route(api.getDocument)
  document(): object {
    return (this.#document ??= openApiDocument(this.operations.all));
  }
}

@Module({
  controllers: [StatusController],
  providers: [StatusViews],
  exports: [StatusViews],
})
export class StatusModule {}
