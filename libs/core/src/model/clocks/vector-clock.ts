/**
 * Vector clocks as immutable values, for users of the library: what a node has seen of each other node. They use the
 * same functions as the versions of rows (clock.ts). Pure.
 *
 *     const here = new VectorClock().increment(1);
 *     const there = here.increment(2);
 *     here.compare(there); // 'before'
 *     here.increment(1).compare(there); // 'concurrent'
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { compareClocks, covers, join, type Clock, type ClockOrder } from './clock.ts';
import type { Dot, NodeNumber } from './dot.ts';

/** The protobuf message `pgquorum.v1.Clock`: a `map<uint32, uint64>`. */
export interface ClockMessage {
  readonly counters: { readonly [node: string]: number };
}

/** The forms in which protobuf libraries return 64-bit numbers, depending on their options. */
export type Counter = number | string | bigint | { toString(): string };

/** One event, and what its node had seen before it. */
export interface DottedClock {
  readonly dot: Dot;
  readonly context: VectorClock;
}

export class VectorClock {
  /** Node -> counter. A missing entry means 0. */
  readonly counters: Clock;

  constructor(counters: Clock = {}) {
    this.counters = checkedClock(counters);
  }

  /** Parses the result of `toJSON`. */
  static fromJSON(value: unknown): VectorClock {
    if (typeof value !== 'object' || value === null || Array.isArray(value))
      throw invalidClock('must be an object that maps node numbers to counters');
    return new VectorClock(value as Clock);
  }

  static fromProto({
    counters,
  }: {
    readonly counters?: { readonly [node: string]: Counter } | null;
  }): VectorClock {
    return new VectorClock(
      Object.fromEntries(
        Object.entries(counters ?? {}).map(([node, counter]) => [node, Number(counter.toString())]),
      ),
    );
  }

  /** The clock after an event: everything that was seen before it, and the event itself. */
  static fromDotted({ dot, context }: DottedClock): VectorClock {
    return new VectorClock({
      ...context.counters,
      [dot.origin]: Math.max(dot.counter, context.get(dot.origin)),
    });
  }

  /**
   * What all of these clocks have seen: the greatest clock that is before or equal to each of them. Empty if there are
   * none.
   */
  static meet(clocks: readonly VectorClock[]): VectorClock {
    const [first, ...others] = clocks;
    const entries = Object.entries(first?.counters ?? {}).map(
      ([node, counter]) =>
        [node, Math.min(counter, ...others.map((clock) => clock.get(Number(node))))] as const,
    );
    return new VectorClock(Object.fromEntries(entries));
  }

  get(node: number): number {
    return this.counters[node] ?? 0;
  }

  /** The clock after one more event of a node. */
  increment(node: number): VectorClock {
    return new VectorClock({ ...this.counters, [node]: this.get(node) + 1 });
  }

  /** Everything that either clock has seen. */
  merge(other: VectorClock): VectorClock {
    const counters = join(this.counters, other.counters);
    return counters === this.counters ? this : new VectorClock(counters);
  }

  /**
   * `before`: the other clock has seen everything that this one has, and more. `concurrent`: each has seen something
   * that the other has not.
   */
  compare(other: VectorClock): ClockOrder {
    return compareClocks(this.counters, other.counters);
  }

  /** Whether the clock has seen this event. */
  covers(dot: Dot): boolean {
    return covers(this.counters, dot);
  }

  /**
   * Splits the clock into the last event of a node and what was seen before it. Two events are concurrent if neither's
   * clock covers the other's dot.
   */
  dotted(node: number): DottedClock {
    const counter = this.get(node);
    if (counter === 0) throw invalidClock(`has seen no event of node ${node}`);
    return {
      dot: { origin: node as NodeNumber, counter },
      context: new VectorClock({ ...this.counters, [node]: counter - 1 }),
    };
  }

  /**
   * Removes the entries of retired nodes, so that clocks do not grow with every node that ever existed. An entry is
   * removed only if `stable` covers it. `stable` must be the `meet` of what *all* replicas have seen of the key,
   * including those that are down.
   *
   * Pruning is safe because every later write has seen at least the removed entries, and retired nodes write no more.
   * Clocks that include `stable` keep their order, if either both are pruned or neither. Older clocks may lose their
   * order. So no older clock may remain that still has to be compared, for example in an open conflict or in a message
   * on its way.
   */
  prune({
    retired,
    stable,
  }: {
    readonly retired: Iterable<number>;
    readonly stable: VectorClock;
  }): VectorClock {
    const gone = new Set(retired);
    const kept = Object.entries(this.counters).filter(
      ([node, counter]) => !gone.has(Number(node)) || counter > stable.get(Number(node)),
    );
    return new VectorClock(Object.fromEntries(kept));
  }

  /**
   * An object of small numbers, `{"1":5,"3":2}`, in ascending order of the nodes. The version tables use the same form.
   */
  toJSON(): Clock {
    return this.counters;
  }

  toProto(): ClockMessage {
    return { counters: this.counters };
  }

  /** For logs: `1.5 3.2`. */
  toString(): string {
    return Object.entries(this.counters)
      .map(([node, counter]) => `${node}.${counter}`)
      .join(' ');
  }
}

const nodeMax = 2 ** 32 - 1;

function checkedClock(counters: Clock): Clock {
  const checked: Record<string, number> = {};
  for (const [node, counter] of Object.entries(counters)) {
    if (!/^[1-9]\d{0,9}$/.test(node) || Number(node) > nodeMax)
      throw invalidClock(`${node} is not a node number`);
    if (!Number.isSafeInteger(counter) || counter < 0)
      throw invalidClock(`the counter of node ${node} must be a whole number from 0 to 2^53 - 1`);
    if (counter > 0) checked[node] = counter;
  }
  return Object.freeze(checked);
}

const invalidClock = (detail: string): PgquorumError =>
  new PgquorumError('invalid_request', `vector clock: ${detail}`);
