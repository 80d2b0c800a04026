/** Serves the operations on clashes of unique values. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { Clashes } from '#core/conflicts/index.pg.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class ClashesController {
  constructor(@Inject(Clashes) private readonly clashes: Clashes) {}

  @Serves(api.listClashes)
  list({ collection }: Input<'listClashes'>): Promise<Result<'listClashes'>> {
    return this.clashes.list(collection ?? null);
  }

  @Serves(api.getClash)
  get({ id }: Input<'getClash'>): Promise<Result<'getClash'>> {
    return this.clashes.get(id);
  }

  @Serves(api.resolveClash)
  resolve({ id, keep, merge = false }: Input<'resolveClash'>): Promise<Result<'resolveClash'>> {
    return this.clashes.resolve(id, { keep, merge, decidedBy: 'user' });
  }
}

@Module({
  controllers: [ClashesController],
  providers: [
    provide(Clashes, [Nodes, SETTINGS], (nodes, { cluster }) => new Clashes(cluster, () => nodes.full)),
  ],
})
export class ClashesModule {}
