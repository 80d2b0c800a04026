/** How a writer asks the nodes what they have applied (terms.ts), and merges rows where positions are not enough. */
import type pg from 'pg';
import { hasAcknowledgedSql } from '../../changelog/index.pg.ts';
import type { ControlConnections } from '../../topology/index.pg.ts';
import { countedNodes, removeReplicaJob, type Topology } from '../../topology/index.ts';
import { keyText } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import { awaitAll, inLanes } from '../../postgres/await-all.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import {
  beatSql,
  CollectionPass,
  compareSmall,
  expediteSql,
  schemaNumberSql,
} from '../../replication/index.pg.ts';
import { emptyReport } from '../../replication/index.ts';
import type { WriterContext, WriterOptions } from './handover.pg.ts';
import { endless, writerSettingOf, type PositionReport } from '../rules/terms.ts';

export interface PositionContext
  extends Omit<WriterContext, 'group' | 'yields'>, Pick<WriterOptions, 'canServe'> {
  readonly connections: ControlConnections;
  /** Whether a node answers the probes of this process, and can write. */
  readonly isUp: (node: string) => boolean;
}

/** A copied state has no position. It may contain any write. */
const setAsideSql = (table: string, what: string): string =>
  `(select coalesce(w.position, 0) as position, format('${what} in collection %s', w.collection) as text
    from pgquorum.${table} w
    where w.origin in (select m.number from pgquorum.member m where m.name = o.name)
      and (coalesce(w.position, o.since) >= o.since or $2 and w.position is null)
      and not exists (select from jsonb_array_elements(o.gaps) g
        where w.position > (g -> 0)::bigint and w.position < (g -> 1)::bigint)
      and w.collection not in (select name from sharded) order by 1 limit 1)`;

/** One statement, so that the positions are not older than the leases. */
const reportSql = `with sharded as (select c.name from pgquorum.collection c where c.definition ? 'replicationFactor')
  select n.name, ${hasAcknowledgedSql} and not pgquorum.has_late_change() as "isWhole",
    ${schemaNumberSql}::float8 as "schemaNumber",
    exists (select from pgquorum.source s where s.log = 'capture') as "hasFeed",
    array(select j.arguments ->> 'node' from pgquorum.job j
      where j.kind = '${removeReplicaJob.kind}' and j.state in ('waiting', 'running')) as removes,
    exists (select from pgquorum.resync r where r.went_back) as "wentBack",
    case when t.current_since = pg_postmaster_start_time() then t.lease_index else 0 end::float8 as "leaseIndex",
    (select json_object_agg(o.name, json_build_object(
        'position', case when o.number = n.number then pg_current_wal_insert_lsn() - '0/0'::pg_lsn
          else nullif(p.reached, 9223372036854775807) end,
        'synced', (select coalesce(sum(s.synced), 0) from pgquorum.source s where s.origin = o.number),
        'confirmedAtMost', p.confirmed_at_most, 'hasMissed', p.has_missed,
        'setAside', (select to_json(a) from (${setAsideSql('parked', 'a parked change')}
          union all ${setAsideSql('dead_letter', 'a dead letter')}) a order by a.position limit 1)))
      from jsonb_to_recordset($1) o (name text, number integer, since bigint, gaps jsonb),
        pgquorum.progress_of(o.number, 0, array(select u.collection from pgquorum.pause u except table sharded)) p
    ) as origins
  from pgquorum.node n, pgquorum.topology t`;

interface ReportOptions {
  /** Also reports the states that a merge has set aside, whatever their origin is. */
  readonly withCopies?: boolean;
  /** First raises the fence of the node to this epoch. */
  readonly fence?: number | undefined;
}

/** Returns null if the node cannot write. Its report is still of use. */
const raiseFence = (client: pg.Client, epoch: number): Promise<PositionReport['fence']> =>
  client.query<Pick<PositionReport, 'fence'>>('select pgquorum.raise_fence($1) as fence', [epoch]).then(
    ({ rows }) => rows[0]!.fence,
    (cause: unknown) => {
      if (!hasCondition(cause, 'read_only_sql_transaction', 'disk_full')) throw cause;
      return null;
    },
  );

/**
 * Takes one round trip. It also asks the edges of the node to store their positions, which otherwise lag behind what is
 * applied.
 */
export async function readPositions(
  client: pg.Client,
  topology: Topology,
  { withCopies = false, fence }: ReportOptions = {},
): Promise<PositionReport> {
  const { terms } = writerSettingOf(topology);
  const origins = countedNodes(topology).map(({ name, number }) => {
    const term = terms[name];
    return {
      name,
      number,
      ...(term?.number === number ? { since: term.from, gaps: term.gaps } : term && { since: 0 }),
    };
  });
  const values = [JSON.stringify(origins), withCopies];
  const [fenced, { rows }] = await awaitAll([
    fence === undefined ? null : raiseFence(client, fence),
    client.query<PositionReport>({ name: 'positions', text: reportSql, values }),
    client.query(expediteSql, [origins.map(({ name }) => name)]),
  ]);
  return { ...rows[0]!, fence: fenced };
}

export const ownPositions = async (context: PositionContext, options?: ReportOptions) =>
  readPositions(await context.connections.on(context.node.address), context.topology, options);

/** The positions of a report. Those that it lacks are `endless`. */
export const positionsIn = ({ origins }: PositionReport): Record<string, number> =>
  Object.fromEntries(Object.entries(origins).map(([name, { position }]) => [name, position ?? endless]));

/** The other nodes that count for commits. */
export const countedPeers = ({ node, nodes, topology }: PositionContext): ClusterNode[] =>
  nodes.filter(
    ({ name }) => name !== node.name && countedNodes(topology).some((counted) => counted.name === name),
  );

/** The pause between two questions: short at first, and longer if the wait lasts. */
export const askEveryMs = (sinceMs: number): number => Math.min(500, 20 + (monotonicMs() - sinceMs) / 30);

interface Asking {
  readonly rankOf: (report: PositionReport) => number;
  readonly fence?: () => number | undefined;
}

/** Asks each peer again and again, so that one that hangs delays no other. */
export class PeerReports implements Disposable {
  /** The first report of each peer with its highest rank. Later ones would be a moving target. */
  readonly first = new Map<string, PositionReport>();
  /** Null if the last question has failed. */
  readonly latest = new Map<string, PositionReport | null>();
  readonly #stop = new AbortController();
  #failure: Error | undefined;

  constructor(current: () => PositionContext, asking: Asking) {
    for (const peer of countedPeers(current()))
      this.#ask(current, peer, asking).catch((cause: Error) => (this.#failure = cause));
  }

  throwIfFailed(): void {
    if (this.#failure !== undefined) throw this.#failure;
  }

  async #ask(current: () => PositionContext, peer: ClusterNode, { rankOf, fence }: Asking) {
    const context = current();
    const signal = AbortSignal.any([context.signal, this.#stop.signal]);
    for (const beganMs = monotonicMs(); !signal.aborted; await pause(askEveryMs(beganMs), signal))
      try {
        const client = await context.connections.on(peer.address);
        if (signal.aborted) return;
        const report = await readPositions(client, current().topology, { fence: fence?.() });
        if (signal.aborted) return;
        const before = this.first.get(peer.name);
        this.latest.set(peer.name, report);
        if (before !== undefined && rankOf(report) <= rankOf(before)) continue;
        this.first.set(peer.name, report);
        // On an idle node, only a heartbeat moves the other nodes beyond the end of its log.
        if (context.isUp(peer.name)) await client.query(beatSql);
      } catch (cause) {
        if (!isDatabaseError(cause)) throw cause;
        if (signal.aborted) return;
        this.latest.set(peer.name, null);
        await pause(200, signal);
      }
  }

  [Symbol.dispose](): void {
    this.#stop.abort();
  }
}

/** The tables that every node holds. */
export const wholeTables = ({ collections }: Topology) =>
  [...collections.values()].flatMap(({ live }) => (live?.map.length === 0 ? live.table : []));

/** Each comparison takes a connection to every node. */
const comparedAtOnce = 4;

/** Runs `work` for each collection in which the nodes may differ. Throws if one of them cannot be reached. */
export async function compareEach(
  { cluster, topology, logger, signal }: PositionContext,
  { nodes, only }: { readonly nodes: readonly ClusterNode[]; readonly only?: readonly string[] | undefined },
  work: (pass: CollectionPass, collection: string) => Promise<void>,
): Promise<void> {
  const tables = wholeTables(topology).filter(({ collection }) => only?.includes(collection) ?? true);
  if (tables.length === 0 || nodes.length < 2) return;
  // Readers may see transactions in parts between these two messages. The chaos run looks for them.
  logger.info({ nodes: nodes.map(({ name }) => name) }, 'the writer begins to merge rows');
  using stack = new DisposableStack();
  stack.defer(() => logger.info('the writer has stopped merging rows'));
  const small = await compareSmall({ me: null, nodes, logger }, tables, signal);
  const left = tables.filter(
    ({ collection }) => small.nodes.length < nodes.length || !small.equal.has(collection),
  );
  const options = { cluster, nodes, logger, signal, deep: false, mergeOpen: false };
  await inLanes(left, comparedAtOnce, async ({ collection }) => {
    const report = emptyReport();
    await using pass = await CollectionPass.open(
      { ...options, collection, repair: { kind: 'merge' } },
      report,
    );
    if (report.unreachable.length > 0)
      throw new PgquorumError('node_unreachable', `node ${report.unreachable.join(', ')}`);
    await work(pass, collection);
  });
}

export interface Merge {
  readonly target: ClusterNode;
  readonly sources: readonly ClusterNode[];
  /** Default: all collections that every node holds. */
  readonly only?: readonly string[] | undefined;
}

/**
 * Gives the target all rows that the sources have now. Throws if one of its tables refuses a row that may be an
 * acknowledged commit. A write that the target has set aside before does not count here: its position decides.
 */
export async function mergeInto(context: PositionContext, { target, sources, only }: Merge): Promise<void> {
  const refusals: string[] = [];
  // All tables are merged first, because a refused row may only lack its parent in another table.
  await compareEach(context, { nodes: [target, ...sources], only }, async (pass, collection) => {
    const row = await pass.gather(target.name, [...Array(pass.shards).keys()]);
    if (row === undefined) return;
    const code = row.sqlstate === null ? '' : ` with SQLSTATE ${row.sqlstate}`;
    refusals.push(
      `${target.name} refuses row ${keyText(row.key)} of ${collection}${code}; ` +
        `remove the cause, or change or delete that row directly on ${row.source}`,
    );
  });
  if (refusals.length > 0) throw new PgquorumError('not_ready', refusals.toSorted()[0]!);
}
