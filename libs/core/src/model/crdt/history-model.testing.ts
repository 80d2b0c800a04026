/**
 * A naive model: computes the values of a key's CRDT fields from all events that a node has seen. It keeps every event
 * forever, and uses no dots in sets, no cells and no folding.
 */
import { dotText } from '../clocks/dot.ts';
import type { CrdtHistory, Event } from './history.testing.ts';
import type { Operation } from './operation.ts';
import { sortElements, type Element } from './or-set.ts';

type Operated = Event & { readonly what: { readonly kind: 'operate' } };

export function modelValues(history: CrdtHistory, known: ReadonlySet<number>): Record<string, unknown> {
  const events = history.events.filter(({ id }) => known.has(id));
  const alive = inIncarnations(events);
  return {
    likes: total(alive, 'likes'),
    stock: total(alive, 'stock'),
    title: title(history, alive),
    tags: sortElements(
      new Set(alive.flatMap((event) => added(events, event).map((element) => JSON.stringify(element)))),
    ),
  };
}

/**
 * The operations whose incarnation of the row is still current. An insert replaces all incarnations that its node had
 * seen.
 */
function inIncarnations(events: readonly Event[]): Operated[] {
  const inserts = events.filter(({ what }) => what.kind === 'insert');
  const incarnations = new Set(
    inserts.filter(({ id }) => !inserts.some((later) => later.seen.has(id))).map(({ dot }) => dotText(dot)),
  );
  if (inserts.length === 0) incarnations.add('0.0');
  return events.filter(
    (event): event is Operated => event.what.kind === 'operate' && incarnations.has(event.what.incarnation),
  );
}

/** Counts each request once, however many nodes have executed it. */
function total(events: readonly Operated[], field: string): number {
  const counted = new Set<string>();
  return events.reduce((sum, { what: { request, operations } }) => {
    if (request !== null && counted.has(request)) return sum;
    if (request !== null) counted.add(request);
    return sum + amountOf(operations[field]);
  }, 0);
}

function amountOf(operation: Operation | undefined): number {
  if (operation === undefined) return 0;
  return 'increment' in operation ? operation.increment : 'decrement' in operation ? -operation.decrement : 0;
}

/** The elements that an event added, unless a removal that has seen the event removed them. */
function added(events: readonly Event[], { id, what }: Operated): Element[] {
  return Object.values(what.operations).flatMap((operation) =>
    'add' in operation && !events.some((later) => later.seen.has(id) && removes(later, operation.add))
      ? [operation.add]
      : [],
  );
}

const removes = ({ what }: Event, element: Element): boolean =>
  what.kind === 'operate' &&
  Object.values(what.operations).some((operation) => 'remove' in operation && operation.remove === element);

function title(history: CrdtHistory, events: readonly Operated[]): unknown {
  const times = titleTimes(history);
  const [last] = events
    .filter(({ what }) => 'title' in what.operations)
    .sort((a, b) => {
      const x = times.get(a.id)!;
      const y = times.get(b.id)!;
      return x === y ? b.dot.origin - a.dot.origin : x < y ? 1 : -1;
    });
  const operation = last?.what.operations['title'];
  return operation !== undefined && 'set' in operation ? operation.set : null;
}

/** The time of each write of the title. It is greater than that of every live title that its node had seen. */
function titleTimes(history: CrdtHistory): Map<number, bigint> {
  const times = new Map<number, bigint>();
  for (const { id, seen, what } of history.events) {
    if (what.kind !== 'operate' || !('title' in what.operations)) continue;
    const shown = inIncarnations(history.events.filter((earlier) => seen.has(earlier.id)));
    const earlier = shown.flatMap((shownEvent) => times.get(shownEvent.id) ?? []);
    times.set(
      id,
      earlier.reduce((greatest, time) => (time >= greatest ? time + 1n : greatest), what.hlc),
    );
  }
  return times;
}
