/**
 * Makes the samples of throughput and lag that the nodes keep. A replicator reads the status of its peers anyway
 * (watch.pg.ts), and this file combines these readings into one sample for each period. So each node also stores the
 * figures of its peers, and the history of a node can be seen while that node is down. Pure.
 */
import type { Edge, NodeReport } from '../status/status.ts';

export const samplesKeptMs = 24 * 3_600_000;

/** The period of a sample is ten heartbeats, so that it contains five readings. */
export const samplePeriodMs = (heartbeatIntervalMs: number): number =>
  Math.max(1000, 10 * heartbeatIntervalMs);

/**
 * `value` is the greatest lag of the edge from `origin` to `target`, in ms. If both are the same node, `value` is the
 * writes per second of that node.
 */
export interface Figure {
  readonly origin: number;
  readonly target: number;
  readonly value: number;
}

/** The figures of one period. What was not measured is left out. */
export interface Sample {
  /** The start of its period. */
  readonly atMs: number;
  readonly figures: readonly Figure[];
}

export interface Reading {
  readonly reports: readonly NodeReport[];
  readonly edges: readonly Edge[];
  readonly readAtMs: number;
}

/** For how many ms the edge from this node to `target` has been reported as down. 0 if it is not down. */
export type DownFor = (target: number) => number;

export class Sampler {
  readonly #node: string;
  readonly #periodMs: number;
  #before: Reading | null = null;
  /** For each target: the time up to which it had applied the changes of this node when it last answered. */
  readonly #reachedMs = new Map<string, number>();
  readonly #lags = new Map<string, Figure>();
  readonly #writes = new Map<number, { count: number; ms: number }>();

  /** `node` is the name of the node that stores the samples. */
  constructor(node: string, periodMs: number) {
    this.#node = node;
    this.#periodMs = periodMs;
  }

  /** Adds a reading. If the reading starts a new period, returns the sample of the period that has ended. */
  add(reading: Reading, downFor: DownFor): Sample | null {
    const before = this.#before;
    this.#before = reading;
    const atMs = this.#periodOf(before ?? reading);
    const sample = atMs === this.#periodOf(reading) ? null : { atMs, figures: this.#takeFigures() };
    this.#addLags(reading, downFor);
    // Writes are not counted if the readings are more than a period apart. They would belong to earlier periods.
    if (before !== null && reading.readAtMs - before.readAtMs <= this.#periodMs)
      this.#addWrites(before, reading);
    return sample;
  }

  #periodOf({ readAtMs }: Reading): number {
    return readAtMs - (readAtMs % this.#periodMs);
  }

  #takeFigures(): Figure[] {
    const writes = [...this.#writes].map(([node, { count, ms }]) => ({
      origin: node,
      target: node,
      value: (1000 * count) / ms,
    }));
    const figures = [...writes, ...this.#lags.values()];
    this.#writes.clear();
    this.#lags.clear();
    return figures;
  }

  /**
   * Counts writes by the node's write counter (`dot`), which SQL writes advance too. Reports are matched by node
   * number, not by name: a restored node gets a new number, and its counter may have gone back.
   */
  #addWrites(before: Reading, { reports }: Reading): void {
    for (const { number, facts } of reports) {
      const was = before.reports.find((report) => report.number === number)?.facts;
      if (facts === null || was == null || facts.dot < was.dot || facts.nowMs <= was.nowMs) continue;
      const { count, ms } = this.#writes.get(number) ?? { count: 0, ms: 0 };
      this.#writes.set(number, { count: count + facts.dot - was.dot, ms: ms + facts.nowMs - was.nowMs });
    }
  }

  #addLags({ reports, edges, readAtMs }: Reading, downFor: DownFor): void {
    const byName = new Map(reports.map((report) => [report.name, report]));
    for (const edge of edges) {
      const from = byName.get(edge.from)!;
      const to = byName.get(edge.to)!;
      const isOwn = from.name === this.#node;
      if (isOwn && edge.ms !== null) this.#reachedMs.set(to.name, readAtMs - edge.ms);
      // The lag to a target that does not answer keeps growing. Only the origin records that lag, because any other
      // node might itself be the one that is cut off.
      const ms = isOwn && to.facts === null ? this.#awayMs(to, readAtMs, downFor) : edge.ms;
      if (from.facts === null || ms === null) continue;
      const key = `${from.number} ${to.number}`;
      const value = Math.max(ms, this.#lags.get(key)?.value ?? 0);
      this.#lags.set(key, { origin: from.number, target: to.number, value });
    }
  }

  #awayMs({ name, number }: NodeReport, nowMs: number, downFor: DownFor): number {
    if (!this.#reachedMs.has(name)) this.#reachedMs.set(name, nowMs - downFor(number));
    return Math.max(0, nowMs - this.#reachedMs.get(name)!);
  }
}
