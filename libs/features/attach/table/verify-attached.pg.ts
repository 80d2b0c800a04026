/**
 * The step of the attach job that waits until the rows have reached all nodes, and then compares the nodes, as a deep
 * verification does. Writes continue meanwhile. Nothing is repaired: a difference fails the job.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { CollectionPass, logsOf } from '#core/replication/index.pg.ts';
import { awaitBarriers, barriersOf, emptyReport, kindsText, lagText } from '#core/replication/index.ts';
import { versionTable } from '#core/tables/trigger.ts';
import type { Filling } from './backfill.pg.ts';

type VerifyOptions = Filling & { readonly cluster: string; readonly logger: Logger };

export async function verifyAttached(options: VerifyOptions): Promise<void> {
  const { cluster, nodes, table, job, progress, logger, stallMs: catchUpMs } = options;
  if (nodes.length < 2) return;
  if (await haveDifferentVersions(options)) await awaitRows(options);
  const { collection } = table;
  const { signal } = job;
  const report = emptyReport();
  const repair = { kind: 'none' } as const;
  await using pass = await CollectionPass.open(
    { cluster, collection, deep: true, repair, checksMax: 1, catchUpMs, nodes, logger, signal },
    report,
  );
  if (report.unreachable.length > 0)
    throw new PgquorumError('node_unreachable', `node ${report.unreachable.join(', ')}`);
  const shards = [...Array(pass.shards).keys()].slice(progress.at.shard);
  await pass.digest(shards);
  for (const shard of shards) {
    const keys = await pass.shard(shard);
    if (report.differences > 0 || report.behind.length > 0)
      throw new PgquorumError(
        'attach_incomplete',
        report.differences > 0
          ? `at least ${report.differences} rows of ${collection} differ between the nodes (${kindsText(report)})`
          : `changes of ${collection} did not arrive in time (${report.behind.join(', ')})`,
        { extra: { keys: report.listed.slice(0, 5).map(({ key }) => key) } },
      );
    await progress.note({ shard: shard + 1 }, { done: keys * nodes.length });
  }
}

/** If no row had to be sent, the job needs no change log. So it can end while replicators are stopped. */
async function haveDifferentVersions({ clients, table }: Filling): Promise<boolean> {
  const sql = `select sum(v.hlc)::text as sum from ${versionTable(table)} v`;
  const sums = await awaitAll(clients.map((client) => client.query<{ sum: string | null }>(sql)));
  return new Set(sums.map(({ rows }) => rows[0]!.sum)).size > 1;
}

/** How far this node has read the log of the origin $1. If $1 is null, its oldest parked change of collection $2. */
const reachedSql = `select case when $1::integer is null
  then (select min(p.id) from pgquorum.parked p where p.collection = $2)
  else (select max(g.position) from pgquorum.progress g where g.origin = $1) end::text as reached`;

/**
 * Waits until all nodes have applied the rows that the backfill has sent. That may take hours for a large table, so the
 * wait has no limit while it makes progress. A comparison that began earlier would check each of these rows.
 */
async function awaitRows({ nodes, clients, table: { collection }, job, stallMs }: Filling): Promise<void> {
  const logs = logsOf(nodes.map((node, at) => ({ node, client: clients[at]! })));
  const logOf = (node: string | null) => logs.find(({ name }) => name === node);
  const barriers = await barriersOf(logs);
  const patience = { collections: [collection], withinMs: stallMs, signal: job.signal };
  for (let before = ''; ;) {
    const [lag] = await awaitBarriers(barriers, logs, patience);
    if (lag === undefined) return;
    const { rows } = await logOf(lag.target)!.client.query(reachedSql, [
      logOf(lag.origin)?.number,
      collection,
    ]);
    const now = JSON.stringify([lag, rows]);
    if (now === before)
      throw new PgquorumError(
        'attach_incomplete',
        `rows of ${collection} are missing: ${lagText(lag)}, and has made no progress for ` +
          `${Math.round(stallMs / 1000)} s`,
      );
    before = now;
  }
}
