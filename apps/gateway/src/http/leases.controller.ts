import { Controller, Delete, Get, HttpCode, Inject, Param, Post, Put, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { LeaseOperations } from '../operations/leases.ts';
import { bodyOf, checkNoQuery, idempotencyKeyOf, identityOf, queryOf, waitingCaller } from './call.ts';

@Controller('v1/leases')
export class LeasesController {
  readonly #leases: LeaseOperations;

  constructor(@Inject(LeaseOperations) leases: LeaseOperations) {
    this.#leases = leases;
  }

  @Get()
  list(@Req() request: FastifyRequest): Promise<object> {
    return this.#leases.list(queryOf(request), identityOf(request).rights);
  }

  @Get(':resource')
  get(
    @Param('resource') resource: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    const { rights } = identityOf(request);
    return this.#leases.get(resource, queryOf(request), waitingCaller(request, reply), rights);
  }

  @Post(':resource')
  @HttpCode(200)
  acquire(
    @Param('resource') resource: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const call = { caller: waitingCaller(request, reply), idempotencyKey: idempotencyKeyOf(request) };
    return this.#leases.acquire(resource, bodyOf(request), call);
  }

  @Put(':resource')
  renew(@Param('resource') resource: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#leases.renew(resource, bodyOf(request), identityOf(request));
  }

  @Delete(':resource')
  @HttpCode(204)
  release(@Param('resource') resource: string, @Req() request: FastifyRequest): Promise<void> {
    return this.#leases.release(resource, queryOf(request), request.body);
  }

  @Post(':resource/transfer')
  @HttpCode(200)
  transfer(@Param('resource') resource: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#leases.transfer(resource, bodyOf(request));
  }
}
