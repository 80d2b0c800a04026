/** Serves the operations on the embedded nodes. `pgquorum up` stops and starts them, when this gateway asks it to. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { catchUp, Nodes } from '#core/nodes/index.pg.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { provokeConflict } from '#core/conflicts/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
import { ControlBoard } from '#core/health/index.pg.ts';
import { whyNeeded } from '#core/health/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { AskSupervisor, EmbeddedNodeView, EmbeddedView } from '#local-cluster/channel.ts';
import { SUPERVISOR } from '#host/gateway/core.module.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { ControlModule } from './control.ts';

@Controller()
export class EmbeddedNodesController {
  /**
   * Nodes are stopped one at a time. Otherwise two concurrent stops could each count the other node as running, and
   * together lose the majority.
   */
  #lastStop: Promise<unknown> = Promise.resolve();

  constructor(
    @Inject(SUPERVISOR) private readonly supervisor: AskSupervisor | null,
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(ControlBoard) private readonly board: ControlBoard,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(ReplicaRouter) private readonly router: ReplicaRouter,
  ) {}

  /** Leaves out nodes that were removed from the cluster, so that nobody is asked to start them. */
  @Serves(api.listEmbeddedNodes)
  async list(): Promise<Result<'listEmbeddedNodes'>> {
    const all = (await this.supervisor?.({ kind: 'list' }))?.nodes ?? [];
    return { items: all.filter(({ name }) => this.nodes.byName(name) !== undefined) };
  }

  @Serves(api.stopEmbeddedNode)
  stop({ node }: Input<'stopEmbeddedNode'>): Promise<Result<'stopEmbeddedNode'>> {
    const stopped = this.#lastStop.then(() => this.#stop(node));
    this.#lastStop = stopped.catch(() => undefined); // the caller of `stop` gets the error
    return stopped;
  }

  async #stop(name: string): Promise<EmbeddedNodeView> {
    const ask = this.#required();
    const view = await ask({ kind: 'list' });
    if (named(view, name).state === 'running') {
      const away = view.nodes.filter(({ state }) => state !== 'running').map((node) => node.name);
      const why = whyNeeded(await this.board.read(), name, away);
      if (why !== null) throw new PgquorumError('majority_needed', why);
    }
    return named(await ask({ kind: 'stop', name }), name);
  }

  @Serves(api.startEmbeddedNode)
  async start({ node: name }: Input<'startEmbeddedNode'>): Promise<Result<'startEmbeddedNode'>> {
    return named(await this.#required()({ kind: 'start', name }), name);
  }

  @Serves(api.listEmbeddedLinks)
  async links(): Promise<Result<'listEmbeddedLinks'>> {
    return { items: (await this.supervisor?.({ kind: 'list' }))?.links ?? [] };
  }

  @Serves(api.changeEmbeddedLinks)
  async changeLinks(change: Input<'changeEmbeddedLinks'>): Promise<Result<'changeEmbeddedLinks'>> {
    return { items: (await this.#required()({ kind: 'links', change })).links };
  }

  @Serves(api.catchUpEmbeddedNodes)
  async catchUp(): Promise<Result<'catchUpEmbeddedNodes'>> {
    this.#required();
    return { behind: await catchUp(this.nodes.all) };
  }

  @Serves(api.makeConflict)
  async conflict({ collection, ...writes }: Input<'makeConflict'>): Promise<Result<'makeConflict'>> {
    this.#required();
    const deadline = deadlineIn(defaultTimeoutMs);
    const found = await this.directory.getToWrite(collection, deadline);
    return provokeConflict(found, writes, { router: this.router, deadline });
  }

  #required(): AskSupervisor {
    if (this.supervisor !== null) return this.supervisor;
    throw new PgquorumError('not_embedded', 'this gateway was not started together with embedded nodes');
  }
}

function named({ nodes }: EmbeddedView, name: string): EmbeddedNodeView {
  const node = nodes.find((candidate) => candidate.name === name);
  if (node === undefined) throw new PgquorumError('node_not_found', `no embedded node is named ${name}`);
  return node;
}

@Module({ imports: [ControlModule], controllers: [EmbeddedNodesController] })
export class EmbeddedNodesModule {}
