/** The changes of a collection as server-sent events. */
import { Controller, Get, Inject, Param, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { changeJson, operationOf } from '#core/changelog/encoding/change-json.ts';
import { placeText, type Place } from '#core/changelog/streams/place.ts';
import { unknownField } from '#core/platform/requests/fields.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { whileKnown } from '../access/identity.ts';
import { ChangeOperations, type CollectionStep, type OpenChangeStream } from '../operations/changes.ts';
import { identityOf } from './call.ts';
import { beginEvents } from './event-answer.ts';
import { problemOf, toPgquorumError } from './problem.ts';

/**
 * Send a position at least this often, even if there are no changes. Proxies close connections that are silent for a
 * minute, and a client that keeps an old position would find it expired.
 */
const silenceMaxMs = 10_000;

@Controller('v1/changes')
export class ChangesController {
  readonly #changes: ChangeOperations;
  readonly #nodes: Nodes;

  constructor(@Inject(ChangeOperations) changes: ChangeOperations, @Inject(Nodes) nodes: Nodes) {
    this.#changes = changes;
    this.#nodes = nodes;
  }

  @Get(':collection')
  async changes(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res() reply: FastifyReply,
  ): Promise<void> {
    const { from, ...rest } = request.query as Record<string, string | undefined>;
    const [unknown] = Object.keys(rest);
    if (unknown !== undefined) throw unknownField(unknown);
    // A client that reconnects automatically repeats its first URL. The last event that it received is newer.
    const last = request.headers['last-event-id'];
    const after = typeof last === 'string' && last !== '' ? last : from;
    const gone = new AbortController();
    reply.raw.on('close', () => gone.abort());
    const identity = identityOf(request);
    const stream = await this.#changes.open({
      collection,
      from: after === undefined || after === '' ? 'now' : after,
      caller: { principal: identity.principal, signal: whileKnown(identity, gone.signal) },
    });
    const write = beginEvents(reply, stream);
    try {
      await this.#send(write, stream);
    } catch (cause) {
      // Reports the error if the client is still connected. A client that reconnects with the last position continues,
      // or gets the same error as an answer.
      if (!gone.signal.aborted && !reply.raw.destroyed)
        reply.raw.write(`event: error\ndata: ${JSON.stringify(problemOf(toPgquorumError(cause)))}\n\n`);
    } finally {
      gone.abort();
      reply.raw.end();
    }
  }

  async #send(write: (text: string) => Promise<void>, { place, steps }: OpenChangeStream): Promise<void> {
    await write(`retry: 1000\n\n${showPosition(place, new Map())}`);
    let writtenAt = performance.now();
    for await (const step of steps) {
      if (step.changes.length > 0) for (const text of this.#show(step)) await write(text);
      else if (performance.now() - writtenAt > silenceMaxMs)
        await write(showPosition(step.place, step.waiting));
      else continue;
      writtenAt = performance.now();
    }
  }

  /**
   * Only the last change of a transaction carries the position. So a client that reconnects before it gets the whole
   * transaction again. Yields one change at a time, because a transaction may be large.
   */
  *#show({ changes, batch, place, origin }: CollectionStep): Generator<string, void> {
    const id = batch!.position === null ? '' : `id: ${placeText(place)}\n`;
    const context = { commit: batch!, origin, nameOf: (number: number) => this.#nodes.nameOf(number) };
    for (const [at, change] of changes.entries())
      yield (
        `${at === changes.length - 1 ? id : ''}event: ${operationOf(change)}\ndata: ` +
        `${changeJson(change, context)}\n\n`
      );
  }
}

const showPosition = (place: Place, waiting: ReadonlyMap<string, string>): string =>
  `id: ${placeText(place)}\nevent: position\ndata: ${JSON.stringify({
    at: new Date().toISOString(),
    waiting: Object.fromEntries(waiting),
  })}\n\n`;
