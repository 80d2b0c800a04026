/**
 * Gives a table on one node the wanted indexes. It reads the indexes that the table has, plans the steps (wanted.ts),
 * and runs them. It keeps no state, so it may be repeated after any failure.
 *
 * Everything that builds or drops an index of a collection comes here: creating a collection, joining, attach, the job
 * `index`, the indexer, the repair of HNSW indexes, and the concurrent indexes of other nodes.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { every } from '../../platform/loops.ts';
import { pause } from '../../platform/runtime.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { quoteName, quoteTable, quoteText, type TableName } from '../../postgres/identifier.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { planCleanup, planIndex, type ExistingIndex, type IndexStep, type WantedIndex } from './wanted.ts';

/** Watches long builds from a second connection. */
export interface BuildMonitor {
  readonly node: NodeAddress;
  /** `done` counts the wanted indexes, with a fraction for the one that is being built. */
  readonly onProgress?: (done: number) => Promise<void>;
  /** The build is cancelled when somebody waits for one of its locks, or when this signal aborts. */
  readonly cancelIfBlocking?: AbortSignal;
}

export interface ReconcileOptions {
  /**
   * True if the caller has a transaction open, and the table is new or locked. Otherwise indexes are built and dropped
   * concurrently, so that users can write meanwhile.
   */
  readonly inTransaction?: boolean;
  /** How long a concurrent drop may wait for older transactions. After that it fails with `lock_not_available`. */
  readonly dropWithinMs?: number;
  readonly monitor?: BuildMonitor | undefined;
}

/** The lock timeout is short, because users queue behind a waiting lock request. The caller tries again. */
const swapWithinMs = 1000;
const progressEveryMs = 500;
/** Far below deadlock_timeout: a build waits for older snapshots, also for that of a session that waits for it. */
const cancelEveryMs = 150;

/** Before pgvector 0.8.2, a parallel build of an HNSW index can overflow a buffer. */
const avoidParallelBuildSql = `select pg_catalog.set_config('max_parallel_maintenance_workers', '0', $1)
  from pg_extension e where e.extname = 'vector' and e.extversion ~ '^0[.](7[.]|8[.][01]$)'`;

/** Returns true if it has built an index. */
export async function reconcileIndexes(
  client: pg.ClientBase,
  table: TableName,
  wanted: readonly WantedIndex[],
  options: ReconcileOptions = {},
): Promise<boolean> {
  let hasBuilt = false;
  for (const [done, index] of wanted.entries())
    for (const step of planIndex(index, await readIndexes(client, table))) {
      const run = (next: IndexStep): Promise<unknown> => runStep(client, table, next, options);
      if (step.kind !== 'create' && step.kind !== 'reindex') {
        await run(step);
        continue;
      }
      if (step.kind === 'reindex' || / using hnsw\b/i.test(step.statement))
        await client.query(avoidParallelBuildSql, [options.inTransaction === true]);
      try {
        await monitored(client, options.monitor, done, () => run(step));
        hasBuilt = true;
      } catch (cause) {
        const cleanUp = async (): Promise<void> => {
          for (const drop of planCleanup(index, await readIndexes(client, table))) await run(drop);
        };
        // If the cleanup fails too, the next attempt drops the invalid index.
        if (options.inTransaction !== true) await cleanUp().catch(() => undefined);
        throw cause;
      }
    }
  return hasBuilt;
}

async function readIndexes(client: pg.ClientBase, table: TableName): Promise<ExistingIndex[]> {
  const { rows } = await client.query<ExistingIndex>(
    `select c.relname as name, coalesce(pg_get_indexdef(c.oid), '') as definition,
       i.indisvalid and i.indisready as valid, pg_catalog.obj_description(c.oid, 'pg_class') as comment
     from pg_index i join pg_class c on c.oid = i.indexrelid where i.indrelid = to_regclass($1)`,
    [quoteTable(table)],
  );
  return rows;
}

async function runStep(
  client: pg.ClientBase,
  { schema }: TableName,
  step: IndexStep,
  { inTransaction = false, dropWithinMs }: ReconcileOptions,
): Promise<unknown> {
  const concurrently = inTransaction ? '' : 'concurrently ';
  const quoted = (name: string): string => quoteTable({ schema, name });
  switch (step.kind) {
    case 'create':
      return client.query(step.statement.replace(/^create (unique )?index /i, `$&${concurrently}`));
    case 'reindex':
      return client.query(`reindex index ${concurrently}${quoted(step.name)}`);
    case 'label':
      return client.query(`comment on index ${quoted(step.name)} is ${quoteText(step.label)}`);
    case 'swap':
      return transactionWith(client, { settings: { lock_timeout: swapWithinMs } }, () =>
        client.query(
          `drop index if exists ${quoted(step.name)}; comment on index ${quoted(step.nextName)} is null;
           alter index ${quoted(step.nextName)} rename to ${quoteName(step.name)}`,
        ),
      );
    case 'drop': {
      const drop = `drop index ${concurrently}if exists ${quoted(step.name)}`;
      if (dropWithinMs === undefined) return client.query(drop);
      await client.query(`set lock_timeout = ${dropWithinMs}`);
      try {
        return await client.query(drop);
      } finally {
        await client.query('reset lock_timeout');
      }
    }
  }
}

const buildSql = `select (
    select case when p.phase like 'building%' then p.blocks_done::float8 / nullif(p.blocks_total, 0)
      when p.phase like '%validation%' then 1 end
    from pg_stat_progress_create_index p where p.pid = $1
  ) as share`;
/** A build that still waits for its table also gives way to a concurrent build that waits for its snapshot. */
const cancelSql = `select pg_cancel_backend($1) where $2 or exists (
  select from pg_locks l where not l.granted and $1 = any(pg_blocking_pids(l.pid))
    and (l.locktype = 'relation' or l.pid = any(pg_blocking_pids($1))))`;

/**
 * Runs `build` under the monitor. `done` is the number of indexes before this one. A short build ends before the
 * monitor connects.
 */
export async function monitored(
  client: pg.ClientBase,
  monitor: BuildMonitor | undefined,
  done: number,
  build: () => Promise<unknown>,
): Promise<unknown> {
  if (monitor === undefined) return build();
  const { node, onProgress, cancelIfBlocking } = monitor;
  const { pid } = (await client.query<{ pid: number }>('select pg_backend_pid() as pid')).rows[0]!;
  const monitorEveryMs = cancelIfBlocking === undefined ? progressEveryMs : cancelEveryMs;
  const over = new AbortController();
  const { signal } = over;
  const poll = async (other: pg.Client): Promise<void> => {
    if (cancelIfBlocking !== undefined) await other.query(cancelSql, [pid, cancelIfBlocking.aborted]);
    if (onProgress === undefined) return;
    const { share } = (await other.query<{ share: number | null }>(buildSql, [pid])).rows[0]!;
    if (share !== null && !signal.aborted) await onProgress(done + Math.round(1000 * share) / 1000);
  };
  const watch = async (): Promise<void> => {
    for (await pause(monitorEveryMs, signal); !signal.aborted; await pause(monitorEveryMs, signal))
      await withConnection(node, { application: 'pgquorum index monitor', answerWithinMs: 10_000 }, (other) =>
        every({ everyMs: monitorEveryMs, signal }, () => poll(other)),
      ).catch(() => undefined); // the monitor connects again, and the build reports its own errors
  };
  const watching = watch();
  try {
    return await build();
  } finally {
    over.abort();
    await watching;
  }
}
