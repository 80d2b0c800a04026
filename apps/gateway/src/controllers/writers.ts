/** Serves the operations on the writer, and on the writers of leased collections. */
import { Controller, Inject, type OnModuleDestroy } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import {
  LateTransactions,
  moveWriter,
  orderWriters,
  readWriter,
  readWriters,
  setFailover,
  transferWriter,
} from '#core/writer/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { checkCollectionName } from '#core/platform/requests/fields.ts';
import { waitMsOf, type Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { OpenStreams } from '#host/gateway/serving/open-streams.ts';

@Controller()
export class WritersController implements OnModuleDestroy {
  /** Limits concurrent transfers, because each one opens its own connections. */
  readonly #transfers = new OpenStreams({ of: 'transfers of writers', max: 8 });

  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(RenewedLeases) private readonly leases: RenewedLeases,
  ) {}

  @Serves(api.getWriter)
  get(): Promise<Result<'getWriter'>> {
    return readWriter(this.#cluster);
  }

  @Serves(api.moveWriter)
  move({ to, timeoutMs }: Input<'moveWriter'>, caller: Call): Promise<Result<'moveWriter'>> {
    const move = { ...this.#cluster, to, waitMs: waitMsOf(timeoutMs, caller), by: caller.principal };
    return this.#transfers.during(caller, (signal) => moveWriter({ ...move, signal }));
  }

  @Serves(api.setWriterOrder)
  order({ order }: Input<'setWriterOrder'>, caller: Call): Promise<Result<'setWriterOrder'>> {
    return orderWriters({ ...this.#cluster, order, by: caller.principal });
  }

  @Serves(api.setWriterFailover)
  failover({ failover }: Input<'setWriterFailover'>, caller: Call): Promise<Result<'setWriterFailover'>> {
    return setFailover({ ...this.#cluster, failover, by: caller.principal });
  }

  @Serves(api.listLateTransactions)
  async listLate(page: Input<'listLateTransactions'>): Promise<Result<'listLateTransactions'>> {
    await using late = new LateTransactions(this.nodes.all);
    return await late.list(page);
  }

  @Serves(api.getLateTransaction)
  async getLate({ id, ...page }: Input<'getLateTransaction'>): Promise<Result<'getLateTransaction'>> {
    await using late = new LateTransactions(this.nodes.all);
    return await late.get(id, page);
  }

  @Serves(api.dismissLateTransactions)
  async dismissLate(
    { through }: Input<'dismissLateTransactions'>,
    caller: Call,
  ): Promise<Result<'dismissLateTransactions'>> {
    await using late = new LateTransactions(this.nodes.all);
    return await late.dismiss(through, caller.principal);
  }

  @Serves(api.listWriters)
  async list({ collection }: Input<'listWriters'>): Promise<Result<'listWriters'>> {
    return { items: (await readWriters({ ...this.#about(collection), waitMs: 0 })).writers };
  }

  /** Resolves when the node `to` has become the writer of the shards. Throws `timeout` if that takes too long. */
  @Serves(api.transferWriters)
  async transfer(
    { collection, to, shards, timeoutMs }: Input<'transferWriters'>,
    caller: Call,
  ): Promise<Result<'transferWriters'>> {
    const transfer = {
      ...this.#about(collection),
      to,
      shards,
      waitMs: waitMsOf(timeoutMs, caller),
      by: caller.principal,
    };
    const { writers, isReached } = await this.#transfers.during(caller, (signal) =>
      transferWriter({ ...transfer, signal }),
    );
    if (isReached) return { items: writers };
    throw new PgquorumError(
      'timeout',
      `${to} does not write the shards of ${collection} yet; it stays the desired writer, and takes them over as ` +
        'soon as it can',
    );
  }

  onModuleDestroy(): void {
    this.#transfers.end();
  }

  #about(collection: string) {
    checkCollectionName(collection);
    return { ...this.#cluster, collection };
  }

  get #cluster() {
    return { nodes: this.nodes.all, reader: this.leases.reader };
  }
}
