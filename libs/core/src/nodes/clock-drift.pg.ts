/**
 * Finds out how far the clocks of the nodes are apart, from the probes of `Nodes`. Writes the result to each node that
 * this process serves. Gateways read the result from those nodes.
 */
import { every, type Schedule } from '../platform/loops.ts';
import { monotonicMs } from '../platform/runtime.ts';
import { bestSample, withSample, type ClockSample } from '../model/clock-drift.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import type { TimedSample } from './node.pg.ts';
import type { Nodes } from './nodes.pg.ts';

/** If the offsets have changed by less than this, they are written only every `rewriteMs`. */
const changeMinMs = 20;
const rewriteMs = 4000;
/** How long the last sample of a node counts after the node stopped answering. */
const keptMs = 30_000;

export interface ClockWatchOptions {
  readonly nodes: Nodes;
  /** The result is written to these nodes. */
  readonly served: readonly ClusterNode[];
}

/** Runs until the signal aborts. */
export async function watchClocks(options: ClockWatchOptions, schedule: Schedule): Promise<void> {
  const clocks = new Map<number, WatchedClock>();
  const served = options.served.map((node) => new ServedNode(node.name, options.nodes));
  await every(schedule, async () => {
    for (const { number, clock } of options.nodes.all) {
      if (clock === null) continue;
      if (!clocks.has(number)) clocks.set(number, new WatchedClock());
      clocks.get(number)!.note(clock);
    }
    const found = new Map([...clocks].flatMap(([number, clock]) => clock.finding(number)));
    await Promise.all(served.map((node) => node.write(found)));
  });
}

/** Node number -> [offset of its clock, round trip], both in ms. */
type Findings = ReadonlyMap<string, readonly [number, number]>;

const hasChanged = (found: Findings, before: Findings): boolean =>
  found.size !== before.size ||
  [...found].some(
    ([node, [offsetMs]]) => !(Math.abs(offsetMs - (before.get(node)?.[0] ?? NaN)) < changeMinMs),
  );

/** Rounds to 0.1 ms, because the offsets are sent with each status. Only the differences between offsets matter. */
const inTenths = (ms: number): number => Math.round(10 * ms) / 10;

class WatchedClock {
  #samples: readonly ClockSample[] = [];
  #atMs = -Infinity;

  note(sample: TimedSample): void {
    if (sample.atMs <= this.#atMs) return;
    this.#samples = withSample(this.#samples, sample);
    this.#atMs = sample.atMs;
  }

  /** Returns [number of the node, [offset, round trip]], or nothing if the node has not answered for a while. */
  finding(number: number): [string, [number, number]][] {
    const best = monotonicMs() - this.#atMs > keptMs ? null : bestSample(this.#samples);
    if (best === null) return [];
    return [[String(number), [inTenths(best.offsetMs), inTenths(best.roundTripMs)]]];
  }
}

/** The commit is asynchronous, so that it does not delay the probes, which use the same connection. */
const writeSql = `with later as materialized (select set_config('synchronous_commit', 'off', true))
  insert into pgquorum.clock_view (found, at) select $1, clock_timestamp() from later
  on conflict (only_row) do update set found = excluded.found, at = excluded.at`;

class ServedNode {
  readonly #name: string;
  readonly #nodes: Nodes;
  #written: { readonly found: Findings; readonly atMs: number } | null = null;

  constructor(name: string, nodes: Nodes) {
    this.#name = name;
    this.#nodes = nodes;
  }

  /** Ignores errors, because the state of the nodes is reported elsewhere. The next round tries again. */
  async write(found: Findings): Promise<void> {
    const written = this.#written;
    const atMs = monotonicMs();
    if (written !== null && atMs - written.atMs < rewriteMs && !hasChanged(found, written.found)) return;
    const node = this.#nodes.byName(this.#name);
    if (node?.isUp !== true || node.unwritable !== null) return;
    const values = [JSON.stringify(Object.fromEntries(found))];
    this.#written = await node
      .useStatus((client) => client.query({ name: 'clock view', text: writeSql, values }))
      .then(
        () => ({ found, atMs }),
        () => null,
      );
  }
}
