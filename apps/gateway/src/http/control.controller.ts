import { Controller, Delete, Get, HttpCode, Inject, Param, Post, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { pageOf } from '#core/platform/requests/short-list.ts';
import { ControlOperations } from '../operations/control.ts';
import { accepted } from './accepted.ts';
import { bodyOf, checkNoQuery, identityOf, principalOf, queryOf, waitingCaller } from './call.ts';

@Controller('v1/cluster')
export class ControlController {
  readonly #control: ControlOperations;

  constructor(@Inject(ControlOperations) control: ControlOperations) {
    this.#control = control;
  }

  @Get('leader')
  leader(@Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#control.leader();
  }

  @Post('leader/transfer')
  @HttpCode(200)
  transfer(@Req() request: FastifyRequest, @Res({ passthrough: true }) reply: FastifyReply): Promise<object> {
    checkNoQuery(request);
    return this.#control.transfer(request.body, waitingCaller(request, reply));
  }

  @Post('resume')
  @HttpCode(200)
  resume(@Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#control.resume(principalOf(request));
  }

  @Get('topology')
  topology(@Req() request: FastifyRequest, @Res({ passthrough: true }) reply: FastifyReply): Promise<object> {
    return this.#control.topology(
      queryOf(request),
      waitingCaller(request, reply),
      identityOf(request).rights,
    );
  }

  @Get('history')
  async history(@Req() request: FastifyRequest): Promise<object> {
    return pageOf(await this.#control.history(), queryOf(request), ({ index }) => String(index));
  }

  @Get('stable')
  stable(@Req() request: FastifyRequest, @Res({ passthrough: true }) reply: FastifyReply): Promise<object> {
    return this.#control.stable(queryOf(request), waitingCaller(request, reply));
  }

  @Post('learners')
  async addLearner(
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const answer = await this.#control.addLearner(bodyOf(request), principalOf(request));
    if (!('role' in answer)) return accepted(reply, answer);
    reply.code(200);
    return answer;
  }

  @Delete('learners/:name')
  removeLearner(@Param('name') name: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#control.removeLearner(name, principalOf(request));
  }

  @Post('witness')
  @HttpCode(200)
  addWitness(@Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#control.addWitness(bodyOf(request), principalOf(request));
  }

  @Delete('witness/:name')
  @HttpCode(204)
  removeWitness(@Param('name') name: string, @Req() request: FastifyRequest): Promise<void> {
    checkNoQuery(request);
    return this.#control.removeWitness(name, principalOf(request));
  }
}
