import { Controller, Delete, Get, HttpCode, Inject, Param, Patch, Post, Put, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { pageOf } from '#core/platform/requests/short-list.ts';
import { CollectionOperations } from '../operations/collections.ts';
import { accepted } from './accepted.ts';
import { bodyOf, checkNoQuery, identityOf, principalOf, queryOf } from './call.ts';

@Controller('v1/collections')
export class CollectionsController {
  readonly #collections: CollectionOperations;

  constructor(@Inject(CollectionOperations) collections: CollectionOperations) {
    this.#collections = collections;
  }

  @Get()
  async list(@Req() request: FastifyRequest): Promise<object> {
    const { rights } = identityOf(request);
    const known = (await this.#collections.list()).filter(({ name }) => rights.knows(name));
    return pageOf(known, queryOf(request), ({ name }) => name);
  }

  @Get(':name')
  get(@Param('name') name: string, @Req() request: FastifyRequest): Promise<object> {
    checkNoQuery(request);
    return this.#collections.get(name);
  }

  @Put(':name')
  async put(
    @Param('name') name: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const { created, collection } = await this.#collections.put(name, bodyOf(request), principalOf(request));
    reply.code(created ? 201 : 200);
    return collection;
  }

  @Patch(':name')
  async change(
    @Param('name') name: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const { collection, job } = await this.#collections.change(name, bodyOf(request), principalOf(request));
    return job === null ? collection : { ...collection, ...accepted(reply, job) };
  }

  @Post(':name/attach')
  async attach(
    @Param('name') name: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    const answer = await this.#collections.attach(name, bodyOf(request), principalOf(request));
    if (!('job' in answer)) {
      reply.code(200);
      return answer;
    }
    const { job, created, warnings } = answer;
    return { ...accepted(reply, job), created, warnings };
  }

  @Post(':name/ddl')
  async ddl(
    @Param('name') name: string,
    @Req() request: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<object> {
    checkNoQuery(request);
    return accepted(reply, await this.#collections.ddl(name, bodyOf(request), principalOf(request)));
  }

  @Post(':name/detach')
  @HttpCode(204)
  async detach(@Param('name') name: string, @Req() request: FastifyRequest): Promise<void> {
    checkNoQuery(request);
    await this.#collections.detach(name, request.body, principalOf(request));
  }

  @Delete(':name')
  @HttpCode(204)
  async drop(@Param('name') name: string, @Req() request: FastifyRequest): Promise<void> {
    checkNoQuery(request);
    await this.#collections.drop(name, principalOf(request));
  }
}
