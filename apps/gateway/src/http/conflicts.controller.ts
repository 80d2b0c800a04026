import { Controller, Get, HttpCode, Inject, Param, Post, Query, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { checkFields, isObject } from '#core/platform/requests/fields.ts';
import { ConflictOperations } from '../operations/conflicts.ts';
import { accepted } from './accepted.ts';
import { bodyOf, checkNoQuery, identityOf, patchCall } from './call.ts';

@Controller('v1/conflicts')
export class ConflictsController {
  readonly #conflicts: ConflictOperations;

  constructor(@Inject(ConflictOperations) conflicts: ConflictOperations) {
    this.#conflicts = conflicts;
  }

  @Get()
  list(@Query() query: Record<string, unknown>): Promise<object> {
    return this.#conflicts.list(query);
  }

  @Get('count')
  count(@Query() query: Record<string, unknown>): Promise<object> {
    return this.#conflicts.count(query);
  }

  @Post('restore')
  async restoreMany(
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    return accepted(reply, await this.#conflicts.settleMany('restore', bodyOf(request), identityOf(request)));
  }

  @Post('resolve')
  async resolveMany(
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    return accepted(reply, await this.#conflicts.settleMany('resolve', bodyOf(request), identityOf(request)));
  }

  @Get(':id')
  get(@Param('id') id: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#conflicts.get(id);
  }

  @Post(':id/restore')
  @HttpCode(200)
  restore(@Param('id') id: string, @Req() request: FastifyRequest): Promise<object> {
    if (isObject(request.body)) checkFields(request.body, '', []);
    return this.#conflicts.restore(id, patchCall(request));
  }

  @Post(':id/resolve')
  @HttpCode(200)
  resolve(@Param('id') id: string, @Req() request: FastifyRequest): Promise<object> {
    return this.#conflicts.resolve(id, request.body, patchCall(request));
  }
}
