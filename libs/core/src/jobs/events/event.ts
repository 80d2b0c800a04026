/**
 * What happens in a cluster, as a stream of events. Each node stores the events that it learns of, in that order, and a
 * stream contains the events of one node. The id of an event has its position on that node and its time. So a stream
 * can be resumed on the same node by the position, and on another node by the time. To add a type of event, add its
 * name to `eventTypes`, and insert rows of that type into pgquorum.event. Pure.
 */
import { invalid, isCount, oneOf } from '../../platform/requests/fields.ts';
import type { NameOfNode } from '../../model/versioning/version-view.ts';

export const eventTypes = [
  'backup',
  'conflict',
  'dead-letter',
  'difference',
  'index',
  'lag-exceeded',
  'leader',
  'lease',
  'pause',
  'rebalance',
  'replica-status',
  'resync',
  'shard-moved',
  'synced',
  'throttled',
  'transaction',
] as const;
export type EventType = (typeof eventTypes)[number];

/**
 * A position in the events of one node: directly after the event with this transaction and arrival number. The fields
 * are texts, since both numbers have 64 bits.
 */
export interface EventPosition {
  readonly xid: string;
  readonly arrival: string;
}

export interface EventId extends EventPosition {
  readonly node: string;
  readonly atMs: number;
}

export interface ClusterEvent {
  readonly id: string;
  readonly type: EventType;
  /** When the node learned of the event. */
  readonly at: string;
  readonly node: string;
  readonly body: Readonly<Record<string, unknown>>;
}

/** A row of pgquorum.event. */
export interface StoredEvent extends EventPosition {
  readonly atMs: number;
  readonly type: EventType;
  readonly body: Readonly<Record<string, unknown>>;
}

const idPattern = /^([a-z][a-z0-9_-]{0,31})\.(\d+)\.(\d+)\.(\d{1,14})$/;

export function parseEventId(text: string): EventId {
  const match = idPattern.exec(text);
  if (match === null || !isCount(match[2]!) || !isCount(match[3]!))
    throw invalid('Last-Event-ID: must be the id of an event');
  return { node: match[1]!, xid: match[2]!, arrival: match[3]!, atMs: Number(match[4]) };
}

/** Parses a comma-separated list. An empty list means all types. */
export const parseEventTypes = (text: string | undefined): readonly EventType[] =>
  text === undefined || text === ''
    ? eventTypes
    : text.split(',').map((type) => oneOf('types', type, eventTypes));

export const eventView = (event: StoredEvent, node: string, nameOf: NameOfNode): ClusterEvent => ({
  id: `${node}.${event.xid}.${event.arrival}.${event.atMs}`,
  type: event.type,
  at: new Date(event.atMs).toISOString(),
  node,
  body: named(event.body, nameOf),
});

/** Fields that contain a node's number in the database, and its name in the API. */
const nodeFields: ReadonlySet<string> = new Set(['stateOrigin', 'origin', 'from', 'to', 'replica']);

const named = (body: StoredEvent['body'], nameOf: NameOfNode): StoredEvent['body'] =>
  Object.fromEntries(
    Object.entries(body).map(([field, value]) => [
      field,
      typeof value === 'number' && nodeFields.has(field) ? nameOf(value) : value,
    ]),
  );
