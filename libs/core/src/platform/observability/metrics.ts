/**
 * The registry for the metrics of a process, including those of Node.js. Each part of a process that has its own
 * metrics endpoint has one registry. Tests may create any number.
 */
import { collectDefaultMetrics, Counter, Gauge, Histogram, Registry } from 'prom-client';
import { packageVersion } from '../config/project-root.ts';
import { programVersions } from '../config/versions.ts';

export { Counter, Gauge, Histogram, Registry };

/** In seconds. The range is from a local read to a request that waited for a node to fail. */
export const latencyBuckets = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10];

export function createRegistry(options: { readonly app: string; readonly cluster: string }): Registry {
  const registry = new Registry();
  registry.setDefaultLabels({ app: options.app, cluster: options.cluster });
  // By default, the library samples the event loop's delay a hundred times a second, which is a third of an idle
  // process's work. So the interval is set to a minute, and the metrics from these samples are removed as meaningless.
  // `nodejs_eventloop_lag_seconds` stays, because it is measured at each scrape.
  collectDefaultMetrics({ register: registry, eventLoopMonitoringPrecision: 60_000 });
  for (const part of ['min', 'max', 'mean', 'stddev', 'p50', 'p90', 'p99'])
    registry.removeSingleMetric(`nodejs_eventloop_lag_${part}_seconds`);
  new Gauge({
    name: 'pgquorum_build_info',
    help: 'Always 1. The labels are the release of this process, and the highest cluster version that it knows.',
    labelNames: ['release', 'version'],
    registers: [registry],
  }).set({ release: packageVersion(), version: programVersions.newest }, 1);
  return registry;
}
