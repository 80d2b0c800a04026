/** Serves the overview of the cluster. More collections or more callers do not cause more SQL statements. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { rangeMsDefault } from '#api/operations/overview.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { nodeNamed } from '#core/topology/index.ts';
import { ControlBoard, readTraffic, StatusBoard } from '#core/health/index.pg.ts';
import {
  Flows,
  leaderView,
  reportOf,
  samplePeriodMs,
  setViews,
  writesPerSecond,
} from '#core/health/index.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import { Ports, SETTINGS } from '#host/gateway/core.module.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { ControlModule } from './control.ts';
import { StatusModule, StatusViews } from './status.ts';

const noFigures = { shards: null, openConflicts: null, deadLetters: null, writesPerSecond: null };

@Controller()
class OverviewController {
  readonly #flows = new Flows();

  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(StatusBoard) private readonly board: StatusBoard,
    @Inject(StatusViews) private readonly views: StatusViews,
    @Inject(ControlBoard) private readonly control: ControlBoard,
    @Inject(Ports) private readonly ports: Ports,
  ) {}

  @Serves(api.getOverview)
  async overview(): Promise<Result<'getOverview'>> {
    const [status, health, control] = await Promise.all([
      this.board.read(),
      this.views.health(),
      // Do not fail if no node answers: that is when the overview is needed most.
      this.control.read().catch((cause: unknown) => {
        if (hasCode(cause, 'replicas_unavailable')) return null;
        throw cause;
      }),
    ]);
    const nodes = this.board.nodeViews(status).map((view, at) => ({
      name: view.id,
      zone: view.zone,
      role: nodeNamed(this.nodes.topology, view.id)?.role ?? 'voter',
      status: view.status,
      shards: view.shards,
      openConflicts: view.openConflicts,
      deadLetters: view.deadLetters,
      writesPerSecond: writesPerSecond(status.reports[at]!.facts),
    }));
    const witnesses = this.nodes.witnesses.map(({ name, zone, role, member }) => {
      const report = control === null ? undefined : reportOf(control, member);
      const state = report === undefined ? 'down' : report.isRunning ? 'alive' : 'suspect';
      return { name, zone, role, status: state, ...noFigures } as const;
    });
    return {
      at: new Date(status.readAtMs).toISOString(),
      health,
      ...(control === null ? { leader: null, term: 0, since: null } : leaderView(control)),
      collections: control && [...control.topology.collections.values()].filter(({ live }) => live).length,
      nodes: [...nodes, ...witnesses],
      ports: this.ports,
      sets: control === null ? [] : setViews(control.topology),
      edges: this.#flows.of(status),
    };
  }

  @Serves(api.getTraffic)
  traffic({ rangeMs = rangeMsDefault }: Input<'getTraffic'>): Promise<Result<'getTraffic'>> {
    return readTraffic(this.nodes, rangeMs, samplePeriodMs(this.settings.heartbeatIntervalMs));
  }
}

@Module({ imports: [StatusModule, ControlModule], controllers: [OverviewController] })
export class OverviewModule {}
