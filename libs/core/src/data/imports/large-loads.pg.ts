/**
 * Notices when imports bring more rows than a collection had before. Then the vector index is removed, and built again
 * afterwards (schema/ddl/import-index.pg.ts). This counts all imports into a collection through this gateway, because
 * clients often send a large body as many small imports.
 *
 * The index stays if the collection already had many rows, because searches that compare all of them would be slow. It
 * comes back when imports have become slow or have ended. The indexes of attached tables belong to their owners, who
 * only get a hint.
 *
 * If somebody cancels the job, imports are slowed down until the index is back. Otherwise they would outrun the build:
 * Postgres adds the rows that arrive during a build one by one, and the next node begins with a much larger table.
 */
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { importIndexJob } from '../../schema/ddl/import-index.pg.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';
import type { Nodes } from '../../cluster/nodes/nodes.pg.ts';
import { startJob } from '../../jobs/job-store.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, until } from '../../platform/loops.ts';
import { clearTimer, setRepeatingTimer, type Timer } from '../../platform/runtime.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { keepAliveSql, LockSession } from '../../postgres/lock-session.pg.ts';
import { locks } from '../../postgres/locks.ts';
import { deadlineIn } from '../../postgres/session.pg.ts';

/** Fewer rows are added to the index quickly. */
const rowsMin = 1000;
/** The index of a table that has more rows than this, with those of the imports, is never removed. */
const rowsMax = 200_000;
/** A load is over when it brings fewer than `rowsPerIntervalMin` rows in this time. */
const intervalMs = 5000;
const rowsPerIntervalMin = 500;
const answerWithinMs = 10_000;
const watchEveryMs = 500;
/** A job that reports no progress waits for something else, such as a long transaction. Slow imports do not help it. */
const isRebuildingSql = `select from pgquorum.job j where j.id = $1 and j.cancel_requested
  and (j.state = 'running' or j.state = 'waiting' and j.due_at <= clock_timestamp())
  and j.updated_at > clock_timestamp() - interval '30 seconds'`;
const slowedHint =
  'the job was cancelled, so this import is slowed down until the vector index is built again';
/** If this process freezes, or its machine disappears, the server ends the session, and the index is built. */
const holdingSql = `${keepAliveSql}; set idle_session_timeout = 30000`;

export interface LoadView {
  /** The job that builds the vector index after the import. */
  readonly indexJob?: string;
  /** Why the import is slow, or what would make it faster. */
  readonly hint?: string;
}

interface Load {
  /** How many rows these imports have written. */
  rows: number;
  rowsThisInterval: number;
  /** The number of rows at which the size of the collection is checked next. */
  checkAtRows: number;
  checking: Promise<void>;
  view: LoadView;
  /** While it is open, the job waits. */
  held: LockSession | null;
  /** The job was cancelled, and builds the index now. */
  isRebuilding: boolean;
  /**
   * Whether it was slowed in this interval. If so, it stays open, so that its next rows do not remove the index again.
   */
  wasSlowed: boolean;
  readonly timer: Timer;
  readonly over: AbortController;
}

export class LargeLoads {
  readonly #nodes: Nodes;
  readonly #logger: Logger;
  readonly #loads = new Map<string, Load>();

  constructor({ nodes, logger }: { readonly nodes: Nodes; readonly logger: Logger }) {
    this.#nodes = nodes;
    this.#logger = logger;
  }

  /** Called when a block is written. */
  wrote(collection: CollectionRow, written: number): void {
    const load = this.#loads.get(collection.name) ?? this.#begin(collection.name);
    load.rows += written;
    load.rowsThisInterval += written;
    if (load.rows < load.checkAtRows) return;
    load.checkAtRows = load.rows >= rowsMax / 2 ? Infinity : Math.min(2 * load.rows, rowsMax / 2);
    load.checking = load.checking
      .then(() => this.#checkSize(collection, load))
      .catch((cause: unknown) =>
        this.#logger.warn(
          { err: cause, collection: collection.name },
          'the vector index stays during an import, which is slower',
        ),
      );
  }

  /** Called before a block is written. The wait is limited, so that no client runs into its timeout. */
  async waitForRebuild(collection: string): Promise<void> {
    await until(() => this.#loads.get(collection)?.isRebuilding !== true, {
      everyMs: 100,
      withinMs: intervalMs,
    });
  }

  /** What the callers of imports should know. */
  async view(collection: string): Promise<LoadView> {
    const load = this.#loads.get(collection);
    await load?.checking;
    return { ...load?.view, ...(load?.isRebuilding === true ? { hint: slowedHint } : {}) };
  }

  #begin(name: string): Load {
    const onInterval = (): void => {
      if (load.rowsThisInterval < rowsPerIntervalMin && !load.wasSlowed) void this.#end(name, load);
      load.rowsThisInterval = 0;
      load.wasSlowed = false;
    };
    const load: Load = {
      rows: 0,
      rowsThisInterval: 0,
      checkAtRows: rowsMin,
      checking: Promise.resolve(),
      view: {},
      held: null,
      isRebuilding: false,
      wasSlowed: false,
      timer: setRepeatingTimer(onInterval, intervalMs).unref(),
      over: new AbortController(),
    };
    this.#loads.set(name, load);
    return load;
  }

  async #end(name: string, load: Load): Promise<void> {
    clearTimer(load.timer);
    load.over.abort();
    this.#loads.delete(name);
    await load.checking;
    await load.held?.leave();
  }

  async #checkSize(collection: CollectionRow, load: Load): Promise<void> {
    const { definition, name } = collection;
    if (load.held !== null || (definition.attached === undefined && definition.index.type === 'none')) return;
    // Gateways should choose the same node, so that one job serves all.
    const [node] = this.#nodes.serving
      .filter(({ isUp }) => isUp)
      .toSorted((a, b) => (a.name < b.name ? -1 : 1));
    if (node === undefined || !(await isMostlyNew(node, collection, load.rows))) return;
    if (definition.attached !== undefined) {
      load.view = await hintFor(node, collection);
      return;
    }
    const session = new LockSession(await LockSession.connect(node.address, 'pgquorum import'));
    try {
      await session.query(holdingSql);
      await session.query(`select pg_advisory_lock_shared(${locks.imports('$1::text')})`, [name]);
      load.view = { indexJob: await jobFor(node, name) };
    } catch (cause) {
      await session.leave();
      throw cause;
    }
    load.held = session;
    // If the node was restarted, its job no longer waits, so check again.
    session.lost.addEventListener('abort', () => {
      load.held = null;
      load.checkAtRows = load.rows;
    });
    void this.#watchJob(load, session);
  }

  async #watchJob(load: Load, session: LockSession): Promise<void> {
    const signal = AbortSignal.any([load.over.signal, session.lost]);
    try {
      await every({ everyMs: watchEveryMs, signal }, async () => {
        load.isRebuilding = (await session.query(isRebuildingSql, [load.view.indexJob])).rows.length > 0;
        load.wasSlowed ||= load.isRebuilding;
      });
    } catch (cause) {
      if (!signal.aborted) this.#logger.warn({ err: cause }, 'the job of an import cannot be watched');
    } finally {
      load.isRebuilding = false;
    }
  }

  /** The indexes are built from now on. */
  async close(): Promise<void> {
    await Promise.all([...this.#loads].map(([name, load]) => this.#end(name, load)));
  }
}

const tableOf = ({ table: { schema, table } }: CollectionRow): string => quoteTable({ schema, name: table });

/** Whether at least half of the collection's rows have come by these imports, and it is not too large. */
async function isMostlyNew(node: Node, collection: CollectionRow, imported: number): Promise<boolean> {
  const { rows } = await node.run(deadlineIn(answerWithinMs), (client) =>
    client.query(`select from ${tableOf(collection)} offset $1 limit 1`, [Math.min(2 * imported, rowsMax)]),
  );
  return rows.length === 0;
}

async function hintFor(node: Node, collection: CollectionRow): Promise<LoadView> {
  const { rows } = await node.run(deadlineIn(answerWithinMs), (client) =>
    client.query<{ names: string | null }>(
      `select string_agg(i.indexrelid::regclass::text, ', ' order by i.indexrelid) as names from pg_index i
         join pg_class c on c.oid = i.indexrelid join pg_am a on a.oid = c.relam
       where i.indrelid = $1::regclass and a.amname in ('hnsw', 'ivfflat')`,
      [tableOf(collection)],
    ),
  );
  const { names } = rows[0]!;
  return names === null
    ? {}
    : { hint: `without ${names} this import is faster: drop it before, and create it again afterwards` };
}

/** Returns the job of the collection that has not ended yet, or starts one. */
const jobFor = (node: Node, name: string): Promise<string> =>
  node.run(deadlineIn(answerWithinMs), async (client) => {
    const { rows } = await client.query<{ id: string }>(
      `select j.id from pgquorum.job j where j.kind = $1 and j.state in ('waiting', 'running')
         and j.arguments ->> 'collection' = $2 order by j.created_at limit 1`,
      [importIndexJob.kind, name],
    );
    if (rows.length > 0) return rows[0]!.id;
    return (await startJob(client, importIndexJob.request({ collection: name }))).id;
  });
