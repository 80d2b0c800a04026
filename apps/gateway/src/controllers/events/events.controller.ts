/** Serves the events of the cluster: as server-sent events over HTTP, and as a stream of messages over gRPC. */
import { Controller, Inject, Module, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { api } from '#api/catalog.ts';
import type { ClusterEvent } from '#core/jobs/events/event.ts';
import { unknownField } from '#core/platform/requests/fields.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { callerOf, whileKnown } from '#host/gateway/access/identity.ts';
import type { CallContext } from '#host/gateway/grpc/call.ts';
import { identityOf } from '#host/gateway/http/call.ts';
import { beginEvents } from '#host/gateway/http/event-answer.ts';
import { Route, Rpc } from '#host/gateway/serving/decorators.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { EventStreams } from '#core/health/index.pg.ts';
import { provide } from '#host/gateway/core.module.ts';
import { EventOperations, type OpenStream } from './events.ts';

/**
 * Send a keep-alive at least this often. Proxies close connections that are silent for a minute, and clients treat a
 * long silence as a dead connection.
 */
const silenceMaxMs = 10_000;

@Controller()
export class EventsController {
  constructor(@Inject(EventOperations) private readonly events: EventOperations) {}

  @Route(api.streamEvents)
  async http(@Req() request: FastifyRequest, @Res() reply: FastifyReply): Promise<void> {
    const { types, ...rest } = request.query as Record<string, string | undefined>;
    const [unknown] = Object.keys(rest);
    if (unknown !== undefined) throw unknownField(unknown);
    const gone = new AbortController();
    reply.raw.on('close', () => gone.abort());
    const after = request.headers['last-event-id'];
    const identity = identityOf(request);
    const stream = await this.events.open({
      after: typeof after === 'string' ? after : '',
      types,
      rights: identity.rights,
      caller: { ...callerOf(identity), signal: whileKnown(identity, gone.signal) },
    });
    const write = beginEvents(reply, stream);
    try {
      await send(write, stream);
    } catch {
      // The client has disconnected or is too slow, or no node can be read. The error can be ignored: the client
      // reconnects with the id of its last event, and then gets the remaining events.
    } finally {
      gone.abort();
      reply.raw.end();
    }
  }

  @Rpc(api.streamEvents)
  async *grpc(
    { after = '', types }: { after?: string; types?: readonly string[] },
    { caller, identity: { rights } }: CallContext,
  ): AsyncGenerator<object> {
    const { pages } = await this.events.open({ after, types: types?.join(','), rights, caller });
    for await (const page of pages)
      for (const { body, ...event } of page) yield { ...event, bodyJson: JSON.stringify(body) };
  }
}

async function send(write: (text: string) => Promise<void>, { pages }: OpenStream): Promise<void> {
  await write('retry: 1000\n: from here on\n\n');
  let writtenAt = monotonicMs();
  for await (const page of pages) {
    if (page.length > 0) await write(page.map(showEvent).join(''));
    else if (monotonicMs() - writtenAt > silenceMaxMs) await write(': nothing new\n\n');
    else continue;
    writtenAt = monotonicMs();
  }
}

const showEvent = ({ id, type, at, node, body }: ClusterEvent): string =>
  `id: ${id}\nevent: ${type}\ndata: ${JSON.stringify({ type, at, node, ...body })}\n\n`;

@Module({
  controllers: [EventsController],
  providers: [provide(EventOperations, [Nodes], (nodes) => new EventOperations(new EventStreams(nodes)))],
})
export class EventsModule {}
