/**
 * Health as metrics, for gateways and replicators. Each problem code always has a series, so alerts see it drop to 0.
 */
import { Gauge, type Registry } from '../../platform/observability/metrics.ts';
import type { CertificateExpiry } from './certificate-problems.ts';
import type { ExaminedNode } from './evidence.ts';
import type { Incident } from './incidents.ts';
import { healthStatuses, problemCodes, requestKinds, type Health } from './problem.ts';
import type { HealthCheck, MakeGauge } from './check.ts';

export interface Examination {
  readonly health: Health;
  readonly incidents: readonly Incident[];
  readonly nodes: readonly ExaminedNode[];
  readonly expiries: readonly CertificateExpiry[];
}

/** The metrics from which alerts take the node and the cause. */
const alertGauges = (registry: Registry) => ({
  problems: new Gauge({
    name: 'pgquorum_problem_info',
    help: '1 for each problem that health reports. For an edge, node receives the changes of origin.',
    labelNames: ['code', 'cause', 'node', 'origin', 'collection'] as const,
    registers: [registry],
  }),
  incidents: new Gauge({
    name: 'pgquorum_incident',
    help: '1 during a failover or resync, and for 10 minutes after it began, by the node that has caused it.',
    labelNames: ['node', 'cause'] as const,
    registers: [registry],
  }),
  expiries: new Gauge({
    name: 'pgquorum_certificate_expiry_timestamp_seconds',
    help: 'When a certificate that this process uses expires. soon is true if health reports it.',
    labelNames: ['certificate', 'node', 'soon'] as const,
    registers: [registry],
  }),
  walLimits: new Gauge({
    name: 'pgquorum_wal_kept_max_bytes',
    help: 'The max_slot_wal_keep_size of a node. No value without a limit.',
    labelNames: ['node'] as const,
    registers: [registry],
  }),
});

export class HealthMetrics {
  readonly #ofChecks: readonly ((health: Health) => void)[];
  readonly #forAlerts: ReturnType<typeof alertGauges>;
  readonly #health: Gauge<'status'>;
  readonly #problems: Gauge<'code'>;
  readonly #unavailable: Gauge<'requests'>;
  readonly #unavailableShards: Gauge<'collection' | 'requests'>;
  readonly #lostWrites: Gauge<'collection' | 'tolerated'>;
  readonly #clusterVersion: Gauge;
  readonly #upgrade: Gauge;
  readonly #writer: Gauge<'node'>;

  constructor(registry: Registry, checks: readonly HealthCheck[]) {
    const registers = [registry];
    const gauge: MakeGauge = (name, help, labelNames) => new Gauge({ name, help, labelNames, registers });
    this.#ofChecks = checks.flatMap((check) => check.gauges?.(gauge) ?? []);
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
    this.#unavailable = new Gauge({
      name: 'pgquorum_unavailable',
      help: '1 while requests of this kind fail somewhere in the cluster.',
      labelNames: ['requests'],
      registers,
    });
    this.#unavailableShards = new Gauge({
      name: 'pgquorum_unavailable_shards',
      help: 'The shards of a collection for which requests of this kind fail. No value if there is none.',
      labelNames: ['collection', 'requests'],
      registers,
    });
    this.#lostWrites = new Gauge({
      name: 'pgquorum_lost_writes_per_minute',
      help: 'Writes that have lost a conflict, on average over the last 5 minutes. No value if there is none.',
      labelNames: ['collection', 'tolerated'],
      registers,
    });
    this.#forAlerts = alertGauges(registry);
    this.#clusterVersion = new Gauge({
      name: 'pgquorum_cluster_version',
      help: 'The cluster version, which says which commands and formats may be written. 0 until a node has answered.',
      registers,
    });
    this.#writer = new Gauge({
      name: 'pgquorum_writer',
      help: '1 for the node that is the writer, or 0 while it is not open. No value without a writer.',
      labelNames: ['node'],
      registers,
    });
    this.#upgrade = new Gauge({
      name: 'pgquorum_upgrade_unfinished',
      help: '1 while a process knows a higher version than the cluster has.',
      registers,
    });
  }

  show(examination: Examination, clusterVersion: number): void {
    const { health } = examination;
    this.#showForAlerts(examination);
    this.#clusterVersion.set(clusterVersion);
    this.#upgrade.set(Number(health.upgrade !== undefined));
    this.#writer.reset();
    if (health.writer?.node != null)
      this.#writer.set({ node: health.writer.node }, Number(health.writer.open));
    for (const status of healthStatuses) this.#health.set({ status }, Number(status === health.status));
    for (const code of problemCodes)
      this.#problems.set({ code }, health.problems.filter((problem) => problem.code === code).length);
    this.#showUnavailable(health);
    for (const show of this.#ofChecks) show(health);
    this.#lostWrites.reset();
    for (const { collection, tolerated, perMinute } of health.lostWrites ?? [])
      this.#lostWrites.set({ collection, tolerated: String(tolerated) }, perMinute);
  }

  #showForAlerts({ health, incidents, nodes, expiries }: Examination): void {
    const gauges = this.#forAlerts;
    for (const gauge of Object.values(gauges)) gauge.reset();
    for (const { code, cause, node = '', origin = '', collection = '' } of health.problems)
      gauges.problems.set({ code, cause, node, origin, collection }, 1);
    for (const { node, cause } of incidents) gauges.incidents.set({ node, cause }, 1);
    for (const { use: certificate, node = '', isSoon, untilMs } of expiries)
      gauges.expiries.set({ certificate, node, soon: String(isSoon) }, untilMs / 1000);
    for (const { name: node, details } of nodes)
      if (details?.walKeptMaxBytes != null) gauges.walLimits.set({ node }, details.walKeptMaxBytes);
  }

  #showUnavailable({ unavailable = [] }: Health): void {
    for (const requests of requestKinds)
      this.#unavailable.set({ requests }, Number(unavailable.some(({ fails }) => fails.includes(requests))));
    this.#unavailableShards.reset();
    for (const { fails, collections, shards } of unavailable)
      for (const requests of fails)
        for (const collection of collections)
          if (shards !== undefined) this.#unavailableShards.inc({ collection, requests }, shards.length);
  }
}
