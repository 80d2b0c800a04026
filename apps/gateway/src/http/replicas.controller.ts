import { Controller, Delete, Inject, Param, Post, Query, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { parseRemove } from '#core/cluster/topology/replica-request.ts';
import { checkFields, invalid, isObject } from '#core/platform/requests/fields.ts';
import { ReplicaOperations } from '../operations/replicas.ts';
import { accepted } from './accepted.ts';
import { bodyOf, checkNoQuery, principalOf } from './call.ts';

@Controller('v1/replication/replicas')
export class ReplicasController {
  readonly #replicas: ReplicaOperations;

  constructor(@Inject(ReplicaOperations) replicas: ReplicaOperations) {
    this.#replicas = replicas;
  }

  @Post()
  async add(
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    return accepted(reply, await this.#replicas.add(bodyOf(request), { by: principalOf(request) }));
  }

  @Delete(':node')
  async remove(
    @Param('node') node: string,
    @Query() query: Record<string, unknown>,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    return accepted(
      reply,
      await this.#replicas.remove(node, { ...parseRemove(query), by: principalOf(request) }),
    );
  }

  @Post(':node/sync')
  async sync(
    @Param('node') node: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    if (isObject(request.body)) checkFields(request.body, '', []);
    else if (request.body !== undefined) throw invalid('the body: must be an object, or left out');
    return accepted(reply, await this.#replicas.sync(node));
  }
}
