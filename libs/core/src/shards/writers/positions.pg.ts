/** How a writer asks the nodes what they have applied (terms.ts), and merges rows where positions are not enough. */
import type pg from 'pg';
import { hasAcknowledgedSql } from '../../changelog/index.pg.ts';
import type { ControlConnections } from '../../cluster/control/index.pg.ts';
import { countedNodes, followedNumber, type Topology } from '../../cluster/topology/index.ts';
import { keyText } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { monotonicMs, pause } from '../../platform/runtime.ts';
import { awaitAll, inLanes } from '../../postgres/await-all.ts';
import { isDatabaseError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import {
  beatSql,
  CollectionPass,
  compareSmall,
  expediteSql,
  readSchemaNumber,
  runMissedSchemaChanges,
  schemaNumberSql,
} from '../../replication/index.pg.ts';
import { emptyReport } from '../../replication/index.ts';
import type { WriterContext } from './handover.pg.ts';
import { endless, writerSettingOf, type PositionReport } from './terms.ts';

export interface PositionContext extends Omit<WriterContext, 'group' | 'yields'> {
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

/** While a node lacks the values of a change, it confirms no further commit of that origin (pgquorum.await_stored). */
const confirmedAtMostSql = `(select min(greatest(k.position - 1, k.reached)) from pgquorum.parked k
  where k.origin = o.number and k.lacks_row and k.position is not null)`;

/** One statement, so that the positions are not older than the leases. */
const reportSql = `with sharded as (select c.name from pgquorum.collection c where c.definition ? 'replicationFactor')
  select n.name, ${hasAcknowledgedSql} as "isWhole", ${schemaNumberSql}::float8 as "schemaNumber",
    exists (select from pgquorum.resync r where r.went_back) as "wentBack",
    case when t.current_since = pg_postmaster_start_time() then t.lease_index else 0 end::float8 as "leaseIndex",
    (select json_object_agg(o.name, json_build_object(
        'position', case when o.number = n.number then pg_current_wal_insert_lsn() - '0/0'::pg_lsn
          else nullif(pgquorum.applied_position(o.number, 0), 9223372036854775807) end,
        'confirmedAtMost', ${confirmedAtMostSql},
        'hasMissed', exists (select from pgquorum.pause u where u.origin = o.number and u.missed
          and u.collection not in (select name from sharded)),
        'setAside', (select to_json(a) from (${setAsideSql('parked', 'a parked change')}
          union all ${setAsideSql('dead_letter', 'a dead letter')}) a order by a.position limit 1)))
      from jsonb_to_recordset($1) o (name text, number integer, since bigint, gaps jsonb)) as origins
  from pgquorum.node n, pgquorum.topology t`;

/**
 * Takes one round trip. It also asks the edges of the node to store their positions, which otherwise lag behind what is
 * applied. `withCopies`: also reports the states that a merge has set aside, whatever their origin is.
 */
export async function readPositions(
  client: pg.Client,
  topology: Topology,
  { withCopies = false } = {},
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
  const [{ rows }] = await awaitAll([
    client.query<PositionReport>({ name: 'positions', text: reportSql, values }),
    client.query(expediteSql, [origins.map(({ name }) => name)]),
  ]);
  return rows[0]!;
}

export const ownPositions = async (context: PositionContext, options?: { withCopies: boolean }) =>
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

/** Asks each peer again and again, so that one that hangs delays no other. */
export class PeerReports implements Disposable {
  /** The first report of each peer that counts, or else its very first one. Later ones would be a moving target. */
  readonly first = new Map<string, PositionReport>();
  /** Null if the last question has failed. */
  readonly latest = new Map<string, PositionReport | null>();
  readonly #stop = new AbortController();
  #failure: Error | undefined;

  constructor(context: PositionContext, counts: (report: PositionReport) => boolean) {
    for (const peer of countedPeers(context))
      this.#ask(context, peer, counts).catch((cause: Error) => (this.#failure = cause));
  }

  throwIfFailed(): void {
    if (this.#failure !== undefined) throw this.#failure;
  }

  async #ask(context: PositionContext, peer: ClusterNode, counts: (report: PositionReport) => boolean) {
    const signal = AbortSignal.any([context.signal, this.#stop.signal]);
    for (const beganMs = monotonicMs(); !signal.aborted; await pause(askEveryMs(beganMs), signal))
      try {
        const client = await context.connections.on(peer.address);
        if (signal.aborted) return;
        const report = await readPositions(client, context.topology);
        const before = this.first.get(peer.name);
        this.latest.set(peer.name, report);
        if (before !== undefined && (counts(before) || !counts(report))) continue;
        this.first.set(peer.name, report);
        // On an idle node, only a heartbeat moves the other nodes beyond the end of its log.
        if (context.isUp(peer.name)) await client.query(beatSql);
      } catch (cause) {
        if (!isDatabaseError(cause)) throw cause;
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
async function compareEach(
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

/** Whether this node has a schema change of a failed node, and a node that is up lacks it. */
export async function hasStrandedChange(
  context: PositionContext,
  failed: readonly string[],
): Promise<boolean> {
  const { node, connections, isUp } = context;
  const peers = countedPeers(context).filter(({ name }) => isUp(name));
  const numbers = await awaitAll(peers.map(({ address }) => connections.on(address).then(readSchemaNumber)));
  const sql = 'select from pgquorum.schema_change s where s.number > any ($1) and s.node = any ($2) limit 1';
  const own = await connections.on(node.address);
  return (await own.query(sql, [numbers, failed])).rowCount === 1;
}

/**
 * Copies the last schema changes and writes of a failed node to the nodes that lack them. Anti-entropy would wait for
 * its return. So would the edges from this node, at such a schema change, and then no commit would get its majority.
 */
export async function spreadWrites(context: PositionContext): Promise<void> {
  const { node, connections, isUp } = context;
  const peers = countedPeers(context).filter(({ name }) => isUp(name));
  const away = context.nodes.map(({ name }) => name).filter((name) => !isUp(name));
  const last = await readSchemaNumber(await connections.on(node.address));
  const bringSchema = async (target: ClusterNode): Promise<void> => {
    const control = await connections.on(target.address);
    if ((await readSchemaNumber(control)) < last)
      await runMissedSchemaChanges({ ...context, origin: node, target, control, away }, last);
  };
  try {
    await awaitAll(peers.map(bringSchema));
  } catch (cause) {
    // A statement such as `set not null` may need the rows that were written before it. The caller tries again.
    await awaitAll(peers.map((target) => mergeInto(context, { target, sources: [node] })));
    throw cause;
  }
  await compareEach(context, { nodes: [node, ...peers] }, (pass) => pass.compare());
  if (followedNumber(context.topology) < last)
    throw new PgquorumError('not_ready', `the topology may still lack the tables of schema change ${last}`);
}
