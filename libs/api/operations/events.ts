/** The stream of events, and what all streams of server-sent events share. */
import { z } from 'zod';
import { eventTypes } from '#core/jobs/events/event.ts';
import { seesCluster, time } from '../schemas.ts';
import { operations } from '../operation.ts';

export const eventData = z
  .looseObject({ type: z.enum(eventTypes).meta({ id: 'EventType' }), at: time, node: z.string() })
  .meta({ id: 'EventData', description: 'Each type of event has additional fields.' });

/** `schema` describes the data of one event. */
export const stream = (description: string, schema: z.ZodType) => ({
  200: { description, schema, type: 'text/event-stream' },
});

export const lastEventId = z.object({
  'Last-Event-ID': z.string().optional().describe('Continues after the event with this id.'),
});

export const eventOperations = operations('streams', {
  streamEvents: {
    summary: 'Events of the cluster.',
    guide: 'operating/monitoring.md#events',
    http: 'GET /v1/events',
    rpc: 'Replication/Events',
    ownMessages: {
      request: 'EventsRequest',
      response: 'stream Event',
      comment:
        'Streams the events of the cluster, from now on or after a given event. The stream ends when the ' +
        'gateway stops.',
    },
    client: { byHand: 'events' },
    needs: seesCluster,
    topology: true,
    stream: true,
    headers: lastEventId,
    query: z.strictObject({
      types: z
        .string()
        .optional()
        .describe(`Comma-separated list of ${eventTypes.join(', ')}.`),
    }),
    answers: stream('Server-sent events with this data.', eventData),
  },
});
