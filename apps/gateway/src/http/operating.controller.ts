import { Controller, Get, Inject, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import { openApiDocument } from '../contract/document.ts';
import { Dashboard } from '../dashboard/dashboard.ts';
import { GatewayMetrics } from '../metrics.ts';
import { ConflictOperations } from '../operations/conflicts.ts';
import { ClusterOperations } from '../operations/cluster.ts';
import { identityOf } from './call.ts';

@Controller()
export class OperatingController {
  readonly #board: StatusBoard;
  readonly #metrics: GatewayMetrics;
  readonly #dashboard: Dashboard;
  readonly #cluster: ClusterOperations;
  readonly #conflicts: ConflictOperations;
  #document: object | undefined;

  constructor(
    @Inject(StatusBoard) board: StatusBoard,
    @Inject(GatewayMetrics) metrics: GatewayMetrics,
    @Inject(Dashboard) dashboard: Dashboard,
    @Inject(ClusterOperations) cluster: ClusterOperations,
    @Inject(ConflictOperations) conflicts: ConflictOperations,
  ) {
    this.#board = board;
    this.#metrics = metrics;
    this.#dashboard = dashboard;
    this.#cluster = cluster;
    this.#conflicts = conflicts;
  }

  /** The process is running. */
  @Get('healthz')
  healthz(): object {
    return { status: 'ok' };
  }

  /** This gateway can serve. The state of the cluster is in health. */
  @Get('readyz')
  async readyz(): Promise<object> {
    const reasons = await this.#board.notReady();
    if (reasons.length > 0) throw new PgquorumError('not_ready', reasons.join('; '), { extra: { reasons } });
    return { status: 'ready' };
  }

  @Get('metrics')
  async metrics(@Res({ passthrough: true }) reply: FastifyReply): Promise<string> {
    reply.header('content-type', this.#metrics.registry.contentType);
    return this.#metrics.text();
  }

  /** Everything that the live page shows, in one answer. */
  @Get('v1/overview')
  async overview(@Req() request: FastifyRequest): Promise<object> {
    const { rights } = identityOf(request);
    const [nodes, lag, health, conflicts] = await Promise.all([
      this.#cluster.nodes(),
      this.#cluster.lag(),
      this.#cluster.health(),
      this.#conflicts.list({ state: 'open', limit: 10 }),
    ]);
    return {
      at: new Date().toISOString(),
      health,
      nodes,
      lag,
      // Only conflicts of rows that the caller may read, because the list shows their keys.
      conflicts: conflicts.items.flatMap(({ id, collection, key, kind, foundAt }) =>
        rights.seesKeysOf(collection) ? [{ id, collection, key, kind, foundAt }] : [],
      ),
      written: this.#metrics.written,
    };
  }

  /** Describes the requests and answers of all routes. */
  @Get('openapi.json')
  document(): object {
    return (this.#document ??= openApiDocument());
  }

  @Get()
  page(@Res({ passthrough: true }) reply: FastifyReply): string {
    reply.headers(this.#dashboard.headers);
    return this.#dashboard.html;
  }
}
