/** Times that the tests of leases measure and print. */
import { loadavg } from 'node:os';

/** A clock that all processes of a machine share, and that never goes back. */
export const nowMs = (): number => Number(process.hrtime.bigint() / 1000n) / 1000;

export class Times {
  readonly #byKind = new Map<string, number[]>();

  add(kind: string, ms: number): void {
    this.#byKind.set(kind, [...(this.#byKind.get(kind) ?? []), ms]);
  }

  /** 0 gives the shortest time, and 100 the longest. */
  percentile(kind: string, percent: number): number {
    const sorted = this.#byKind.get(kind)!.toSorted((a, b) => a - b);
    return sorted[Math.max(0, Math.ceil((sorted.length * percent) / 100) - 1)]!;
  }

  print(title: string): void {
    const lines = [...this.#byKind].map(([kind, { length }]) => {
      const figures = [50, 90, 99, 100].map((percent) => Math.round(this.percentile(kind, percent)));
      return `  ${kind}: ${figures.join(' / ')} (${length} times)\n`;
    });
    const load = loadavg()[1]!.toFixed(1);
    process.stderr.write(`${title}, p50 / p90 / p99 / max in ms, at a load of ${load}:\n${lines.join('')}`);
  }
}
