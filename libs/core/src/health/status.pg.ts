/**
 * Reads the state of the cluster from its databases, with one statement per node. The result is kept for a moment, so
 * that polling is cheap.
 */
import { performance } from 'node:perf_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { reachedSql } from '../replication/apply/reached.ts';
import { limitsSql } from '../cluster/throttle/throttle-store.pg.ts';
import { changedTablesSql } from '../collections/changed-table.ts';
import { childTablesSql, unversionedWritesSql } from '../collections/unversioned-writes.ts';
import { brokenIndexesSql } from '../collections/broken-index.ts';
import type { BreakerState } from '../cluster/nodes/breaker.ts';
import { connectionProblem } from '../postgres/connect.pg.ts';
import { quoteText } from '../postgres/identifier.ts';
import { msSql } from '../postgres/time.ts';
import type { HealthLimits } from './problems/evidence.ts';
import { Examiner } from './problems/examiner.pg.ts';
import type { Health } from './problems/problem.ts';
import { drifts } from '../model/clock-drift.ts';
import {
  edges,
  nodeStatus,
  notReadyReasons,
  withClockOffsets,
  type Edge,
  type NodeFacts,
  type NodeReport,
  type NodeStatus,
} from './status/status.ts';
import { unconfirmed } from '../membership/identity/identity.ts';
import type { Node } from '../cluster/nodes/node.pg.ts';
import type { Nodes } from '../cluster/nodes/nodes.pg.ts';
import { unwritableSql } from '../postgres/unwritable.pg.ts';

const keptDefaultMs = 250;
/** How long readiness waits for all nodes. Load balancers often wait for only a second. */
const readinessPatienceMs = 250;
const countedMax = 10_000;

const factsSql = `select json_build_object(
  'number', (select n.number from pgquorum.node n),
  'members', (select coalesce(json_agg(json_build_object('number', m.number, 'name', m.name)), '[]')
    from pgquorum.member m),
  'identity', (select coalesce(n.identity_problem, ${quoteText(unconfirmed.restarted)})
    from pgquorum.node n where n.started is distinct from pg_postmaster_start_time()),
  'nowMs', ${msSql('clock_timestamp()')},
  'copying', (select n.joining_since is not null from pgquorum.node n),
  'goes', exists (select from pgquorum.member m, pgquorum.node n where m.number = n.number and m.change is not null),
  'writable', u.why is null, 'unwritable', u.why,
  'flushPosition', case when pg_is_in_recovery() then null else (pg_current_wal_flush_lsn() - '0/0'::pg_lsn)::text end,
  'heartbeatMs', (select ${msSql('h.at')} from pgquorum.heartbeat h, pgquorum.node n where h.number = n.number),
  'dot', (select last_value::float8 from pgquorum.dot),
  'pulses', (select coalesce(json_agg(json_build_array(${msSql('p.at')}, p.dot, p.position) order by p.position), '[]')
     from pgquorum.pulse p),
  'sources', (select coalesce(json_agg(json_build_object(
       'origin', s.origin, 'log', s.log, 'state', s.state, 'slot', s.slot,
       'problem', coalesce('resync: ' || r.reason || coalesce('; it waits: ' || s.problem, ''), s.problem))), '[]')
     from pgquorum.source s
     left join pgquorum.resync r on r.origin = s.origin and r.log = s.log and s.state = 'resync'),
  'progress', (select coalesce(json_agg(json_build_object(
       'origin', p.origin, 'log', p.log, 'reached', p.reached, 'commitTimeMs', p.commit_time_ms,
       'changes', p.changes)), '[]')
     from (select origin, log, min(${reachedSql('g')})::float8 as reached, sum(changes)::text as changes,
             case when bool_or(commit_time is null) then null else ${msSql('min(commit_time)')} end as commit_time_ms
           from pgquorum.progress g group by origin, log) p),
  'slots', (select coalesce(json_agg(json_build_object('name', slot_name, 'active', active, 'kept',
       case when pg_is_in_recovery() then null
         else greatest(0, pg_current_wal_lsn() - restart_lsn)::float8 end)), '[]')
     from pg_replication_slots where database = current_database()),
  'pauses', (select coalesce(json_agg(json_build_object(
       'origin', origin, 'collection', collection, 'code', code, 'reason', reason)), '[]') from pgquorum.pause),
  'parked', (select coalesce(json_agg(json_build_object(
       'origin', o.origin, 'count', o.waiting, 'oldestMs', ${msSql('o.oldest')})), '[]')
     from (select p.origin, count(*) as waiting, min(p.at) as oldest
       from (select origin, at from pgquorum.parked order by id limit ${countedMax}) p group by p.origin) o),
  'changedTables', ${changedTablesSql},
  'brokenIndexes', ${brokenIndexesSql},
  'unversioned', ${unversionedWritesSql},
  'children', ${childTablesSql},
  'joining', (select count(*) from pgquorum.shard_role where role = 'joining'),
  'leaving', (select count(*) from pgquorum.shard_role where role = 'leaving'),
  'shards', (select count(*) from pgquorum.shard_role where role = 'replica'),
  'openConflicts', (select count(*) from (select from pgquorum.conflict where state = 'open' limit ${countedMax}) c),
  'deadLetters', (select count(*) from (select from pgquorum.dead_letter limit ${countedMax}) d),
  'limits', (${limitsSql}),
  'clocks', (select json_build_object('atMs', ${msSql('c.at')}, 'found', c.found) from pgquorum.clock_view c)
) as facts, (
  select json_build_object('index', t.index, 'states', (
    select coalesce(json_agg(json_build_array(n.name, n.liveness)), '[]')
    from pgquorum.topology_node n where n.liveness <> 'up'))
  from pgquorum.topology t
) as decided from ${unwritableSql} u(why)`;

/** The nodes that are not up, in the topology that one node has. */
interface Decided {
  readonly index: number;
  readonly states: readonly (readonly [name: string, state: NodeReport['liveness']])[];
}

/**
 * A named statement, because it runs every second. Planning it takes much longer than running it, and a connection
 * plans a named statement only once.
 */
const factsQuery = { name: 'facts', text: factsSql };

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
  /** What is wrong with the node although it can be reached. */
  readonly problem: 'clock_drift' | null;
  /** Whether this process sends requests to the node (breaker.ts). */
  readonly breaker: BreakerState;
}

export interface ClusterStatus {
  readonly reports: readonly NodeReport[];
  readonly edges: readonly Edge[];
  readonly readAtMs: number;
}

export class StatusBoard {
  readonly #nodes: Nodes;
  readonly #limits: HealthLimits;
  readonly #keptMs: number;
  #kept: { readonly status: ClusterStatus; readonly untilMs: number } | null = null;
  #reading: Promise<ClusterStatus> | null = null;
  /** The nodes that have answered in the newest reading. */
  #answered: NodeReport[] = [];
  readonly #examiner: Examiner;
  /** Without a time limit while it is being made. */
  #health: { readonly answer: Promise<Health>; untilMs: number } | null = null;

  constructor(nodes: Nodes, limits: HealthLimits, keptMs = keptDefaultMs) {
    this.#nodes = nodes;
    this.#keptMs = keptMs;
    this.#limits = limits;
    this.#examiner = new Examiner(nodes, limits);
  }

  read(): Promise<ClusterStatus> {
    if (this.#kept !== null && performance.now() < this.#kept.untilMs)
      return Promise.resolve(this.#kept.status);
    return this.#readNow();
  }

  /**
   * Why this process cannot serve; empty if it can. Never returns a kept "not ready". Waits for a slow node only if
   * none of the other nodes will do.
   */
  async notReady(): Promise<string[]> {
    const kept = this.#kept;
    const isFresh = kept !== null && performance.now() < kept.untilMs;
    if (isFresh && notReadyReasons(kept.status.reports).length === 0) return [];
    const reading = this.#readNow();
    const early = await Promise.race([reading, sleep(readinessPatienceMs, null, { ref: false })]);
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
  health(): Promise<Health> {
    if (this.#health !== null && performance.now() < this.#health.untilMs) return this.#health.answer;
    let untilMs = 0;
    const answer = this.read()
      .then(({ reports, edges }) => {
        untilMs = this.#kept!.untilMs;
        return this.#examiner.examine(reports, edges);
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
      this.#nodes.all.map(async (node) => {
        const report = await reportOf(node);
        this.#answered.push({ ...report, clockOffsetMs: null });
        return report;
      }),
    );
    const [newest] = answers.flatMap(({ decided }) => decided ?? []).toSorted((a, b) => b.index - a.index);
    const states = new Map(newest?.states);
    const read = answers.map(({ decided: _, ...report }) => ({
      ...report,
      liveness: states.get(report.name),
    }));
    // A node may have changed its number since this process started.
    for (const { facts } of read) this.#nodes.learnNames(facts?.members ?? []);
    const reports = withClockOffsets(read, this.#limits);
    const readAtMs = Date.now();
    const status = { reports, edges: edges(reports, this.#limits, readAtMs), readAtMs };
    this.#kept = { status, untilMs: performance.now() + this.#keptMs };
    return status;
  }
}

const identityOf = ({ name, number, zone }: Node) => ({ name, number: number as number, zone });

async function reportOf(
  node: Node,
): Promise<Omit<NodeReport, 'clockOffsetMs'> & { decided?: Decided | null }> {
  const identity = identityOf(node);
  if (!node.isUp) return { ...identity, facts: null, problem: node.problem };
  try {
    const result = await node.statusPool.query<{ facts: NodeFacts; decided: Decided | null }>(factsQuery);
    const { facts, decided } = result.rows[0]!;
    return { ...identity, number: facts.number, facts, problem: null, decided };
  } catch (cause) {
    return { ...identity, facts: null, problem: connectionProblem(cause) };
  }
}
