/** Streams of events. A gateway serves a limited number at once, and ends them when it stops. */
import type { OnModuleDestroy } from '@nestjs/common';
import type { EventStreams } from '#core/health/index.pg.ts';
import { parseEventId, parseEventTypes, type ClusterEvent } from '#core/jobs/events/event.ts';
import type { Rights } from '#core/platform/access/rights.ts';
import { OpenStreams, type StreamCaller } from '#host/gateway/serving/open-streams.ts';

export interface EventsCall {
  /** The id of the last event that the client has. Empty: only new events. */
  readonly after: string;
  readonly types: string | undefined;
  /** Events show the keys of rows only to callers who may read the rows. */
  readonly rights: Rights;
  readonly caller: StreamCaller;
}

export interface OpenStream {
  readonly pages: AsyncGenerator<readonly ClusterEvent[], void>;
  /** Aborts when the client has disconnected or the gateway stops. */
  readonly signal: AbortSignal;
}

async function* asSeenWith(
  rights: Rights,
  pages: AsyncGenerator<readonly ClusterEvent[], void>,
): AsyncGenerator<readonly ClusterEvent[], void> {
  for await (const page of pages)
    yield page.map((event) => {
      const { key, ...body } = event.body;
      return key === undefined || rights.seesKeysOf(body['collection']) ? event : { ...event, body };
    });
}

export class EventOperations implements OnModuleDestroy {
  readonly #streams: EventStreams;
  readonly #open = new OpenStreams({ of: 'events' });

  constructor(streams: EventStreams) {
    this.#streams = streams;
  }

  async open({ after, types, rights, caller }: EventsCall): Promise<OpenStream> {
    return this.#open.open(caller, async (signal) => {
      const options = {
        after: after === '' ? null : parseEventId(after),
        types: parseEventTypes(types),
        signal,
      };
      return { pages: asSeenWith(rights, await this.#streams.open(options)), signal };
    });
  }

  onModuleDestroy(): void {
    this.#open.end();
  }
}
