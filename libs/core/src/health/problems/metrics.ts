/** Health as metrics, for gateways and replicators. Every series always exists, so that an alert sees it go to 0. */
import { Gauge, type Registry } from '../../platform/observability/metrics.ts';
import { healthStatuses, problemCodes, type Health } from './problem.ts';

export class HealthMetrics {
  readonly #health: Gauge<'status'>;
  readonly #problems: Gauge<'code'>;

  constructor(registry: Registry) {
    const registers = [registry];
    this.#health = new Gauge({
      name: 'pgquorum_health',
      help: '1 for the health of the cluster as this process sees it: healthy, degraded or unavailable.',
      labelNames: ['status'],
      registers,
    });
    this.#problems = new Gauge({
      name: 'pgquorum_problems',
      help: 'The number of problems that health reports, by their code.',
      labelNames: ['code'],
      registers,
    });
  }

  show(health: Health): void {
    for (const status of healthStatuses) this.#health.set({ status }, Number(status === health.status));
    for (const code of problemCodes)
      this.#problems.set({ code }, health.problems.filter((problem) => problem.code === code).length);
  }
}
