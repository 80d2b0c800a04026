/**
 * Gives versions to the rows that a table had before it was attached, in batches in key order. When the change log has
 * a version without its row, the reader of the log fetches both and sends them. So existing rows reach the other nodes,
 * in order with all other writes. The rows of a large table go directly to nearby nodes that have no rows
 * (direct-load.pg.ts).
 *
 * If several nodes have the same row (because they were restored from one dump), it gets one version on all of them. So
 * the row is not sent, and there is no conflict. The other nodes commit the version before it is committed here. If the
 * commit here fails, the retry gives the key a version with a later dot, which supersedes the version that the other
 * nodes have.
 *
 * Memory: the keys of one batch. After a crash, at most one batch is repeated, and no row gets a second version. This
 * job and users do not block each other: if a row is locked, the batch is made smaller, and finally the row is left for
 * the next round.
 */
import type pg from 'pg';
import type { JobHandle, JobNode } from '#core/jobs/job.ts';
import { BatchSize } from '#core/platform/batch-size.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { until } from '#core/platform/loops.ts';
import { isLockConflict } from '#core/postgres/classify.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import {
  agreeSql,
  keepHereSql,
  nextKeySql,
  stampNextSql,
  type StampedTable,
} from '#core/tables/unversioned-rows.ts';
import type { AttachProgress, Progress } from './attach-progress.ts';
import { openDirectLoad, type DirectLoad } from './direct-load.pg.ts';

/** The context that all steps of the attach job share. The steps name a node by its index in `nodes`. */
export interface Filling {
  readonly job: JobHandle;
  readonly progress: AttachProgress;
  readonly nodes: readonly JobNode[];
  /** One connection for each node. */
  readonly clients: readonly pg.Client[];
  readonly table: StampedTable;
  /** The columns that are compared. */
  readonly columns: readonly string[];
  /** The number of rows in the first batch, and the maximum for later ones. */
  readonly batchRows: { readonly first: number; readonly max: number };
  /** The job gives up if a node receives none of its missing rows for this time. */
  readonly stallMs: number;
}

export interface BackfillOptions extends Filling {
  readonly node: number;
  /** Nodes that may have the same rows. */
  readonly others: readonly pg.Client[];
  /**
   * True if rows that all other nodes have may be left out of the change log. False if other consumers read the change
   * log.
   */
  readonly mayKeep: boolean;
  /** True if rows may be left out of the change log, and no other node has rows of its own. */
  readonly mayLoad: boolean;
}

interface Stamped {
  readonly scanned: number;
  readonly stamped: number;
  readonly last: string[] | null;
  readonly versions: readonly { readonly key: readonly string[] }[] | null;
}

const givesWay = { settings: { lock_timeout: 200 } };
const roundPauseMs = 500;
/** The target duration of a batch. Users who write one of its rows wait until it ends. */
const batchMs = 500;
/**
 * If a node refuses a directly loaded batch, the batch goes through the change log. After this many refusals in a row,
 * all remaining batches go through the change log.
 */
const refusalsMax = 4;

/**
 * Gives versions to the rows of one node, in rounds, until a round skips no row. Rows that are written in the meantime
 * get their versions from the triggers.
 */
export async function backfill(options: BackfillOptions): Promise<void> {
  const skipsNone = async (pauses: number): Promise<boolean> =>
    (await round(
      options,
      pauses === 0 ? options.progress.placeOn(options.node) : { after: null, left: 0 },
    )) === 0;
  await until(skipsNone, { everyMs: roundPauseMs, signal: options.job.signal });
}

/**
 * Gives versions to the rows from the position `from` to the last key. Returns how many rows were left for the next
 * round.
 */
async function round(options: BackfillOptions, from: Pick<Progress, 'after' | 'left'>): Promise<number> {
  const { job, progress, node } = options;
  const client = options.clients[node]!;
  let { after, left } = from;
  const size = new BatchSize({ ...options.batchRows, aimMs: batchMs });
  await using loads = new DirectLoads(options);
  for (;;) {
    job.signal.throwIfAborted();
    const load = await loads.next();
    try {
      const { scanned, stamped, agreed, last } = await size.run((rows) =>
        transactionWith(client, givesWay, () => batch(options, { after, rows, load })),
      );
      if (stamped > 0) failpoint('backfill-committed');
      if (last === null) return left;
      after = last;
      loads.committed(stamped);
      await progress.note({ node, after, left }, { done: scanned, stamped, agreed });
    } catch (cause) {
      if (cause instanceof LoadRefused) {
        loads.refused();
        continue;
      }
      if (!isLockConflict(cause)) throw cause;
      if (size.shrink()) continue;
      const next = await client.query<{ key: string[] }>(nextKeySql(options.table, after !== null), [
        ...(after ?? []),
        1,
      ]);
      if (next.rows[0] === undefined) return left;
      after = next.rows[0].key;
      left += 1;
    }
  }
}

class LoadRefused extends Error {}

/** Decides which batches are loaded directly. For a small table, opening the connections costs more than it saves. */
class DirectLoads implements AsyncDisposable {
  readonly #options: BackfillOptions;
  readonly #stack = new AsyncDisposableStack();
  #load: DirectLoad | null | undefined;
  #isLarge = false;
  #isRefused = false;
  #refusals = 0;

  constructor(options: BackfillOptions) {
    this.#options = options;
  }

  /** Null: the next batch goes through the change log. */
  async next(): Promise<DirectLoad | null> {
    const { mayLoad, nodes, node, clients, table } = this.#options;
    if (!mayLoad || !this.#isLarge || this.#isRefused || this.#refusals >= refusalsMax) return null;
    if (this.#load === undefined)
      this.#load = await openDirectLoad(this.#stack, {
        collection: table.collection,
        client: clients[node]!,
        node: nodes[node]!,
        others: nodes.filter((_, at) => at !== node),
      });
    return this.#load;
  }

  committed(stamped: number): void {
    if (!this.#isRefused && this.#refusals < refusalsMax) this.#refusals = 0;
    this.#isRefused = false;
    this.#isLarge ||= stamped >= this.#options.batchRows.first;
  }

  refused(): void {
    this.#isRefused = true;
    this.#refusals += 1;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#stack.disposeAsync();
  }
}

async function batch(
  options: BackfillOptions,
  { after, rows, load }: { after: Progress['after']; rows: number; load: DirectLoad | null },
) {
  const { table, others, columns } = options;
  const client = options.clients[options.node]!;
  const found = await client.query<Stamped>(
    stampNextSql(table, after !== null, others.length > 0 && load === null ? columns : null, load !== null),
    [...(after ?? []), rows],
  );
  const { scanned, stamped, last, versions } = found.rows[0]!;
  if (load !== null && stamped > 0 && !(await load({ after, last: last!, stamped }))) throw new LoadRefused();
  const agreed = versions === null ? [] : await agree(options, versions);
  if (agreed.length > 0) failpoint('backfill-agreed');
  if (agreed.length > 0 && options.mayKeep)
    await client.query(
      keepHereSql(table),
      table.key.map((_, at) => agreed.map((key) => key[at])),
    );
  return { scanned, stamped, agreed: agreed.length, last };
}

/** Gives the versions to equal rows on the other nodes. Returns the keys whose rows are the same on all of them. */
async function agree(
  { table, others, columns }: BackfillOptions,
  versions: NonNullable<Stamped['versions']>,
): Promise<(readonly string[])[]> {
  let agreed: (readonly string[])[] = versions.map(({ key }) => key);
  const sent = JSON.stringify(versions);
  for (const other of others) {
    const taken = await applyOnPeer(other, agreeSql(table, columns), sent);
    const texts = new Set(taken.map((key) => JSON.stringify(key)));
    agreed = agreed.filter((key) => texts.has(JSON.stringify(key)));
  }
  return agreed;
}

async function applyOnPeer(other: pg.Client, text: string, versions: string): Promise<string[][]> {
  try {
    const taken = await transactionWith(other, givesWay, () =>
      other.query<{ key: string[] }>(text, [versions]),
    );
    return taken.rows.map(({ key }) => key);
  } catch (cause) {
    if (!isLockConflict(cause)) throw cause;
    return []; // the peer's rows get no version now, and are merged when this node's rows arrive
  }
}
