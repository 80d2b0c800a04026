/** Serves vectors over HTTP. */
import { Controller, Inject, Param, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { api } from '#api/catalog.ts';
import type { ItemResult, ReadResult } from '#core/quorum/index.ts';
import { bodyOf, patchCall, readCall, writeCall } from '#host/gateway/http/call.ts';
import { refuseIfAllFailed, showError } from '#host/gateway/http/problem.ts';
import { accept, Route } from '#host/gateway/serving/decorators.ts';
import { VectorOperations, type WriteAnswer } from './vectors.ts';

@Controller()
export class VectorsHttpController {
  constructor(@Inject(VectorOperations) private readonly vectors: VectorOperations) {}

  @Route(api.upsertVectors)
  async upsert(@Param('collection') collection: string, @Req() request: FastifyRequest): Promise<object> {
    return showWrite(await this.vectors.upsert(collection, bodyOf(request), writeCall(request)));
  }

  @Route(api.deleteVectors)
  async removeAll(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    const answer = await this.vectors.removeAll(collection, bodyOf(request), writeCall(request));
    return 'results' in answer ? showWrite(answer) : 'job' in answer ? accept(reply, answer.job) : answer;
  }

  @Route(api.getVectors)
  async getAll(@Param('collection') collection: string, @Req() request: FastifyRequest): Promise<object> {
    return showReads(await this.vectors.getAll(collection, bodyOf(request), readCall(request)));
  }

  @Route(api.getVector)
  async get(
    @Param('collection') collection: string,
    @Param('id') id: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    const found = await this.vectors.get(collection, id, readCall(request));
    if (found.version !== null) reply.header('etag', `"${found.version.text}"`);
    return found;
  }

  @Route(api.patchVector)
  async patch(
    @Param('collection') collection: string,
    @Param('id') id: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    const result = await this.vectors.patch(collection, id, bodyOf(request), patchCall(request));
    reply.header('etag', `"${result.version.text}"`);
    return result;
  }

  @Route(api.deleteVector)
  async remove(
    @Param('collection') collection: string,
    @Param('id') id: string,
    @Req() request: FastifyRequest,
  ): Promise<object> {
    return this.vectors.remove(collection, id, writeCall(request));
  }
}

const showItem = <T extends ItemResult | ReadResult>(result: T) =>
  'error' in result ? { id: result.id, error: showError(result.error) } : result;

/** If no item was written, the whole request fails, with the status of the first error. */
function showWrite({ results, consistency, token }: WriteAnswer): object {
  const shown = results.map(showItem);
  refuseIfAllFailed(
    results.map((result) => ('error' in result ? result.error : null)),
    shown,
  );
  return { results: shown, consistency, token };
}

const showReads = (results: readonly ReadResult[]): object => ({ items: results.map(showItem) });
