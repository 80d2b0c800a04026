/**
 * Refills the nodes on which the table of a collection was replaced by another table (pgquorum.collection.refill). Only
 * the other, intact nodes still have versions. A row of the new table that equals the row on an intact node gets that
 * row's version, and all other rows get new versions. Then the states of the intact nodes are copied in, and all nodes
 * are compared. Each step can be repeated from any checkpoint.
 *
 * No change log brings a node its own writes. So the intact nodes must have applied the last writes to the old table
 * before the comparison, or the new table would never get them.
 */
import type pg from 'pg';
import type { Limiters } from '#core/platform/bandwidth/limiter.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { CollectionPass, logsOf, NodeCopy } from '#core/replication/index.pg.ts';
import { drain, emptyReport, lagText, type Lag, type Report } from '#core/replication/index.ts';
import { backfill, type Filling } from './backfill.pg.ts';
import type { CollectionDefinition, CollectionTable } from '#core/tables/definition.ts';
import { adoptSql, versionsToAdoptSql } from '#core/tables/unversioned-rows.ts';

export interface RefillOptions extends Filling {
  readonly cluster: string;
  readonly logger: Logger;
  readonly limiters?: Limiters | undefined;
  /** For each node, whether its table was replaced. */
  readonly refilled: readonly boolean[];
  readonly definition: CollectionDefinition;
}

/** Limits the waits for replication that the job can do without. */
const catchUpMs = 30_000;
/** Further comparisons check the rows that the comparison before them has parked. */
const comparisonsMax = 3;

export async function refill(options: RefillOptions): Promise<void> {
  const { clients, nodes, progress, refilled, table } = options;
  const targets = nodes.flatMap((_, at) => (refilled[at] ? [at] : []));
  const sources = nodes.flatMap((_, at) => (refilled[at] ? [] : [at]));
  if (sources.length === 0)
    throw new PgquorumError('internal', `no node has the versions of collection ${table.collection}`);
  // If the first attach has not ended, the other nodes have rows without versions too, and the copy step would skip
  // those rows. So for an attached table, the rows of all nodes get versions.
  const stamped = options.definition.attached === undefined ? targets : [...nodes.keys()];
  const stamp = (node: number): Promise<void> => {
    const others = refilled[node] ? [] : clients.filter((_, at) => at !== node && !refilled[at]);
    return backfill({ ...options, node, others, mayKeep: false, mayLoad: false });
  };
  const steps = [
    ['adopt', targets, (target: number) => adopt(options, sources[0]!, target)],
    ['stamp', stamped, stamp],
    ['copy', targets, (target: number) => copy(options, sources, target)],
  ] as const;
  // A source that stays behind must not keep the table empty. The comparison repairs the outdated rows that it sends.
  if (progress.at.phase === 'adopt') await catchUp(options, sources);
  for (const [at, [phase, all, step]] of steps.entries()) {
    if (progress.at.phase !== phase) continue;
    for (const node of all.filter((candidate) => candidate >= progress.at.node)) {
      if (node > progress.at.node) await progress.note({ node, after: null, left: 0, shard: 0 });
      await step(node);
    }
    const next = steps[at + 1]?.[0] ?? 'verify';
    await progress.note({ phase: next, node: 0, after: null, left: 0, shard: 0 });
  }
  const [lag] = await catchUp(options, sources, options.stallMs);
  if (lag !== undefined)
    throw new PgquorumError(
      'attach_incomplete',
      `the new table of ${table.collection} may lack rows, because ${lagText(lag)}: attach it again later`,
    );
  await requireSame(options);
  for (const target of targets)
    await clients[target]!.query('update pgquorum.collection set refill = false where name = $1', [
      table.collection,
    ]);
}

/**
 * Waits until these nodes have applied the logs of the refilled nodes, and their parked changes. Returns those that are
 * still behind. Missed changes do not count, because their origin may have lost them with its table.
 */
function catchUp(
  { nodes, clients, refilled, table, job, stallMs }: RefillOptions,
  places: readonly number[],
  withinMs = Math.min(catchUpMs, stallMs),
): Promise<Lag[]> {
  const logs = logsOf(nodes.map((node, at) => ({ node, client: clients[at]! })));
  const origins = logs.filter((_, at) => refilled[at]);
  const targets = places.map((at) => logs[at]!);
  const away = nodes.map(({ number }) => number);
  return drain(origins, targets, { collections: [table.collection], away, withinMs, signal: job.signal });
}

async function adopt(options: RefillOptions, source: number, target: number): Promise<void> {
  const { clients, nodes, job, progress, table, columns, batchRows } = options;
  if (!(await hasRows(clients[target]!, table))) return;
  for (let { after } = progress.at; ;) {
    job.signal.throwIfAborted();
    const { rows } = await clients[source]!.query<{ key: string[]; version: object }>(
      versionsToAdoptSql(table, columns, after !== null),
      [nodes[target]!.number, ...(after ?? []), batchRows.first],
    );
    if (rows.length === 0) return;
    const taken = await clients[target]!.query<{ same: boolean }>(adoptSql(table, columns), [
      JSON.stringify(rows.map(({ version }) => version)),
    ]);
    after = rows.at(-1)!.key;
    const same = taken.rows.filter((row) => row.same).length;
    const added = { done: rows.length, agreed: same, stamped: taken.rows.length - same };
    await progress.note({ node: target, after }, added);
  }
}

/**
 * Copies the states of the intact nodes to `target`. Usually one source has all states. If the shards are spread over
 * the nodes, all sources are needed.
 */
async function copy(options: RefillOptions, sources: readonly number[], target: number): Promise<void> {
  const { nodes, job, progress, table, definition, cluster, logger, limiters } = options;
  const from = definition.replicationFactor === undefined ? sources.slice(0, 1) : sources;
  for (let { shard } = progress.at; shard < table.shards; shard += 1) {
    for (const source of from) {
      await using copying = await NodeCopy.open({
        cluster,
        source: nodes[source]!,
        target: nodes[target]!,
        logger,
        limiters,
        signal: job.signal,
        // Copy even the versions below a purge horizon, because the node has lost all its versions with its table.
        copied: true,
      });
      const after = from.length === 1 ? progress.at.after : null;
      for await (const { read, next } of copying.from(
        table.collection,
        { shard, after },
        { lastShard: shard },
      ))
        await progress.note({ node: target, shard, after: next?.after ?? null }, { done: read });
    }
    await progress.note({ node: target, shard: shard + 1, after: null });
  }
}

/**
 * Compares all nodes and merges the differences: rows written during the copy, and rows that only one other node has.
 */
async function compare({ nodes, job, table, cluster, logger, limiters }: RefillOptions): Promise<Report> {
  const { collection } = table;
  const report = emptyReport();
  const repair = { kind: 'merge' } as const;
  const { signal } = job;
  await using pass = await CollectionPass.open(
    { cluster, collection, deep: false, repair, nodes, limiters, logger, signal },
    report,
  );
  await pass.compare();
  // This also clears the differences that anti-entropy has recorded while the table was incomplete.
  for (let shard = 0; shard < pass.shards; shard += 1) await pass.recordUnrepaired(shard);
  return report;
}

/**
 * A comparison repairs one shard after the other. Rows that have exchanged unique values can only be written together,
 * so it parks them and reports them as left. They are applied soon after the last of them was parked.
 */
async function requireSame(options: RefillOptions): Promise<void> {
  const { collection } = options.table;
  let report = await compare(options);
  for (let done = 1; done < comparisonsMax && report.byOutcome.left > 0; done += 1) {
    if ((await catchUp(options, [...options.nodes.keys()])).length > 0) break;
    report = await compare(options);
  }
  const { refused, left } = report.byOutcome;
  if (refused + left === 0 && report.unreachable.length === 0) return;
  throw new PgquorumError(
    'attach_incomplete',
    report.unreachable.length > 0
      ? `${report.unreachable.join(', ')} cannot be reached`
      : `${refused + left} rows of ${collection} still differ between the nodes`,
    { extra: { keys: report.listed.slice(0, 5).map(({ key }) => key) } },
  );
}

export async function hasRows(
  client: pg.Client,
  table: Pick<CollectionTable, 'schema' | 'table'>,
): Promise<boolean> {
  const rows = await client.query(
    `select from ${quoteTable({ schema: table.schema, name: table.table })} limit 1`,
  );
  return rows.rows.length > 0;
}
