/**
 * The job `reembed`. The table gets a second column of vectors, which the holder of the embedder lease fills with the
 * new model's embeddings. When the new column is full and has its index, one change of the definition switches both the
 * column and the model. So a gateway with the old definition still has a column and a model that fit each other, and
 * nothing has to stop.
 *
 * The definition of the collection records the progress of the move. So a second job for the same model continues the
 * move. A job for another model may use the same column name, and must not continue a move that was begun for a
 * different model.
 *
 * The nodes add and drop the second column as the definition says (`spareColumn`). Only a table in a replicated schema
 * gets it by a migration. A change that still carries a dropped column is parked, and is replaced by the current row of
 * its origin (replication/unparking/drift-recovery.pg.ts).
 */
import type pg from 'pg';
import { newestTopology } from '#core/topology/index.pg.ts';
import { collectionNamed } from '#core/topology/index.ts';
import { settleIfInDoubt } from '#core/two-phase/index.pg.ts';
import {
  embeddingColumn,
  tableNameOf,
  type CollectionDefinition,
  type CollectionTable,
  type VectorColumn,
} from '#core/tables/definition.ts';
import { jobWaits, type JobHandle, type JobNode, type JobWork } from '#core/jobs/job.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { columnsFrom } from '#core/postgres/columns.pg.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { isStatementError, isTemporary } from '#core/postgres/classify.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import { drain, lagText } from '#core/replication/index.ts';
import { logsOf } from '#core/replication/index.pg.ts';
import {
  changeCollection,
  checkEmbedder,
  hasNextEdition,
  indexWork,
  isAlteredByMigrations,
  runAsMigration,
  waitForOthers,
  withCurrentNodes,
  withNodes,
  type OpenNode,
} from '#core/ddl/index.pg.ts';
import { addVectorColumnSql, dropColumnSql, switchedTo } from '#core/ddl/index.ts';
import type { ReembedJob } from './reembed.ts';
import { idSql } from '#core/tables/row-address.ts';
import { givesSameVectors, type NextEmbedder } from '#core/tables/embedder.ts';

/**
 * Rows are written all the time, so some always wait for their embedding. The job switches when none has waited longer
 * than this, and none is left of those that the scan of the table has queued.
 */
const freshMs = 3000;
/** After this time all gateways know of the switch: they read a definition again after a second. */
const gatewaysKnowMs = 3000;
const drainWithinMs = 30_000;
/** Short, because users queue behind a waiting lock request. But autovacuum gives way only after a second. */
const lockWithinMs = 2000;
/** How the job polls a condition. After `withinMs` it pauses, lets other jobs run, and is resumed later. */
const patience = { everyMs: 500, withinMs: 60_000 };

export const reembedWork: JobWork<ReembedJob> = (job, place) => new Move(job, place).run();

class Move {
  readonly #job: JobHandle<ReembedJob>;
  readonly #place: { readonly home: JobNode; readonly nodes: readonly JobNode[] };
  #checkpoint: ReembedJob['checkpoint'];
  /** When the job first saw that all nodes had scanned the table. Null while one has not. */
  #scannedAtMs: number | null = null;

  constructor(job: JobHandle<ReembedJob>, place: Parameters<JobWork>[1]) {
    this.#job = job;
    this.#place = place;
    this.#checkpoint = job.checkpoint ?? { isAdded: false };
  }

  async run(): Promise<ReembedJob['result']> {
    const { collection, next } = this.#job.arguments;
    const { definition } = await this.#live();
    if (this.#job.isRollback) await this.#undo(definition);
    else {
      if (!this.#isSwitched(definition)) await this.#switch(definition);
      await this.#finish();
    }
    return { collection, model: next.model, column: next.into };
  }

  #isSwitched(definition: CollectionDefinition): boolean {
    const { next } = this.#job.arguments;
    if (embeddingColumn(definition) !== next.into) return false;
    if (definition.embedder === undefined || !givesSameVectors(definition.embedder, next)) throw overtaken();
    return true;
  }

  #isOwn(found: NextEmbedder): boolean {
    const { next } = this.#job.arguments;
    return found.into === next.into && givesSameVectors(found, next);
  }

  async #live() {
    const { collection: name, epoch } = this.#job.arguments;
    const topology = await newestTopology(this.#place.nodes);
    const decided = collectionNamed(topology, name);
    if (decided.live === null || decided.epoch !== epoch)
      throw new PgquorumError('collection_not_found', `collection ${name} was dropped while the job ran`);
    return { ...decided.live, decided, topology };
  }

  async #switch(definition: CollectionDefinition): Promise<void> {
    const { next } = this.#job.arguments;
    if (definition.nextEmbedder === undefined) await this.#begin(definition);
    else if (!this.#isOwn(definition.nextEmbedder)) throw overtaken();
    await this.#await((nodes, table) => this.#whyNotFilled(nodes, table));
    await this.#change((before) => ({ ...before, nextEmbedder: { ...next, isFilled: true } }));
    await this.#await(async (nodes, table) => {
      const built = await awaitAll(nodes.map(({ client }) => hasNextEdition(client, table.collection)));
      const building = nodes.filter((_, at) => !built[at]).map(({ name }) => name);
      if (building.length > 0) return `the index for the new model is being built on ${building.join(', ')}`;
      return this.#whyNotFilled(nodes, table);
    });
    await this.#refuseMissing();
    await this.#job.reportLast(this.#progress(0), this.#checkpoint);
    await this.#change((before) => switchedTo(next, before));
  }

  async #begin(definition: CollectionDefinition): Promise<void> {
    const { next, from } = this.#job.arguments;
    if (this.#checkpoint.total !== undefined) throw givenUp();
    // An earlier move may have ended before it could drop its column.
    if (definition.spareColumn !== undefined) {
      const { name } = definition.spareColumn;
      if (definition.attached !== undefined)
        await this.#onAll((nodes, table) => refuseAbandoned(nodes, table, name));
      await this.#dropSpare(name);
    }
    const spareColumn = await this.#onAll((nodes) => this.#prepareColumn(nodes));
    await this.#redefine((before) => {
      if (embeddingColumn(before) !== from || (before.nextEmbedder ?? before.spareColumn) !== undefined)
        throw overtaken();
      return { ...before, nextEmbedder: next, ...(spareColumn && { spareColumn }) };
    });
  }

  /** Returns the new column if the nodes are to add it, and null if an attached table has it now. */
  async #prepareColumn(nodes: readonly OpenNode[]): Promise<VectorColumn | null> {
    const { next } = this.#job.arguments;
    // Changes from a cancelled move may still carry a column of this name, with the vectors of another model.
    await this.#requireDrained(nodes);
    const { table, definition, topology } = await this.#live();
    if (definition.nextEmbedder !== undefined) throw overtaken();
    await checkEmbedder(nodes[0]!.client, table, { ...definition, nextEmbedder: next });
    const type = `${definition.vectorType}(${next.dimension})`;
    const hasColumn = await awaitAll(nodes.map(({ client }) => checkColumn(client, table, next.into, type)));
    if (table.attached !== undefined && hasColumn.every(Boolean)) return null;
    const column = { name: next.into, dimension: next.dimension };
    if (!isAlteredByMigrations(topology, table)) {
      await requireUnlocked(nodes, table);
      return column;
    }
    this.#checkpoint = { isAdded: true };
    await this.#job.report({ done: 0, unit: 'rows' }, this.#checkpoint);
    await runAsMigration(nodes, topology, addVectorColumnSql({ table, definition }, column)).catch(
      explainRefusal,
    );
    await this.#requireDrained(nodes);
    return null;
  }

  /** Pauses the job unless the nodes apply all that they have committed so far. */
  async #requireDrained(nodes: readonly OpenNode[]): Promise<void> {
    const collections = [this.#job.arguments.collection];
    const logs = logsOf(nodes);
    const [lag] = await drain(logs, logs, { collections, withinMs: drainWithinMs, signal: this.#job.signal });
    if (lag !== undefined) throw jobWaits(lagText(lag));
  }

  async #whyNotFilled(nodes: readonly OpenNode[], { collection }: CollectionTable): Promise<string | null> {
    const oldAfterMs = this.#scannedAtMs === null ? 0 : Math.min(freshMs, monotonicMs() - this.#scannedAtMs);
    const states = await awaitAll(nodes.map(({ client }) => readState(client, collection, oldAfterMs)));
    if (states.includes(undefined)) throw givenUp();
    this.#scannedAtMs = states.every((state) => state!.isScanned)
      ? (this.#scannedAtMs ?? monotonicMs())
      : null;
    const waiting = Math.max(...states.map((state) => state!.waiting));
    const failed = states.reduce((sum, state) => sum + state!.failed, 0);
    const total = Math.max(this.#checkpoint.total ?? 0, waiting);
    const isNew = total !== this.#checkpoint.total;
    this.#checkpoint = { ...this.#checkpoint, total };
    await this.#job.report(this.#progress(waiting), isNew ? this.#checkpoint : undefined);
    // Only the node that has tried a text knows that it has failed. On the other nodes its row still counts as waiting.
    // So a node counts as filled if its old and failed queue entries do not outnumber the failures of all nodes.
    if (states.every((state) => state!.isScanned && state!.old + state!.failed <= failed)) return null;
    return (
      states.find((state) => state!.problem !== null)?.problem ?? `${waiting} rows wait for their embedding`
    );
  }

  #progress(waiting: number) {
    const { total = 0 } = this.#checkpoint;
    return { done: total - waiting, total, unit: 'rows' } as const;
  }

  /**
   * Pauses the job if rows have an old embedding but will get no new one. Searches would not find these rows after the
   * switch.
   */
  async #refuseMissing(): Promise<void> {
    const { from, next, allowMissing } = this.#job.arguments;
    if (allowMissing) return;
    const found = await this.#onAll((nodes, table) =>
      awaitAll(nodes.map(({ client }) => findMissing(client, table, from, next.into))),
    );
    const key = found.find((missingKey) => missingKey !== undefined);
    if (key === undefined) return;
    throw jobWaits(
      `rows such as ${JSON.stringify(key)} would lose their embedding, because they have no text, or one that ` +
        `${next.model} refuses; change their texts, or repeat the request with allowMissing (--allow-missing)`,
    );
  }

  /**
   * Rebuilds the index if needed, and drops the old column. Does nothing for an attached table: its owner drops the old
   * column when no program uses it any more.
   */
  async #finish(): Promise<void> {
    const { from } = this.#job.arguments;
    const { definition } = await this.#live();
    if (definition.attached !== undefined) return;
    await this.#job.reportLast(this.#progress(0), this.#checkpoint);
    if (definition.index.type === 'hnsw') await this.#rebuildIndex();
    await this.#dropSpare(from);
  }

  async #undo(definition: CollectionDefinition): Promise<void> {
    const { into } = this.#job.arguments.next;
    const { nextEmbedder: begun } = definition;
    if (embeddingColumn(definition) === into || (begun !== undefined && !this.#isOwn(begun))) return;
    if (begun !== undefined) await this.#change(({ nextEmbedder: _, ...before }) => before);
    // Drop the new column. Otherwise a later move that uses its name would find this model's vectors in it.
    if (definition.spareColumn?.name === into) return this.#dropSpare(into);
    const { table, topology } = await this.#live();
    if (!this.#checkpoint.isAdded || !isAlteredByMigrations(topology, table)) return;
    await this.#onAll(async (nodes) => {
      await runAsMigration(nodes, topology, dropColumnSql(table, into)).catch(explainRefusal);
      // The job ends when all nodes have dropped the column. A node that lags for longer does not hold it up.
      await drain(logsOf(nodes), logsOf(nodes), { withinMs: drainWithinMs, signal: this.#job.signal });
    });
  }

  /** Drops the spare column, unless another move uses it by now. A node that is down drops it when it is back. */
  async #dropSpare(name: string): Promise<void> {
    const { signal } = this.#job;
    const { collection } = this.#job.arguments;
    const { table } = await this.#live();
    await sleep(gatewaysKnowMs, signal);
    const finishWrites = async (nodes: readonly OpenNode[]): Promise<void> => {
      // A prepared transaction keeps its lock on the table, and one that must be redone needs the column.
      await settleIfInDoubt(nodes, { collection, signal });
      // This only saves work: changes that arrive after the drop have to be fetched again.
      await drain(logsOf(nodes), logsOf(nodes), { withinMs: drainWithinMs, signal });
      await requireUnlocked(nodes, table);
    };
    await withNodes(this.#place.nodes, signal, finishWrites, 'live');
    await this.#redefine((before) => {
      const { spareColumn, ...after } = before;
      return spareColumn?.name === name && before.nextEmbedder === undefined ? after : before;
    });
  }

  #redefine(change: (before: CollectionDefinition) => CollectionDefinition): Promise<void> {
    const { collection: name, by } = this.#job.arguments;
    const nodes = this.#place.nodes.map(({ address }) => address);
    return changeCollection({ nodes, name, by, change }).catch(explainRefusal);
  }

  /** Changes the definition, unless another job has finished or cancelled the move meanwhile. */
  #change(change: (before: CollectionDefinition) => CollectionDefinition): Promise<void> {
    const checked = (before: CollectionDefinition): CollectionDefinition => {
      if (this.#isSwitched(before)) return before;
      if (before.nextEmbedder === undefined || !this.#isOwn(before.nextEmbedder)) throw givenUp();
      return change(before);
    };
    return this.#redefine(checked);
  }

  /** Runs the job `index` as a step of this job. */
  async #rebuildIndex(): Promise<void> {
    const job = this.#job;
    const report = (_: unknown, index?: unknown): Promise<void> => {
      if (index === undefined) return job.report(this.#progress(0));
      this.#checkpoint = { ...this.#checkpoint, index };
      return job.report(this.#progress(0), this.#checkpoint);
    };
    const step = {
      id: `${job.id}-index`,
      arguments: { collection: job.arguments.collection, parts: ['embedding'] as const },
      secret: undefined,
      checkpoint: (this.#checkpoint.index ?? null) as never,
      signal: job.signal,
      isRollback: false,
      report,
      reportLast: report,
    };
    await indexWork(step, this.#place);
  }

  async #onAll<T>(work: (nodes: readonly OpenNode[], table: CollectionTable) => Promise<T>): Promise<T> {
    const { nodes } = this.#place;
    const { decided, table } = await this.#live();
    return withCurrentNodes({ nodes, decided, signal: this.#job.signal }, (open) => {
      waitForOthers(nodes, open);
      return work(open, table);
    });
  }

  /** Waits until `whyNot` returns null. */
  #await(
    whyNot: (nodes: readonly OpenNode[], table: CollectionTable) => Promise<string | null>,
  ): Promise<void> {
    return this.#onAll(async (nodes, table) => {
      let reason: string | null = null;
      await until(async () => (reason = await whyNot(nodes, table)) === null, {
        ...patience,
        signal: this.#job.signal,
      });
      if (reason !== null) throw jobWaits(reason);
    });
  }
}

const givenUp = (): PgquorumError => invalid('the move to this model was cancelled meanwhile');
const overtaken = (): PgquorumError => invalid('another job has begun to move the collection meanwhile');

/** Postgres may refuse to alter the table, for example because a view uses the old column. */
function explainRefusal(cause: unknown): never {
  if (!isStatementError(cause) || isTemporary(cause)) throw cause;
  throw new PgquorumError('ddl_failed', (cause as Error).message, { cause });
}

/**
 * Pauses the job while a long transaction, such as a backup, uses the table on a node. A change of the definition would
 * leave that node behind, and the collection would pause for as long as the columns differ.
 */
async function requireUnlocked(nodes: readonly OpenNode[], table: CollectionTable): Promise<void> {
  const lockSql = `lock table ${quoteTable(tableNameOf(table))} in access exclusive mode`;
  for (const { name, client } of nodes) {
    try {
      await transactionWith(client, { settings: { lock_timeout: lockWithinMs } }, () =>
        client.query(lockSql),
      );
    } catch (cause) {
      if (hasCondition(cause, 'lock_not_available'))
        throw jobWaits(`a backup or another transaction keeps ${table.collection} locked on node ${name}`);
      // A node that joins may not have the table yet.
      if (!hasCondition(cause, 'undefined_table', 'invalid_schema_name')) throw cause;
    }
  }
}

/** Throws if an attached table still has the column of an abandoned move, because its owner may use it by now. */
async function refuseAbandoned(
  nodes: readonly OpenNode[],
  table: CollectionTable,
  name: string,
): Promise<void> {
  const types = await awaitAll(nodes.map(({ client }) => readColumnType(client, table, name)));
  if (types.some((type) => type !== undefined))
    throw invalid(`an earlier move has left the column ${name}: drop or rename it, and repeat the request`);
}

/** Returns undefined if the table has no such column. */
async function readColumnType(
  client: pg.Client,
  table: CollectionTable,
  name: string,
): Promise<string | undefined> {
  const { rows } = await client.query<{ type: string }>(
    `select a.type from ${columnsFrom('type')} a where a.relation = $1::regclass and a.name = $2`,
    [quoteTable(tableNameOf(table)), name],
  );
  return rows[0]?.type;
}

/** Returns whether the table has the column. Throws if the column has the wrong type, or has vectors already. */
async function checkColumn(
  client: pg.Client,
  table: CollectionTable,
  name: string,
  type: string,
): Promise<boolean> {
  const target = quoteTable(tableNameOf(table));
  const presentType = await readColumnType(client, table, name);
  if (presentType === undefined) return false;
  if (presentType.replace(/^public\./, '') !== type)
    throw invalid(`into: column ${name} has the type ${presentType}, but the model needs ${type}`);
  if (
    (await client.query(`select from ${target} where ${quoteName(name)} is not null limit 1`)).rowCount === 1
  )
    throw invalid(`into: column ${name} has vectors already; drop it, or name another column`);
  return true;
}

async function readState(client: pg.Client, name: string, oldAfterMs: number) {
  const { rows } = await client.query<
    Record<'waiting' | 'old' | 'failed', number> & { isScanned: boolean; problem: string | null }
  >(
    `select q.*, s.is_scanned as "isScanned", s.problem from pgquorum.embedding_state s, lateral (
       select count(*) filter (where e.error is null)::float8 as waiting, count(e.error)::float8 as failed,
         count(*) filter (where e.error is null
           and e.since < statement_timestamp() - $2::float8 * interval '1 ms')::float8 as old
       from pgquorum.embedding_queue e where e.collection = s.collection) q
     where s.collection = $1`,
    [name, oldAfterMs],
  );
  return rows[0];
}

/** The key of a row that has an old embedding, and will get no new one. */
async function findMissing(client: pg.Client, table: CollectionTable, from: string, into: string) {
  const { rows } = await client.query<{ key: string }>(
    `select ${idSql(table, 't')} as key from ${quoteTable(tableNameOf(table))} t
     where t.${quoteName(from)} is not null and t.${quoteName(into)} is null and not exists (
       select from pgquorum.embedding_queue q where q.collection = $1 and q.key = ${idSql(table, 't')}
         and q.error is null) limit 1`,
    [table.collection],
  );
  return rows[0]?.key;
}
