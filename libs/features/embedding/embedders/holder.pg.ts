/**
 * The work of the one replicator that holds the embedder lease: it embeds the queued rows for the whole cluster.
 *
 * The holder reads and writes each shard on one node, preferably its own. The other replicas get the embedding by
 * replication, which also removes the row from their queues. Correctness does not depend on there being only one
 * holder. A second holder would only send the same texts to the endpoint again.
 */
import type pg from 'pg';
import { listCollections, type CollectionRow } from '#core/tables/catalog.pg.ts';
import type { EmbeddedColumn } from '#core/tables/definition.ts';
import { shardsFrom } from '#core/model/placement/partitioning.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { PendingWork } from '#core/platform/pending-work.ts';
import { monotonicMs, pause } from '#core/platform/runtime.ts';
import { isDatabaseError, isLockConflict, isStatementError } from '#core/postgres/classify.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { failedOn } from '#core/ddl/index.pg.ts';
import { ContendedRows, type Attempt } from './contended.ts';
import type { Embedders } from './embedders.ts';
import {
  dueSql,
  offerEmbeddings,
  postpone,
  prepareSession,
  queueConnection,
  readDue,
  setProblem,
  stillWaiting,
  textBytesMax,
  writeEmbeddings,
  type Embedded,
  type Unwritten,
  type WaitingRow,
} from './queue.pg.ts';
import { mayBeOfText } from './endpoint.ts';
import { hasCondition, problemText } from '#core/postgres/sqlstate.ts';

export interface HolderOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly embedders: Embedders;
  readonly logger: Logger;
}

const pollMs = 200;
/** After this time without work, the holder gives up the lease and its connections. */
const idleMs = 60_000;
/**
 * If the work on a `Share` keeps failing for this long, the holder gives up the lease. A replicator in another region
 * may be able to reach the endpoint.
 */
const failingMsMax = 20_000;
/** The pause after a failure of the endpoint or of a node. */
const retryPauseMs = 3000;
/** A row that was not written is tried again after this time. */
const againMs = 500;
/** After this time, the other replicas should have an embedding that was written. */
const replicatedMs = 3000;
const embeddedWithinMs = 300_000;
const roundRowsMax = 2000;
/**
 * The size of the cache of embeddings. It serves rows that could not be written at once, or whose write has lost a
 * conflict.
 */
const keptBytesMax = 32 * 1024 * 1024;

/**
 * The shards of a collection that the holder reads and writes on one node. `others` are further nodes that can write
 * at least one of these shards.
 */
interface Share {
  readonly collection: CollectionRow;
  readonly node: string;
  readonly shards: readonly number[];
  readonly others: readonly string[];
}

const nameOfShare = ({ collection, node }: Share): string => `${collection.name} ${node}`;

/** The result of one round for one row. */
interface Outcome {
  readonly row: WaitingRow;
  readonly error?: PgquorumError;
  readonly isWritten?: boolean;
}

export class Holder implements AsyncDisposable {
  readonly #options: HolderOptions;
  readonly #sessions: Sessions<ClusterNode>;
  readonly #prepared = new WeakMap<pg.Client, Promise<void>>();
  readonly #pausedUntilMs = new Map<string, number>();
  /**
   * The running round of each `Share`. Shares run independently, so a slow endpoint holds up no other collection. These
   * promises never reject.
   */
  readonly #working = new Map<string, Promise<void>>();
  readonly #failsSinceMs = new Map<string, number>();
  /** The cache of embeddings, by model and text, the oldest first. */
  readonly #kept = new Map<string, Buffer>();
  #keptBytes = 0;
  readonly #contended = new ContendedRows();
  /** The offers that are being sent. These promises never reject. */
  readonly #offering = new PendingWork();
  readonly #ended = new AbortController();

  constructor(options: HolderOptions) {
    this.#options = options;
    this.#sessions = new Sessions(options.nodes, { ...queueConnection, patience: 'brief' });
  }

  /**
   * Returns when the signal aborts, when there was no work for a while, or when the work has kept failing for a while.
   */
  async run(schedule: Schedule): Promise<'failing' | 'done'> {
    const signal = AbortSignal.any([schedule.signal, this.#ended.signal]);
    let busyAtMs = monotonicMs();
    let known = { atMs: -Infinity, shares: [] as Share[] };
    await every({ ...schedule, everyMs: pollMs, signal }, async () => {
      if (monotonicMs() > known.atMs + 5 * pollMs)
        known = { atMs: monotonicMs(), shares: await this.#shares() };
      for (const share of await this.#withWork(known.shares)) {
        const name = nameOfShare(share);
        if (!this.#working.has(name))
          this.#working.set(
            name,
            this.#work(share, signal).finally(() => this.#working.delete(name)),
          );
      }
      if (this.#working.size > 0) busyAtMs = monotonicMs();
      else if (monotonicMs() > busyAtMs + idleMs) this.#ended.abort();
    });
    return this.#ended.signal.reason === 'failing' ? 'failing' : 'done';
  }

  async #on(node: string): Promise<pg.Client> {
    const client = await this.#sessions.on(node);
    if (!this.#prepared.has(client)) this.#prepared.set(client, prepareSession(client));
    await this.#prepared.get(client);
    return client;
  }

  async #shares(): Promise<Share[]> {
    const { node: own, nodes } = this.#options;
    const rank = (name: string): number =>
      monotonicMs() < (this.#pausedUntilMs.get(name) ?? 0) ? 2 : Number(name !== own.name);
    const collections = await listCollections(await this.#on(own.name));
    return collections.flatMap((collection) => {
      const { table, map, writers } = collection;
      if (table.embedded === undefined) return [];
      const orderOf = (shard: number): readonly string[] =>
        writers === undefined
          ? (map?.[shard]?.replicas ?? nodes.map(({ name }) => name)).toSorted((a, b) => rank(a) - rank(b))
          : [writers.byShard[shard]?.node ?? []].flat();
      return [...Map.groupBy(shardsFrom(table, 0), (shard) => orderOf(shard)[0])].flatMap(
        ([node, shards]) => {
          const others = [...new Set(shards.flatMap((shard) => orderOf(shard).slice(1)))];
          return node === undefined ? [] : { collection, node, shards, others };
        },
      );
    });
  }

  async #withWork(shares: readonly Share[]): Promise<Share[]> {
    const found = [...Map.groupBy(shares, ({ node }) => node)].map(async ([node, own]) => {
      if (monotonicMs() < (this.#pausedUntilMs.get(node) ?? 0)) return [];
      try {
        const { rows } = await (await this.#on(node)).query<{ due: string[] }>(`select ${dueSql} as due`);
        return own.filter(({ collection }) => rows[0]!.due.includes(collection.name));
      } catch (cause) {
        if (node === this.#options.node.name) throw cause;
        await this.#lose(node, cause);
        return [];
      }
    });
    return (await awaitAll(found)).flat();
  }

  async #lose(node: string, cause: unknown): Promise<void> {
    if (!isDatabaseError(cause) && !isPgquorumError(cause)) throw cause;
    this.#pausedUntilMs.set(node, monotonicMs() + 10 * retryPauseMs);
    await this.#sessions.close(node);
  }

  /** Runs one round for a share. Only one, so that the next round uses the current definition of the collection. */
  async #work(share: Share, signal: AbortSignal): Promise<void> {
    const { collection, node } = share;
    try {
      const client = await this.#on(node);
      const problem = await this.#round(client, share, signal).catch((cause: unknown) => {
        if (isLockConflict(cause)) return undefined;
        if (!isStatementError(cause)) throw cause;
        return failedOn(node, cause);
      });
      if (problem === undefined || signal.aborted) return;
      await setProblem(client, collection.name, problem);
      const sinceMs = this.#failsSinceMs.get(nameOfShare(share)) ?? monotonicMs();
      if (problem === null) return void this.#failsSinceMs.delete(nameOfShare(share));
      this.#failsSinceMs.set(nameOfShare(share), sinceMs);
      if (monotonicMs() > sinceMs + failingMsMax) this.#ended.abort('failing');
      await pause(retryPauseMs, signal);
    } catch (cause) {
      if (signal.aborted || isLockConflict(cause)) return;
      // If the node is lost, the next poll notices that.
      this.#options.logger.warn(
        { err: cause, collection: collection.name, on: node },
        'rows could not be embedded',
      );
      await pause(retryPauseMs, signal);
    }
  }

  /**
   * Embeds and writes the rows that are due. Returns the problem if the endpoint has failed, null if it has worked, and
   * undefined if the round gave no evidence either way.
   */
  async #round(client: pg.Client, share: Share, signal: AbortSignal): Promise<string | null | undefined> {
    const { table } = share.collection;
    const { columns } = table.embedded!;
    const { batchSize, concurrency } = this.#options.embedders.limitsOf(columns.at(-1)!.embedder);
    const limit = Math.min(roundRowsMax, 8 * batchSize * concurrency);
    const rows = await readDue(client, table, { shards: share.shards, limit });
    // Each batch is written as soon as its embeddings arrive. So a crash loses only the calls that are running.
    const parts = columns.flatMap((column) => {
      if (column.embedder.isPending) return [];
      const lacking = rows.filter(({ lacks }) => lacks.includes(column.name));
      return [...Map.groupBy(lacking, (_, at) => Math.floor(at / batchSize)).values()].map((batch) =>
        this.#fillOrDivide(share, column, batch, signal),
      );
    });
    const outcomes = (await awaitAll(parts)).flat();
    if (signal.aborted) return undefined;
    const works = outcomes.some(({ isWritten }) => isWritten === true);
    // An internal error of the endpoint is blamed on the text only if other texts have succeeded, or if this row has
    // failed before.
    const isOfText = ({ error, row }: Outcome): boolean =>
      error !== undefined &&
      (error.code === 'text_refused' || (mayBeOfText(error) && (works || row.hasFailed)));
    const unwritten = new Map<string, Unwritten>();
    const tried = new Set(outcomes.map(({ row }) => row));
    for (const row of rows) if (!tried.has(row)) unwritten.set(row.key, row);
    for (const outcome of outcomes.filter(({ isWritten }) => isWritten !== true)) {
      const { row, error } = outcome;
      if (isOfText(outcome))
        unwritten.set(row.key, { ...row, error: error!.detail, isBlocked: error === inConflict });
      else if (!unwritten.has(row.key)) unwritten.set(row.key, row);
    }
    await postpone(client, table, [...unwritten.values()], againMs);
    const trouble = outcomes.find((outcome) => outcome.error !== undefined && !isOfText(outcome));
    return trouble?.error!.detail ?? (outcomes.length > 0 ? null : undefined);
  }

  /**
   * The table may refuse every update of a row, for example because of a `not valid` check constraint. Such a row must
   * not hold up the others, so a refused batch is retried row by row.
   */
  async #fillOrDivide(
    share: Share,
    column: EmbeddedColumn,
    rows: readonly WaitingRow[],
    signal: AbortSignal,
  ): Promise<Outcome[]> {
    try {
      return await this.#fill(share, column, rows, signal);
    } catch (cause) {
      if (!hasCondition(cause, 'any_integrity_constraint_violation', 'any_plpgsql_error')) throw cause;
      const error = new PgquorumError('text_refused', `the row cannot be updated: ${problemText(cause)}`);
      if (rows.length === 1) return [{ row: rows[0]!, error }];
      // The embeddings are cached, so the texts are not sent again.
      return (await awaitAll(rows.map((row) => this.#fillOrDivide(share, column, [row], signal)))).flat();
    }
  }

  async #fill(share: Share, column: EmbeddedColumn, rows: readonly WaitingRow[], signal: AbortSignal) {
    const { table } = share.collection;
    const results = await this.#embed(column, rows, signal);
    const embedded = rows.flatMap((row, at): Embedded[] => {
      const embedding = results[at]!;
      return isPgquorumError(embedding) ? [] : [{ ...row, embedding }];
    });
    const { written, blocked } = await writeEmbeddings(await this.#on(share.node), table, column, embedded);
    const done = new Set(written);
    let left = embedded.filter(({ key }) => blocked.includes(key));
    // Another node may lack the shard of a row, or its newest text. So the row goes on until a node has written it.
    for (const node of share.others) {
      if (left.length === 0) break;
      const write = async () => writeEmbeddings(await this.#on(node), table, column, left);
      for (const key of await this.#elsewhere(node, write)) done.add(key);
      left = left.filter(({ key }) => !done.has(key));
    }
    const resultOf = (row: Embedded): Attempt['result'] =>
      done.has(row.key) ? 'written' : left.includes(row) ? 'blocked' : 'skipped';
    const attempts = embedded.map((row) => ({ ...row, result: resultOf(row) }));
    this.#offer(share, column, attempts);
    for (const node of share.others) this.#followUp(node, share, column, attempts);
    return rows.map((row, at): Outcome => {
      const result = results[at]!;
      if (isPgquorumError(result)) return { row, error: result };
      return left.some(({ key }) => key === row.key)
        ? { row, error: inConflict }
        : { row, isWritten: done.has(row.key) };
    });
  }

  /**
   * Offers the embeddings that have not lasted on another replica. If users keep writing a row on all nodes, each node
   * always has the newest version itself. The holder's node then keeps the embedding, and no other node gets it.
   */
  #followUp(node: string, share: Share, column: EmbeddedColumn, attempts: readonly Attempt[]): void {
    const { name } = share.collection;
    const keys = attempts.filter(({ result }) => result === 'written').map(({ key }) => key);
    if (keys.length === 0) return;
    this.#inBackground(node, name, async () => {
      const { signal } = this.#ended;
      // Each pause gets its own signal, because Node warns of many listeners on one.
      await pause(replicatedMs, AbortSignal.any([signal]));
      if (signal.aborted) return;
      const waiting = new Set(await stillWaiting(await this.#on(node), name, keys));
      const lost = attempts.filter(({ key }) => waiting.has(key));
      this.#offer(share, column, lost);
    });
  }

  /** Offers the embeddings of contended rows to all replicas. Does not wait, so a distant node holds up no round. */
  #offer(share: Share, column: EmbeddedColumn, attempts: readonly Attempt[]): void {
    const { name: collection, table } = share.collection;
    const target = `${collection} ${column.name} ${column.embedder.model}`;
    const offers = this.#contended.offersAfter(target, attempts, monotonicMs());
    if (offers.length === 0) return;
    for (const node of [share.node, ...share.others])
      this.#inBackground(node, collection, async () =>
        offerEmbeddings(await this.#on(node), table, column, offers),
      );
  }

  #inBackground(node: string, collection: string, work: () => Promise<void>): void {
    if (this.#ended.signal.aborted || monotonicMs() < (this.#pausedUntilMs.get(node) ?? 0)) return;
    const sending = work()
      .catch((cause: unknown) => {
        if (isStatementError(cause)) throw cause;
        return this.#lose(node, cause);
      })
      .catch((err: unknown) =>
        this.#options.logger.warn({ err, collection, on: node }, 'embeddings could not be offered'),
      );
    this.#offering.add(sending);
  }

  /** Writes on another replica than the share's own node. Returns the written keys, or none if the write fails. */
  async #elsewhere(node: string, write: () => ReturnType<typeof writeEmbeddings>): Promise<string[]> {
    if (monotonicMs() < (this.#pausedUntilMs.get(node) ?? 0)) return [];
    try {
      return (await write()).written;
    } catch (cause) {
      if (!isStatementError(cause)) await this.#lose(node, cause);
      return [];
    }
  }

  async #embed(column: EmbeddedColumn, rows: readonly WaitingRow[], signal: AbortSignal) {
    const { endpoint, model, passagePrefix, dimensions } = column.embedder;
    const nameOf = ({ digest }: WaitingRow): string =>
      JSON.stringify([endpoint, model, passagePrefix, dimensions, digest]);
    const known = rows.map((row) => (row.text === null ? tooLong : this.#kept.get(nameOf(row))));
    const texts = rows.filter((_, at) => known[at] === undefined).map(({ text }) => text!);
    const deadline = deadlineIn(embeddedWithinMs, signal);
    const fresh = (
      await this.#options.embedders.embed(column, { kind: 'passage', texts, deadline })
    ).values();
    return rows.map((row, at) => {
      const result = known[at] ?? fresh.next().value!;
      if (!isPgquorumError(result)) this.#keep(nameOf(row), result);
      return result;
    });
  }

  #keep(name: string, embedding: Buffer): void {
    if (this.#kept.has(name)) return;
    this.#kept.set(name, embedding);
    this.#keptBytes += embedding.length + keptEntryBytes;
    for (const [oldest, { length }] of this.#kept) {
      if (this.#keptBytes <= keptBytesMax) return;
      this.#kept.delete(oldest);
      this.#keptBytes -= length + keptEntryBytes;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ended.abort();
    await Promise.all(this.#working.values());
    await this.#sessions.close();
    await this.#offering.ended();
  }
}

const keptEntryBytes = 400;
const tooLong = new PgquorumError('text_refused', `the text has more than ${textBytesMax} bytes`);
const inConflict = new PgquorumError(
  'text_refused',
  'the row has an open conflict, and no node that has not lost it can write the row now; resolve the conflict',
);
