/** How a feature takes part in health. Pure. */
import type { Gauge } from '../../platform/observability/metrics.ts';
import type { Evidence } from './evidence.ts';
import type { Finding, Health } from './problem.ts';

export type MakeGauge = <const Label extends string>(
  name: string,
  help: string,
  labels: readonly Label[],
) => Gauge<Label>;

/**
 * `Details` has the columns that the check reads on each node. `Own` is its state in this process, such as the memory
 * of a gateway. The codes of its problems are in problem.ts, because the clients are generated from that list.
 */
export interface HealthCheck<Details = unknown, Own = unknown> {
  /** A select list. Its columns join the `details` of each node, in the statement that reads those of the core. */
  readonly detailsSql: string;
  /** `ofCore` has what the core has found, which may explain a problem of the feature. */
  findings(evidence: Evidence<Details>, ofCore: readonly Finding[], own: Own | undefined): Finding[];
  /** The fields that the feature adds to the answer of health. */
  status?(evidence: Evidence<Details>, own: Own | undefined): Partial<Health>;
  /** Makes gauges. Returns the function that sets them before each scrape. */
  gauges?(gauge: MakeGauge): (health: Health) => void;
}

/** The checks of a process, each with its state there. */
export type Checks = ReadonlyMap<HealthCheck, { readonly state: unknown } | undefined>;
