/**
 * Streams of events for clients. Each stream polls one node. If that node fails, the stream continues on another node
 * and may repeat some events: delivery is at least once. While its client is slow, a stream holds at most one page and
 * no connection.
 */
import { isNodeFailure } from '../../postgres/classify.ts';
import { deadlineIn, type Deadline } from '../../postgres/deadline.ts';
import { pause, wallClockMs } from '../../platform/runtime.ts';
import { onFirst, type Node, type Nodes } from '../../nodes/index.pg.ts';
import {
  eventView,
  type ClusterEvent,
  type EventId,
  type EventPosition,
  type EventType,
} from '../../jobs/events/event.ts';
import { positionAfter, positionNow, positionSince, readEvents } from '../../jobs/events/log.pg.ts';

const pollMs = 250;
const pageMax = 200;
const answerWithinMs = 5000;

export interface StreamOptions {
  /** The last event that the client has. Null: only new events. */
  readonly after: EventId | null;
  readonly types: readonly EventType[];
  readonly signal: AbortSignal;
}

interface Reading {
  readonly node: Node;
  readonly place: EventPosition;
}

export class EventStreams {
  readonly #nodes: Nodes;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  /**
   * Finds the event to start at. Fails if the node no longer has the event `after`. The stream yields pages until the
   * signal aborts. While nothing happens, the pages are empty.
   */
  async open(options: StreamOptions): Promise<AsyncGenerator<readonly ClusterEvent[], void>> {
    const { after } = options;
    const begin = await this.#begin(after, deadlineIn(answerWithinMs, options.signal));
    return this.#pages(begin, after?.atMs ?? wallClockMs(), options);
  }

  async #begin(after: EventId | null, deadline: Deadline): Promise<Reading> {
    const own = after === null ? undefined : this.#nodes.byName(after.node);
    if (after !== null && own?.isUp === true) {
      try {
        return { node: own, place: await own.run(deadline, (client) => positionAfter(client, after)) };
      } catch (cause) {
        if (!isNodeFailure(cause)) throw cause;
      }
    }
    return this.#beginAnywhere(after === null ? null : after.atMs, deadline);
  }

  #beginAnywhere(sinceMs: number | null, deadline: Deadline): Promise<Reading> {
    return onFirst(this.#nodes.anyOrder(), deadline, async (client, node) => ({
      node,
      place: await (sinceMs === null ? positionNow(client) : positionSince(client, sinceMs)),
    }));
  }

  async *#pages(
    begin: Reading,
    openedMs: number,
    { types, signal }: StreamOptions,
  ): AsyncGenerator<readonly ClusterEvent[], void> {
    let reading = begin;
    let lastMs = openedMs;
    while (!signal.aborted) {
      const { node, place } = reading;
      let events: readonly ClusterEvent[] = [];
      try {
        const page = await node.run(
          deadlineIn(answerWithinMs, signal),
          async (client) =>
            (await readEvents(client, { after: place, types, limit: pageMax })) ?? {
              events: [],
              next: await positionSince(client, lastMs),
            },
        );
        reading = { node, place: page.next };
        lastMs = page.events.at(-1)?.atMs ?? lastMs;
        events = page.events.map((event) =>
          eventView(event, node.name, (number) => this.#nodes.nameOf(number)),
        );
      } catch (cause) {
        if (signal.aborted) return;
        if (!isNodeFailure(cause)) throw cause;
        reading = await this.#failOver(reading, lastMs, signal);
      }
      yield events;
      // If the signal aborts, the pause ends early, and the loop's condition ends the stream.
      if (events.length < pageMax) await pause(pollMs, signal);
    }
  }

  /**
   * Continues on another node. If no node answers, returns `reading` unchanged, and the stream tries again until the
   * client disconnects.
   */
  async #failOver(reading: Reading, lastMs: number, signal: AbortSignal): Promise<Reading> {
    try {
      return await this.#beginAnywhere(lastMs, deadlineIn(answerWithinMs, signal));
    } catch (cause) {
      if (signal.aborted || isNodeFailure(cause) || this.#nodes.live.length === 0) return reading;
      throw cause;
    }
  }
}
