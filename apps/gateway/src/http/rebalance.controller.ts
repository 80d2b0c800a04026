import { Controller, Get, Inject, Post, Put, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { pageOf } from '#core/platform/requests/short-list.ts';
import { RebalanceOperations } from '../operations/rebalance.ts';
import { accepted } from './accepted.ts';
import { bodyOf, checkNoQuery, principalOf, queryOf } from './call.ts';

@Controller('v1/cluster')
export class RebalanceController {
  readonly #operations: RebalanceOperations;

  constructor(@Inject(RebalanceOperations) operations: RebalanceOperations) {
    this.#operations = operations;
  }

  @Post('rebalance')
  async rebalance(
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const answer = await this.#operations.rebalance(request.body);
    if ('id' in answer) return accepted(reply, answer);
    reply.code(200);
    return answer;
  }

  @Get('rebalance/mode')
  mode(@Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#operations.mode();
  }

  @Put('rebalance/mode')
  setMode(@Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#operations.setMode(bodyOf(request), principalOf(request));
  }

  @Get('hot-shards')
  async hotShards(@Req() request: FastifyRequest): Promise<object> {
    return pageOf(
      await this.#operations.hotShards(),
      queryOf(request),
      ({ collection, id }) => `${collection}/${id}`,
    );
  }
}
