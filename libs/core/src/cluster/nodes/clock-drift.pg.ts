/**
 * Finds out how far the clocks of the nodes are apart, from the probes of `Nodes`. Writes the result to each node that
 * this process serves. Gateways read it there.
 */
import { performance } from 'node:perf_hooks';
import type pg from 'pg';
import { every, type Schedule } from '../../platform/loops.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { bestSample, withSample, type ClockSample } from '../../model/clock-drift.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { TimedSample } from './node.pg.ts';
import type { Nodes } from './nodes.pg.ts';

/** Short, because a node that does not answer must not delay the others for long. */
const answerWithinMs = 2000;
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
  const served = options.served.map((node) => new ServedNode(node));
  try {
    await every(schedule, async () => {
      for (const { number, clock } of options.nodes.all) {
        if (clock === null) continue;
        if (!clocks.has(number)) clocks.set(number, new WatchedClock());
        clocks.get(number)!.note(clock);
      }
      const found = new Map([...clocks].flatMap(([number, clock]) => clock.finding(number)));
      await Promise.all(served.map((node) => node.write(found)));
    });
  } finally {
    await Promise.all(served.map((node) => node.close()));
  }
}

/** Number of a node -> [offset, round trip]. */
type Findings = ReadonlyMap<string, readonly [number, number]>;

const hasChanged = (found: Findings, before: Findings): boolean =>
  found.size !== before.size ||
  [...found].some(
    ([node, [offsetMs]]) => !(Math.abs(offsetMs - (before.get(node)?.[0] ?? NaN)) < changeMinMs),
  );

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
    const best = performance.now() - this.#atMs > keptMs ? null : bestSample(this.#samples);
    return best === null ? [] : [[String(number), [best.offsetMs, best.roundTripMs]]];
  }
}

class ServedNode {
  readonly #node: ClusterNode;
  #client: pg.Client | null = null;
  #written: { readonly found: Findings; readonly atMs: number } | null = null;

  constructor(node: ClusterNode) {
    this.#node = node;
  }

  /** Ignores errors, because the state of the nodes is reported elsewhere. The next round connects again. */
  async write(found: Findings): Promise<void> {
    const written = this.#written;
    const atMs = performance.now();
    if (written !== null && atMs - written.atMs < rewriteMs && !hasChanged(found, written.found)) return;
    try {
      this.#client ??= await connect(this.#node.address, {
        application: 'pgquorum clocks',
        patience: 'brief',
        answerWithinMs,
      });
      await this.#client.query({
        name: 'clock view',
        text:
          'insert into pgquorum.clock_view (found, at) values ($1, clock_timestamp()) on conflict (only_row) ' +
          'do update set found = excluded.found, at = excluded.at',
        values: [JSON.stringify(Object.fromEntries(found))],
      });
      this.#written = { found, atMs };
    } catch {
      await this.close();
    }
  }

  async close(): Promise<void> {
    const client = this.#client;
    this.#client = null;
    this.#written = null;
    if (client !== null) await closeClient(client);
  }
}
