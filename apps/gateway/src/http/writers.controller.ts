import { Controller, Get, HttpCode, Inject, Param, Post, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { WriterOperations } from '../operations/writers.ts';
import { bodyOf, checkNoQuery, waitingCaller } from './call.ts';

@Controller('v1/cluster/writers/:collection')
export class WritersController {
  readonly #writers: WriterOperations;

  constructor(@Inject(WriterOperations) writers: WriterOperations) {
    this.#writers = writers;
  }

  @Get()
  list(@Param('collection') collection: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#writers.list(collection);
  }

  @Post('transfer')
  @HttpCode(200)
  transfer(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    return this.#writers.transfer(collection, bodyOf(request), waitingCaller(request, reply));
  }
}
