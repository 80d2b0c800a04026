/**
 * Reads the state of the cluster from its databases, with one statement per node. The result is kept for a moment, so
 * that polling is cheap.
 */
import type { BreakerState } from '../nodes/index.ts';
import type { KeySetOutage, SqlPortState } from './problems/evidence.ts';
import { secretsOf } from '../platform/secrets/secrets.ts';
import type { Settings } from '../platform/config/settings.ts';
import { monotonicMs, setTimer, wallClockMs } from '../platform/runtime.ts';
import { connectionProblem } from '../postgres/connect.pg.ts';
import { certificatesInFiles } from './certificates.pg.ts';
import { Logins } from './logins.pg.ts';
import { expiriesOf } from './problems/certificate-problems.ts';
import { Examiner } from './problems/examiner.pg.ts';
import type { Examination } from './problems/metrics.ts';
import type { Health } from './problems/problem.ts';
import { drifts } from '../model/clock-drift.ts';
import {
  edges,
  nodeStatus,
  notReadyReasons,
  reportedTopology,
  withClockOffsets,
  type Edge,
  type NodeReport,
  type NodeStatus,
} from './status/status.ts';
import { FactsReader } from './status/report.pg.ts';
import type { Node, Nodes } from '../nodes/index.pg.ts';
import { livenessNamed } from '../topology/index.ts';
import type { HealthCheck } from './problems/check.ts';

const keptDefaultMs = 250;
/**
 * While the cluster is idle, a reading is kept this many times longer. That is still short enough for one reading in
 * each sample period (traffic/samples.ts).
 */
const idleTimes = 4.7;
/** How long the readiness check waits for all nodes to answer. Load balancers often wait for only a second. */
const readinessPatienceMs = 250;

export interface NodeView {
  readonly id: string;
  readonly number: number;
  readonly zone: string;
  readonly status: NodeStatus;
  readonly lastHeartbeat: string | null;
  readonly shards: number | null;
  readonly openConflicts: number | null;
  readonly deadLetters: number | null;
  /** Offset of its clock from the median of the nodes. Positive if the clock is ahead. */
  readonly clockOffsetMs: number | null;
  /** A problem of a node that can be reached. */
  readonly problem: 'clock_drift' | null;
  /** Whether this process sends requests to the node (breaker.ts). */
  readonly breaker: BreakerState;
}

export interface ClusterStatus {
  readonly reports: readonly NodeReport[];
  readonly edges: readonly Edge[];
  readonly readAtMs: number;
}

interface BoardOptions {
  readonly keptMs?: number;
  readonly checks?: readonly HealthCheck[];
  readonly sqlPort?: { readonly state: SqlPortState };
  readonly keySet?: { check(): KeySetOutage | undefined } | null;
}

export class StatusBoard {
  readonly #nodes: Nodes;
  readonly #limits: Settings;
  readonly #logins: Logins;
  readonly #keptMs: number;
  readonly #ofGateway: Omit<BoardOptions, 'keptMs' | 'checks'>;
  readonly #checks: Map<HealthCheck, { readonly state: unknown } | undefined>;
  #kept: { readonly status: ClusterStatus; readonly untilMs: number } | null = null;
  #reading: Promise<ClusterStatus> | null = null;
  /** The nodes that have answered in the newest reading. */
  #answered: NodeReport[] = [];
  readonly #examiner: Examiner;
  readonly #readers = new WeakMap<Node, FactsReader>();
  /** True if the last reading shows no new writes, and all edges active without lag. */
  #isUnchanged = false;
  /** `untilMs` is infinite while the answer is being computed. */
  #health: { readonly answer: Promise<Examination>; untilMs: number } | null = null;

  constructor(
    nodes: Nodes,
    limits: Settings,
    { keptMs = keptDefaultMs, checks = [], ...ofGateway }: BoardOptions = {},
  ) {
    this.#ofGateway = ofGateway;
    this.#nodes = nodes;
    this.#keptMs = keptMs;
    this.#limits = limits;
    this.#logins = new Logins(limits.loginCheckMs);
    this.#checks = new Map(checks.map((check) => [check, undefined]));
    this.#examiner = new Examiner(nodes, limits, this.#checks);
  }

  get checks(): HealthCheck[] {
    return [...this.#checks.keys()];
  }

  /** Gives a check its state in this process. */
  watch<Own>(check: HealthCheck<unknown, Own>, own: { readonly state: Own }): void {
    this.#checks.set(check, own);
  }

  read(): Promise<ClusterStatus> {
    if (this.#kept !== null && monotonicMs() < this.#kept.untilMs) return Promise.resolve(this.#kept.status);
    return this.#readNow();
  }

  /** True if nobody has written for a while, and all edges are active without lag. */
  get isIdle(): boolean {
    return this.#isUnchanged && this.#nodes.all.some((node) => node.isIdle);
  }

  /** For loops: like `read`, but while the cluster is idle, a cached reading is used for longer. */
  readRarely(): Promise<ClusterStatus> {
    const kept = this.#kept;
    const isGood =
      kept !== null && this.isIdle && monotonicMs() < kept.untilMs + (idleTimes - 1) * this.#keptMs;
    return isGood ? Promise.resolve(kept.status) : this.read();
  }

  /** Node -> why this process cannot log in to it. Its open connections may still work. */
  failedLogins(): Promise<ReadonlyMap<string, string>> {
    return this.#logins.failures(this.#nodes.all);
  }

  /**
   * Why this process cannot serve; empty if it can. A failed login to some of the nodes is only a warning. All gateways
   * would have it, and a load balancer would take them all out.
   */
  async readiness(): Promise<{ readonly reasons: string[]; readonly warnings: string[] }> {
    const [reasons, failed] = await Promise.all([this.#notReady(), this.failedLogins()]);
    if (failed.size === 0) return { reasons, warnings: [] };
    const { all } = this.#nodes;
    const text = `this process cannot log in to ${failed.size} of ${all.length} nodes`;
    const isServed = reasons.length === 0 && all.some(({ name, isUp }) => isUp && !failed.has(name));
    return isServed ? { reasons, warnings: [text] } : { reasons: [...reasons, text], warnings: [] };
  }

  /**
   * Never returns a cached "not ready". Waits for a slow node only if the nodes that have answered are not enough to be
   * ready.
   */
  async #notReady(): Promise<string[]> {
    const kept = this.#kept;
    const isFresh = kept !== null && monotonicMs() < kept.untilMs;
    if (isFresh && notReadyReasons(kept.status.reports).length === 0) return [];
    const reading = this.#readNow();
    const late = new Promise<null>((resolve) => setTimer(() => resolve(null), readinessPatienceMs).unref());
    const early = await Promise.race([reading, late]);
    if (early === null && this.#canServeWithAnswered()) return [];
    return notReadyReasons((await reading).reports);
  }

  #canServeWithAnswered(): boolean {
    const reports = this.#nodes.all.map(
      (node) =>
        this.#answered.find(({ name }) => name === node.name) ?? {
          ...identityOf(node),
          facts: null,
          problem: null,
          clockOffsetMs: null,
        },
    );
    return notReadyReasons(reports).length === 0;
  }

  /** All problems with their causes. This asks the nodes for more than `read` does. */
  async health(): Promise<Health> {
    return (await this.examine()).health;
  }

  /** Health, and what only the metrics show. */
  examine(): Promise<Examination> {
    if (this.#health !== null && monotonicMs() < this.#health.untilMs) return this.#health.answer;
    let untilMs = 0;
    const answer = Promise.all([this.read(), this.failedLogins()])
      .then(async ([{ reports, edges }, failedLogins]) => {
        untilMs = this.#kept!.untilMs;
        const secrets = secretsOf(this.#limits);
        const certificates = [
          ...certificatesInFiles(secrets, wallClockMs()),
          ...(await this.#logins.certificates(this.#nodes.all.filter(({ isDormant }) => !isDormant))),
        ];
        const { sqlPort, keySet } = this.#ofGateway;
        return this.#examiner.examine(reports, edges, {
          sqlPort: sqlPort?.state,
          keySetOutage: keySet?.check(),
          failedLogins,
          refusedSecrets: secrets.problems,
          expiries: expiriesOf(certificates, wallClockMs()),
        });
      })
      .finally(() => (this.#health!.untilMs = untilMs));
    this.#health = { answer, untilMs: Infinity };
    return answer;
  }

  nodeViews(status: ClusterStatus): NodeView[] {
    return status.reports.map((report) => ({
      id: report.name,
      number: report.number,
      zone: report.zone,
      status: nodeStatus(report, this.#limits),
      lastHeartbeat:
        report.facts?.heartbeatMs == null ? null : new Date(report.facts.heartbeatMs).toISOString(),
      shards: report.facts?.shards ?? null,
      openConflicts: report.facts?.openConflicts ?? null,
      deadLetters: report.facts?.deadLetters ?? null,
      clockOffsetMs: report.clockOffsetMs,
      problem: drifts(report.clockOffsetMs, this.#limits.clockDriftMaxMs) ? 'clock_drift' : null,
      breaker: this.#nodes.byName(report.name)?.breaker ?? 'open',
    }));
  }

  #readNow(): Promise<ClusterStatus> {
    this.#reading ??= this.#readAll().finally(() => {
      this.#reading = null;
    });
    return this.#reading;
  }

  async #readAll(): Promise<ClusterStatus> {
    this.#answered = [];
    const answers = await Promise.all(
      this.#nodes.all
        .filter((node) => !node.isDormant)
        .map(async (node) => {
          if (!this.#readers.has(node)) this.#readers.set(node, new FactsReader());
          const report = await reportOf(node, this.#readers.get(node)!);
          this.#answered.push({ ...report, clockOffsetMs: null });
          return report;
        }),
    );
    const topology = reportedTopology(answers);
    const read = answers.map((report) => ({
      ...report,
      liveness: livenessNamed(topology, report.name)?.state,
    }));
    const reports = withClockOffsets(read, this.#limits);
    const readAtMs = wallClockMs();
    const status = { reports, edges: edges(reports, this.#limits, readAtMs), readAtMs };
    this.#isUnchanged =
      status.edges.every(({ state, ms }) => state === 'active' && ms === 0) &&
      dotsOf(status) === dotsOf(this.#kept?.status);
    this.#kept = { status, untilMs: monotonicMs() + this.#keptMs };
    return status;
  }
}

const dotsOf = (status?: ClusterStatus) => status?.reports.map(({ facts }) => facts?.dot).join();

const identityOf = ({ name, number, zone }: Node) => ({ name, number: number as number, zone });

async function reportOf(node: Node, reader: FactsReader): Promise<Omit<NodeReport, 'clockOffsetMs'>> {
  const identity = identityOf(node);
  if (!node.isUp) return { ...identity, facts: null, problem: node.problem };
  try {
    const facts = await node.useStatus((client) => reader.read(client));
    return { ...identity, number: facts.number, facts, problem: null };
  } catch (cause) {
    return { ...identity, facts: null, problem: connectionProblem(cause) };
  }
}
