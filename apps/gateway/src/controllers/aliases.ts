/** Serves the operations on aliases. In other calls, rights.guard.ts replaces an alias by its collection. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Aliases } from '#core/ddl/index.pg.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class AliasesController {
  constructor(@Inject(Aliases) private readonly aliases: Aliases) {}

  @Serves(api.listAliases)
  async list(query: Input<'listAliases'>, { rights }: Call): Promise<Result<'listAliases'>> {
    return pageOf(await this.aliases.list(rights, deadlineIn(defaultTimeoutMs)), query, ({ name }) => name);
  }

  @Serves(api.putAlias)
  async put(wanted: Input<'putAlias'>, call: Call): Promise<Result<'putAlias'>> {
    const [alias] = await this.aliases.change([wanted], call);
    if (alias?.collection === wanted.collection) return alias;
    throw new PgquorumError('alias_mismatch', `another request changed ${wanted.alias} right after this one`);
  }

  @Serves(api.deleteAlias)
  async delete(wanted: Input<'deleteAlias'>, call: Call): Promise<Result<'deleteAlias'>> {
    await this.aliases.change([{ ...wanted, collection: null }], call);
  }

  @Serves(api.changeAliases)
  async change({ changes }: Input<'changeAliases'>, call: Call): Promise<Result<'changeAliases'>> {
    return { aliases: await this.aliases.change(changes, call) };
  }
}

@Module({ controllers: [AliasesController] })
export class AliasesModule {}
