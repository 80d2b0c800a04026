/**
 * Makes the health of the cluster from its status. It runs only when somebody asks for health. It looks for causes only
 * where there is a problem, and uses one connection of a node at a time, so that the probes keep the other one.
 */
import { connectionProblem, withConnection } from '../../postgres/connect.pg.ts';
import { loadMigrations } from '../../postgres/migrate.pg.ts';
import type { Migration } from '../../postgres/migrations.ts';
import { isUnreachable, sqlStateOf, sqlStateInText } from '../../postgres/sqlstate.ts';
import { ControlConnections } from '../../cluster/control/connections.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import type { Edge, NodeReport } from '../status/status.ts';
import { needsWitnesses } from './control-problems.ts';
import { readControl, readDecidedAfter, readDetails, readUnfit } from './details.pg.ts';
import { newestControl, type ControlFacts, type ExaminedNode, type HealthLimits } from './evidence.ts';
import { findProblems, healthOf, oncePerCause } from './findings.ts';
import { readLockHolders } from './lock-holders.pg.ts';
import { explainLock } from './lock-holders.ts';
import { FirstSeen, type Finding, type Health } from './problem.ts';

const witnessConnection = {
  application: 'pgquorum health',
  patience: 'brief',
  answerWithinMs: 2000,
} as const;
/** A node that fails with one of these SQLSTATEs answers, but lacks tables or columns that this process expects. */
const otherSchema = sqlStateInText('undefined_table', 'undefined_column', 'undefined_function');

/** A problem is reported also if its cause cannot be read. */
function unknownIfFailed(cause: unknown): undefined {
  if (!isUnreachable(cause) && sqlStateOf(cause) === null && !/timeout/i.test(String(cause))) throw cause;
  return undefined;
}

export class Examiner {
  readonly #nodes: Nodes;
  readonly #limits: HealthLimits;
  readonly #firstSeen = new FirstSeen();
  #migrations: Promise<readonly Migration[]> | undefined;

  constructor(nodes: Nodes, limits: HealthLimits) {
    this.#nodes = nodes;
    this.#limits = limits;
  }

  async examine(reports: readonly NodeReport[], edges: readonly Edge[]): Promise<Health> {
    const nodes = await this.#withUndone(await Promise.all(reports.map((report) => this.#examined(report))));
    const known = { nodes, edges, limits: this.#limits, waiting: this.#nodes.waiting };
    const evidence = { ...known, witnesses: needsWitnesses(known) ? await this.#askWitnesses(nodes) : [] };
    const findings = oncePerCause(await this.#withLocks(findProblems(evidence)));
    return healthOf(evidence, this.#firstSeen.date(findings, Date.now()));
  }

  async #examined(report: NodeReport): Promise<ExaminedNode> {
    const node = this.#nodes.byName(report.name);
    if (node === undefined) return report;
    const { statusPool, lostAtMs, diskFullSinceMs } = node;
    const migrations = await (this.#migrations ??= loadMigrations());
    if (report.facts === null) {
      const isOtherSchema = otherSchema.test(report.problem ?? '');
      const unfit = isOtherSchema
        ? await readUnfit(statusPool, migrations).catch(unknownIfFailed)
        : undefined;
      return { ...report, lostAtMs, hasAnswered: node.clock !== null, unfit };
    }
    let unfit: string | undefined;
    try {
      unfit = await readUnfit(statusPool, migrations);
      return { ...report, diskFullSinceMs, unfit, details: await readDetails(statusPool) };
    } catch (cause) {
      // Without its details, nobody can say that the node is healthy.
      return {
        ...report,
        diskFullSinceMs,
        unfit: unfit ?? `it cannot be examined: ${connectionProblem(cause)}`,
      };
    }
  }

  async #withUndone(nodes: readonly ExaminedNode[]): Promise<ExaminedNode[]> {
    const newest = newestControl(nodes);
    const pool = this.#nodes.byName(newest?.name ?? '')?.statusPool;
    const dated: ExaminedNode[] = [];
    for (const node of nodes) {
      const own = node.details?.control;
      const isBehind = pool !== undefined && own?.isRunning === true && own.carriedOut < newest!.index;
      const sinceMs = isBehind
        ? await readDecidedAfter(pool, own.carriedOut).catch(unknownIfFailed)
        : undefined;
      dated.push({ ...node, undoneSinceMs: sinceMs });
    }
    return dated;
  }

  async #askWitnesses(nodes: readonly ExaminedNode[]): Promise<ControlFacts[]> {
    const witnesses = newestControl(nodes)?.nodes.filter(({ role }) => role === 'witness') ?? [];
    const connections = new ControlConnections(this.#nodes.all.map(({ address }) => address));
    const answers = await Promise.all(
      witnesses.map((witness) =>
        withConnection(connections.addressOf(witness), witnessConnection, readControl).catch(unknownIfFailed),
      ),
    );
    return answers.flatMap((answer, at) => (answer?.name === witnesses[at]!.name ? answer : []));
  }

  async #withLocks(findings: readonly Finding[]): Promise<Finding[]> {
    const asked = this.#nodes.all.filter(({ name }) =>
      findings.some(({ node, mayWait }) => node === name && mayWait !== undefined),
    );
    const holders = await Promise.all(
      asked.map(({ statusPool }) => readLockHolders(statusPool).catch(unknownIfFailed)),
    );
    return findings.map((finding) => {
      const here = holders[asked.findIndex(({ name }) => name === finding.node)] ?? [];
      return finding.mayWait === undefined ? finding : { ...finding, ...explainLock(finding, here) };
    });
  }
}
