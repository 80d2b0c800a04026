/**
 * Computes the health of the cluster from its status. This runs only when somebody asks for health, and searches for
 * causes only where there is a problem. It uses one of a node's two status connections at a time, so that the other one
 * stays free for probes.
 */
import type pg from 'pg';
import { isPgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, wallClockMs } from '../../platform/runtime.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import { connectionProblem, withConnection } from '../../postgres/connect.pg.ts';
import { loadMigrations, missingMigrations } from '../../postgres/migrate.pg.ts';
import type { Migration } from '../../postgres/migrations.ts';
import { mayRun, trials } from '../../postgres/rights.pg.ts';
import { msSql } from '../../postgres/expressions.ts';
import { sqlStateInText } from '../../postgres/sqlstate.ts';
import { ControlConnections } from '../../topology/index.pg.ts';
import type { Nodes } from '../../nodes/index.pg.ts';
import { witnessesOf, type MemberStatus } from '../../topology/index.ts';
import { readServer } from '../../membership/index.pg.ts';
import { readReport } from '../status/report.pg.ts';
import { reportedTopology, type Edge, type NodeReport } from '../status/status.ts';
import { needsWitnesses } from './control-problems.ts';
import { newestMember, type Evidence, type ExaminedNode, type HealthLimits } from './evidence.ts';
import { findProblems, healthOf, oncePerCause } from './findings.ts';
import { findIncidents } from './incidents.ts';
import { readBlockers } from './blockers.pg.ts';
import { explainLock } from './blockers.ts';
import type { Examination } from './metrics.ts';
import { FirstSeen, type Finding } from './problem.ts';
import { readNodeSchema } from './schema-objects.pg.ts';
import type { NamedSchema } from './schema-problems.ts';
import type { Checks } from './check.ts';

const witnessConnection = {
  application: 'pgquorum health',
  patience: 'brief',
  answerWithinMs: 2000,
} as const;
/** A node that fails with one of these SQLSTATEs answers, but lacks tables or columns that this process expects. */
const otherSchema = sqlStateInText('undefined_table', 'undefined_column', 'undefined_function');

/** How long the schemas are cached. Reading all objects of a schema takes longer than everything else here. */
const schemasKeptMs = 3000;

/**
 * Turns a database error or a timeout into undefined, so that a problem is reported even if its cause cannot be read.
 */
function unknownIfFailed(cause: unknown): undefined {
  if (!isDatabaseError(cause) && !/timeout/i.test(String(cause))) throw cause;
  return undefined;
}

export class Examiner {
  readonly #nodes: Nodes;
  readonly #limits: HealthLimits;
  readonly #checks: Checks;
  readonly #firstSeen = new FirstSeen();
  #schemas: { readonly atMs: number; readonly found: Promise<NamedSchema[]> } | undefined;
  #migrations: Promise<readonly Migration[]> | undefined;

  constructor(nodes: Nodes, limits: HealthLimits, checks: Checks) {
    this.#checks = checks;
    this.#nodes = nodes;
    this.#limits = limits;
  }

  async examine(
    reports: readonly NodeReport[],
    edges: readonly Edge[],
    ofGateway: Pick<Evidence, 'sqlPort' | 'keySetOutage' | 'failedLogins' | 'refusedSecrets' | 'expiries'>,
  ): Promise<Examination> {
    const nodes = await this.#withUndone(await Promise.all(reports.map((report) => this.#examined(report))));
    const schemas = await this.#recentSchemas(nodes);
    const known = { nodes, edges, schemas, ...ofGateway, limits: this.#limits, waiting: this.#nodes.waiting };
    const evidence = { ...known, witnesses: needsWitnesses(known) ? await this.#askWitnesses(nodes) : [] };
    const findings = oncePerCause(await this.#withLocks(findProblems(evidence, this.#checks)));
    const placed =
      findings.length === 0 ? nodes : await Promise.all(nodes.map((node) => this.#withPlaced(node)));
    const health = healthOf(
      { ...evidence, nodes: placed },
      this.#firstSeen.date(findings, wallClockMs()),
      this.#checks,
    );
    return { health, incidents: findIncidents(evidence), nodes, expiries: evidence.expiries ?? [] };
  }

  async #withPlaced(node: ExaminedNode): Promise<ExaminedNode> {
    const pool = this.#nodes.byName(node.name)?.statusPool;
    if (pool === undefined || node.details === undefined) return node;
    return { ...node, ...(await readReport(pool, ['placed']).catch(unknownIfFailed)) };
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
    const ofChecks = [...this.#checks.keys()].map(({ detailsSql }) => detailsSql);
    let unfit: string | undefined;
    try {
      unfit = await readUnfit(statusPool, migrations);
      return {
        ...report,
        diskFullSinceMs,
        unfit,
        ...(await readReport(statusPool, ['member', 'details'], ofChecks)),
      };
    } catch (cause) {
      // A node whose details cannot be read must not count as healthy.
      return {
        ...report,
        diskFullSinceMs,
        unfit: unfit ?? `it cannot be examined: ${connectionProblem(cause)}`,
      };
    }
  }

  #recentSchemas(nodes: readonly ExaminedNode[]): Promise<NamedSchema[]> {
    const read = async ({ name, facts, details }: ExaminedNode): Promise<NamedSchema[]> => {
      const pool = this.#nodes.byName(name)?.statusPool;
      if (pool === undefined || details?.hasWholeSchema !== true || facts?.joining !== false) return [];
      const schema = await readNodeSchema(pool).catch(unknownIfFailed);
      return schema === undefined ? [] : [{ ...schema, name }];
    };
    const atMs = monotonicMs();
    if (this.#schemas === undefined || atMs - this.#schemas.atMs > schemasKeptMs)
      this.#schemas = { atMs, found: Promise.all(nodes.map(read)).then((found) => found.flat()) };
    return this.#schemas.found;
  }

  async #withUndone(nodes: readonly ExaminedNode[]): Promise<ExaminedNode[]> {
    const newest = newestMember(nodes);
    const pool = this.#nodes.byName(newest?.name ?? '')?.statusPool;
    const dated: ExaminedNode[] = [];
    for (const node of nodes) {
      const own = node.member;
      const isBehind = pool !== undefined && own?.isRunning === true && own.reconciled < newest!.index;
      const sinceMs = isBehind
        ? await readDecidedAfter(pool, own.reconciled).catch(unknownIfFailed)
        : undefined;
      dated.push({ ...node, undoneSinceMs: sinceMs });
    }
    return dated;
  }

  async #askWitnesses(nodes: readonly ExaminedNode[]): Promise<MemberStatus[]> {
    const witnesses = witnessesOf(reportedTopology(nodes));
    const connections = new ControlConnections(this.#nodes.all.map(({ address }) => address));
    const answers = await Promise.all(
      witnesses.map((witness) =>
        withConnection(connections.addressOf(witness), witnessConnection, (client) =>
          readReport(client, ['member']),
        ).catch(unknownIfFailed),
      ),
    );
    return answers.flatMap((answer, at) =>
      answer?.member?.name === witnesses[at]!.name ? answer.member : [],
    );
  }

  async #withLocks(findings: readonly Finding[]): Promise<Finding[]> {
    const asked = this.#nodes.all.filter(({ name }) =>
      findings.some(({ node, mayWait }) => node === name && mayWait !== undefined),
    );
    const blockers = await Promise.all(
      asked.map(({ statusPool }) => readBlockers(statusPool).catch(unknownIfFailed)),
    );
    return findings.map((finding) => {
      const here = blockers[asked.findIndex(({ name }) => name === finding.node)] ?? [];
      return finding.mayWait === undefined ? finding : { ...finding, ...explainLock(finding, here) };
    });
  }
}

/**
 * The time of the first decision after this log index. If the history was trimmed since, the time of its oldest entry.
 */
async function readDecidedAfter(client: pg.Pool, index: number): Promise<number | undefined> {
  const { rows } = await client.query<{ ms: number | null }>(
    `select ${msSql('min(h.at)')} as ms from pgquorum.topology_history h where h.index > $1`,
    [index],
  );
  return rows[0]!.ms ?? undefined;
}

/**
 * Repeats what a process checks when it starts. The server may have been replaced since then, or another version of
 * pgquorum may have changed the schema. Returns undefined if the database fits.
 */
async function readUnfit(client: pg.Pool, known: readonly Migration[]): Promise<string | undefined> {
  // Tests the privilege to use slots instead of opening a replication connection. Both need the same privilege, but the
  // connection would occupy a WAL sender.
  const { problem } = await readServer(client, { mayReplicate: await mayRun(client, trials.useSlots) });
  if (problem !== null) return problem;
  try {
    const [missing] = await missingMigrations(client, known);
    return missing && `the database lacks migration ${missing.number}, which this program needs`;
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    return cause.detail;
  }
}
