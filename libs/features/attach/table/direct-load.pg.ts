/**
 * Brings the rows of a backfill's batch directly to nodes that have no rows of their own (replication/copy/load.pg.ts).
 * The rows then need not pass through the change log.
 *
 * Invariant: a version is kept out of the log only if all other nodes have committed it, and nobody else reads the log.
 * So the other nodes commit first. If one of them refuses, the batch is rolled back here, and the retry gives its keys
 * versions with later dots. The nodes that have already committed keep the batch, and the later versions replace it.
 */
import type pg from 'pg';
import { OriginCatalog, type PublishedCollection } from '#core/changelog/index.pg.ts';
import { inVersions, keyColumnsSql } from '#core/tables/key-sql.ts';
import type { JobNode } from '#core/jobs/job.ts';
import { shardsFrom } from '#core/model/placement/partitioning.ts';
import { until } from '#core/platform/loops.ts';
import { countRowByRow } from '#core/platform/observability/row-by-row.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isKind } from '#core/postgres/classify.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { waitFlushed } from '#core/postgres/flush.pg.ts';
import { ApplySession, keyValuesSql, loadableTable, loadStates } from '#core/replication/index.pg.ts';
import type { TargetTable } from '#core/replication/index.ts';

interface Target {
  readonly name: string;
  readonly session: ApplySession;
  readonly table: TargetTable;
}

export interface StampedBatch {
  readonly after: readonly string[] | null;
  readonly last: readonly string[];
  readonly stamped: number;
}

/**
 * Loads a batch on the other nodes. Call it in the transaction that has written the versions. Returns false if that
 * transaction must be rolled back.
 */
export type DirectLoad = (batch: StampedBatch) => Promise<boolean>;

export interface DirectLoadOptions {
  readonly collection: string;
  readonly client: pg.Client;
  readonly node: JobNode;
  readonly others: readonly JobNode[];
}

/**
 * A batch takes several round trips to each node, and users wait for it. Above this round-trip time, the change log is
 * faster.
 */
const roundTripMsMax = 20;

/**
 * SQL: checks who reads the change log. The set of nodes cannot change until the batch is committed, and a new change
 * stream begins only after that commit.
 */
const readersSql = `select pgquorum.check_members($1, $2), exists (select from pg_replication_slots s
  where s.database = current_database() and s.slot_name like '%\\_changes') as "hasStreams"`;

/**
 * Whether the node is nearby. One fast round trip out of many is enough, because most round trips seem slow while this
 * process is busy.
 */
async function isNear(client: pg.Client): Promise<boolean> {
  const isFast = async (): Promise<boolean> => {
    const beganMs = monotonicMs();
    await client.query('select');
    return monotonicMs() - beganMs < roundTripMsMax;
  };
  return until(isFast, { everyMs: 0, attempts: 25 });
}

/**
 * Opens connections to the other nodes, which are closed with `stack`. Returns null if a node is far away, or if its
 * table cannot be loaded.
 */
export async function openDirectLoad(
  stack: AsyncDisposableStack,
  options: DirectLoadOptions,
): Promise<DirectLoad | null> {
  const { collection, client, node, others } = options;
  const application = `pgquorum attach ${collection}`;
  const catalog = new OriginCatalog(client);
  await catalog.reload();
  const source = catalog.find(collection);
  if (source === undefined || !(await isNear(client))) return null;
  const targets: Target[] = [];
  for (const { name, address } of others) {
    const opened = await ApplySession.open({ node: address, application, originName: null });
    const session = stack.adopt(opened, (adopted) => adopted.close());
    const table = await loadableTable(session, source);
    if (table === null || !(await isNear(session.client))) return null;
    targets.push({ name, session, table });
  }
  const flusher = stack.adopt(
    await connect(node.address, { application, answerWithinMs: 60_000 }),
    closeClient,
  );
  const names = [node, ...others].map(({ name }) => name).toSorted();
  return async (batch) => {
    const isOnlyForNodes = await client.query<{ hasStreams: boolean }>(readersSql, [collection, names]).then(
      ({ rows }) => !rows[0]!.hasStreams,
      (cause: unknown) => {
        if (!isKind(cause, 'stale-map')) throw cause;
        return false;
      },
    );
    if (!isOnlyForNodes) return false;
    // Flush this node's WAL before another node commits. Otherwise a crash could set the sequence pgquorum.dot back,
    // and this node would reuse counters that other nodes already have.
    const beforeCommit = () => waitFlushed(flusher);
    for (const { name, session, table } of targets) {
      const load = {
        from: client,
        source,
        chosen: ownSql(source, table, batch),
        rows: batch.stamped,
        shards: shardsFrom(table, 0),
        hasTombstones: false,
        withRequests: false,
        copied: false,
        beforeCommit,
      };
      if (!(await session.withReplicationOrigin(() => loadStates(session, table, load)))) return false;
      countRowByRow(name, 'copy', batch.stamped);
    }
    return true;
  };
}

/** SQL: the versions that the open transaction has written. Users who write these rows wait for that transaction. */
function ownSql(
  { keyTypes }: PublishedCollection,
  table: TargetTable,
  { after, last }: StampedBatch,
): string {
  const keys = keyColumnsSql(inVersions(table), 'v.');
  return `v.xmin = pg_current_xact_id()::xid and (${keys}) <= (${keyValuesSql(keyTypes, last)})
    ${after === null ? '' : `and (${keys}) > (${keyValuesSql(keyTypes, after)})`}`;
}
