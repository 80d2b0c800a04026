/** Serves the operations on the embedders of collections. */
import { Controller, Inject } from '@nestjs/common';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { defaultTimeoutMs, probeWithinMs } from '#core/quorum/index.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { parseEmbedder } from '#core/tables/embedder.ts';
import { api, type Input, type Result } from '../contract.ts';
import { Embedders } from '../embedders/embedders.ts';
import { planReembed, reembedJob } from '../embedders/reembed.ts';

@Controller()
export class EmbeddersController {
  constructor(
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(Embedders) private readonly embedders: Embedders,
  ) {}

  @Serves(api.reembedCollection)
  async reembed(
    { name, into, allowMissing = false, ...request }: Input<'reembedCollection'>,
    { principal: by }: Call,
  ): Promise<Result<'reembedCollection'>> {
    const collection = await this.directory.refresh(name, deadlineIn(defaultTimeoutMs));
    const { embedder: before, nextEmbedder } = collection.definition;
    const embedder = parseEmbedder(request, this.embedders.known, nextEmbedder ?? before);
    const dimension = await this.embedders.dimensionOf(embedder, deadlineIn(probeWithinMs));
    const planned = planReembed(collection, { embedder, dimension, into });
    return { job: await this.jobs.start(reembedJob.request({ ...planned, allowMissing, by })) };
  }

  @Serves(api.listEmbedders)
  listEmbedders(query: Input<'listEmbedders'>): Promise<Result<'listEmbedders'>> {
    return Promise.resolve(pageOf(this.embedders.known, query, ({ name }) => name));
  }
}
