/**
 * The long part of an attach, as a job. Every row that already existed gets a version, all rows reach all nodes, and
 * this is verified. Then tables that attach has created get their vector indexes. The job can be repeated from any
 * checkpoint: it skips rows that have a version, and what was verified stays verified.
 *
 * Nodes on which the table was attached again get the rows of the other nodes instead (refill.pg.ts).
 */
import type pg from 'pg';
import type { Limiters } from '#core/platform/bandwidth/limiter.ts';
import {
  buildDeferredIndexes,
  changeIndexes,
  countOpen,
  deferredIndexes,
  withNodes,
  type OpenNode,
} from '#core/ddl/index.pg.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { describeTable } from '#core/postgres/columns.pg.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import type { JobHandle, JobNode, JobWork } from '#core/jobs/job.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { until } from '#core/platform/loops.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { type AttachJob, AttachProgress } from './attach-progress.ts';
import { backfill, type Filling } from './backfill.pg.ts';
import { readCollection, type CollectionRow } from '#core/tables/catalog.pg.ts';
import { findChange } from '#core/tables/changed-table.pg.ts';
import { hasRows, refill } from './refill.pg.ts';
import { unversionedSql, type StampedTable } from '#core/tables/unversioned-rows.ts';
import { verifyAttached } from './verify-attached.pg.ts';

export interface AttachJobOptions {
  readonly cluster: string;
  readonly logger: Logger;
  /** The bandwidth limits for copying rows into a table that was attached again. */
  readonly limiters?: Limiters | undefined;
  /** The maximum number of rows in a batch. */
  readonly batchRows?: number;
  /** The job gives up if a node receives none of its missing rows for this time. */
  readonly stallMs?: number;
}

const firstBatchRows = 1000;
const countedMax = 1_000_000;
/**
 * How often the job retries because a column was renamed or dropped while it ran. After that, the error must have
 * another cause.
 */
const renamesMax = 20;
const columnsEveryMs = 500;

/**
 * A batch with large keys and hashes takes a few seconds at most. If there is no answer for this time, the node is
 * gone.
 */
const answerWithinMs = 120_000;

export const attachWork =
  ({ batchRows: max = 10_000, stallMs = 120_000, ...options }: AttachJobOptions): JobWork<AttachJob> =>
  async (job, { nodes }) => {
    const { collection } = job.arguments;
    const connection = { application: `pgquorum attach ${collection}`, answerWithinMs };
    await using sessions = new Sessions(nodes, connection);
    const clients = (await sessions.onAll()).map(({ client }) => client);
    // JIT does not help these short statements, but the planner would use it for some of them. The other two settings
    // make each statement look up only the keys of its batch. Otherwise every batch could read the whole table.
    for (const client of clients)
      await client.query('set jit = off; set enable_mergejoin = off; set random_page_cost = 0.1');
    const batchRows = { first: Math.min(firstBatchRows, max), max };
    return await new Attaching({ ...options, job, nodes, clients, batchRows, stallMs }, collection).run();
  };

interface Place extends Omit<AttachJobOptions, 'batchRows'> {
  readonly batchRows: Filling['batchRows'];
  readonly stallMs: number;
  readonly job: JobHandle<AttachJob>;
  readonly nodes: readonly JobNode[];
  readonly clients: readonly pg.Client[];
}

class Attaching {
  readonly #place: Place;
  readonly #collection: string;
  readonly #progress: AttachProgress;

  constructor(place: Place, collection: string) {
    this.#place = place;
    this.#collection = collection;
    this.#progress = new AttachProgress(place.job);
  }

  async run(): Promise<AttachJob['result']> {
    for (let renames = 0; ;) {
      const of = await this.#versionTables();
      if (this.#progress.at.of !== of) this.#progress.begin(of);
      try {
        const result = await this.#attach();
        if ((await this.#versionTables()) === of) return result;
      } catch (cause) {
        if (isConnectionError(cause)) throw cause;
        const change = await this.#change();
        if (change !== null) throw change;
        renames += 1;
        const isAboutColumns = hasCondition(cause, 'undefined_column') || hasCode(cause, 'schema_drift');
        if (!isAboutColumns || renames > renamesMax) throw cause;
        await this.#awaitColumns(cause as Error);
      }
    }
  }

  /**
   * Waits until all nodes have the same columns. They differ while somebody renames or drops a column on one node after
   * the other.
   */
  async #awaitColumns(cause: Error): Promise<void> {
    const { job, stallMs } = this.#place;
    const patience = { everyMs: columnsEveryMs, withinMs: stallMs, signal: job.signal };
    if (!(await until(() => this.#haveSameColumns(), patience)))
      throw new PgquorumError(
        'attach_incomplete',
        `the table of ${this.#collection} does not have the same columns on all nodes: ${cause.message}`,
        { cause },
      );
  }

  async #haveSameColumns(): Promise<boolean> {
    const { clients } = this.#place;
    const { table } = await this.#read(clients[0]!);
    const columns = await Promise.all(clients.map((client) => writableColumns(client, table)));
    return new Set(columns.map((names) => JSON.stringify(names.toSorted()))).size === 1;
  }

  /**
   * Returns an error if the table was replaced while the job ran. The caller reports it instead of the error that the
   * replacement has caused.
   */
  async #change(): Promise<PgquorumError | null> {
    const changes = await Promise.all(
      this.#place.clients.map((client) => findChange(client, this.#collection)),
    );
    return changes.find((change) => change !== null) ?? null;
  }

  async #versionTables(): Promise<string> {
    const oids = await Promise.all(
      this.#place.clients.map((client) =>
        client.query<{ oid: string | null }>(
          `select to_regclass(format('pgquorum.%I', 'version_' || $1::text))::oid::text as oid`,
          [this.#collection],
        ),
      ),
    );
    return oids.map(({ rows }) => rows[0]!.oid ?? 'none').join(' ');
  }

  async #attach(): Promise<AttachJob['result']> {
    const { clients } = this.#place;
    const { table, definition } = await this.#read(clients[0]!);
    const stamped: StampedTable = { ...table, updatedAt: definition.attached?.updatedAt ?? null };
    const columns = await writableColumns(clients[0]!, table);
    const filling = { ...this.#place, progress: this.#progress, table: stamped, columns };
    if (this.#progress.at.conflicts === null)
      await this.#progress.note({ conflicts: await countOpen(clients[0]!, this.#collection) });
    const refilled = await Promise.all(clients.map((client) => isRefilled(client, this.#collection)));
    if (refilled.includes(true)) {
      await refill({ ...filling, refilled, definition });
      await this.#index(table);
      return this.#result();
    }
    if (definition.attached === undefined)
      return {
        collection: this.#collection,
        stamped: this.#progress.at.stamped,
        same: this.#progress.at.agreed,
      };
    const withRows = await Promise.all(clients.map((client) => hasRows(client, table)));
    const counts = await Promise.all(clients.map((client) => rowsEstimated(client, table)));
    // In the end every node has the rows of all nodes, and each row is read twice: to give it a version, and to verify
    // it.
    const most = Math.max(...counts);
    this.#progress.total = Number.isNaN(most) ? null : most * clients.length * 2;
    if (this.#progress.at.phase === 'adopt') await this.#progress.note({ phase: 'stamp' });
    if (this.#progress.at.phase === 'stamp') {
      await stampAll(filling, withRows);
      await this.#progress.note({ phase: 'verify', node: 0, after: null });
    }
    if (this.#progress.at.phase === 'verify') {
      await verifyAttached(filling);
      await this.#progress.note({ phase: 'index', node: 0, after: null });
    }
    await this.#index(table);
    return this.#result();
  }

  async #result(): Promise<AttachJob['result']> {
    const { conflicts, stamped, agreed } = this.#progress.at;
    const open = await countOpen(this.#place.clients[0]!, this.#collection);
    return {
      collection: this.#collection,
      stamped,
      same: agreed,
      // The conflicts that the attach has caused. The number is too low if users have resolved conflicts in the
      // meantime.
      conflicts: Math.max(0, open - (conflicts ?? 0)),
    };
  }

  async #read(client: pg.Client): Promise<CollectionRow> {
    const found = await readCollection(client, this.#collection);
    if (found === null)
      throw new PgquorumError(
        'collection_not_found',
        `collection ${this.#collection} is not attached, or no longer attached`,
      );
    return found;
  }

  /**
   * Builds the deferred vector indexes. Uses separate connections without a deadline for answers, because a build may
   * take long. Meanwhile the progress counts indexes instead of rows.
   */
  async #index({ schema, table }: CollectionRow['table']): Promise<void> {
    const { nodes, clients, job } = this.#place;
    const name = { schema, name: table };
    const deferred = await awaitAll(clients.map((client) => deferredIndexes(client, name)));
    const lacking = nodes.filter((_, at) => deferred[at]!.length > 0);
    if (lacking.length === 0) return;
    const doneOn = new Map<string, number>();
    const build = (open: OpenNode): Promise<void> => {
      const onProgress = (doneHere: number): Promise<void> => {
        doneOn.set(open.name, doneHere);
        const done = [...doneOn.values()].reduce((sum, count) => sum + count);
        return job.report({ done, total: deferred.flat().length, unit: 'indexes' });
      };
      return changeIndexes(open, this.#collection, '', async () => {
        await buildDeferredIndexes(open.client, name, { monitor: { node: open.node.address, onProgress } });
        await onProgress(deferred[nodes.indexOf(open.node)]!.length);
      });
    };
    await withNodes(lacking, job.signal, (open) => awaitAll(open.map(build)));
    await this.#progress.note({});
  }
}

async function stampAll(filling: Filling, withRows: readonly boolean[]): Promise<void> {
  const { clients, progress, table } = filling;
  const log = await clients[0]!.query<{ log: string }>('select log from pgquorum.node');
  const isWal = log.rows[0]!.log === 'wal';
  // Which nodes have rows without versions. The result may become outdated, which does no harm: a node refuses a
  // directly loaded batch if it already has one of the batch's rows.
  const withOwnRows = await Promise.all(
    clients.map(
      async (client, at) => withRows[at] && (await client.query(unversionedSql(table))).rows.length > 0,
    ),
  );
  for (let { node } = progress.at; node < clients.length; node += 1) {
    // Skip a node that had no rows. The rows that it has received since then have versions already.
    if (!withRows[node]) {
      await progress.note({}, { done: Math.floor((progress.total ?? 0) / (2 * clients.length)) });
      continue;
    }
    const others = clients.filter((_, at) => at !== node && withRows[at]);
    const mayKeep = isWal && others.length === clients.length - 1;
    const mayLoad = isWal && clients.length > 1 && withOwnRows.every((has, at) => at === node || !has);
    await backfill({ ...filling, node, others, mayKeep, mayLoad });
  }
}

async function isRefilled(client: pg.Client, collection: string): Promise<boolean> {
  const { rows } = await client.query('select from pgquorum.collection c where c.name = $1 and c.refill', [
    collection,
  ]);
  return rows.length > 0;
}

async function writableColumns(
  client: pg.Client,
  table: StampedTable | CollectionRow['table'],
): Promise<string[]> {
  const target = quoteTable({ schema: table.schema, name: table.table });
  return (await describeTable(client, target, ['name'], { writableOnly: true })).map(({ name }) => name);
}

/**
 * Returns the estimate of the planner. If there is none, the rows are counted. If there are too many to count, returns
 * NaN.
 */
async function rowsEstimated(client: pg.Client, table: CollectionRow['table']): Promise<number> {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const guess = await client.query<{ rows: number }>(
    'select reltuples::float8 as rows from pg_class where oid = $1::regclass',
    [target],
  );
  if (guess.rows[0]!.rows >= 0) return Math.round(guess.rows[0]!.rows);
  const counted = await client.query<{ rows: number }>(
    `select count(*)::int as rows from (select from ${target} limit ${countedMax}) counted`,
  );
  return counted.rows[0]!.rows < countedMax ? counted.rows[0]!.rows : NaN;
}
