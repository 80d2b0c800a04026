/**
 * The operations on vectors. Each checks the options and the body, and returns the results. Callers use "plain" ids,
 * without the tenant. libs/core uses "stored" ids, which include the tenant (tables/tenants.ts).
 */
import type { ReadRates } from '#core/rebalancing/index.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { ChangeCalls } from '#core/rows/index.pg.ts';
import type { CollectionDirectory } from '#core/ddl/index.pg.ts';
import {
  checkKey,
  checkPatched,
  checkTokenTenant,
  checkVerb,
  embedItems,
  parseIds,
  parseIfMatch,
  parseItems,
  parsePatch,
  parseReadOptions,
  shapeOf,
  staleMsOf,
  storedIds,
  tokenText,
  type ItemResult,
  type KeyItem,
  type ParsedItem,
  type Reader,
  type ReadResult,
  type StoredVector,
  type TableVerb,
  type TextEmbedder,
  type WriteContext,
  type WriteExecutor,
  type WriteResults,
} from '#core/quorum/index.ts';
import { parseRowChange, plainResults, plainRow, throwPlain, type ChangeRequest } from '#core/rows/index.ts';
import { weakest } from '#core/model/consistency.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { checkFields, invalid, isObject } from '#core/platform/requests/fields.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import type { Deadline } from '#core/postgres/deadline.ts';
import type { GatewayMetrics } from '#host/gateway/metrics.ts';
import { deadlineOf, type PatchCall, type ReadCall, type WriteCall } from '#host/gateway/serving/caller.ts';
import { writeContextOf, type ContextParts } from '#host/gateway/serving/write-context.ts';

export interface WriteAnswer {
  readonly results: readonly ItemResult[];
  /** The consistency level that all written items have reached. */
  readonly consistency: Consistency;
  /**
   * A read with this token sees the whole write. Null if nothing was written, or if a node that wrote a part of a large
   * batch does not report its WAL position.
   */
  readonly token: string | null;
}

/** The answer to a delete or patch by filter. */
export type ChangeAnswer = Awaited<ReturnType<ChangeCalls['run']>>;

/** The result for one vector. */
export type Written = Exclude<ItemResult, { error: unknown }> & Pick<WriteAnswer, 'consistency' | 'token'>;

export class VectorOperations {
  readonly #settings: Settings;
  readonly #directory: CollectionDirectory;
  readonly #where: ContextParts;
  readonly #executor: WriteExecutor;
  readonly #changes: ChangeCalls;
  readonly #reader: Reader;
  readonly #metrics: GatewayMetrics;
  readonly #reads: ReadRates;
  readonly #embedders: TextEmbedder;

  constructor(parts: {
    settings: Settings;
    directory: CollectionDirectory;
    executor: WriteExecutor;
    changes: ChangeCalls;
    reader: Reader;
    metrics: GatewayMetrics;
    reads: ReadRates;
    embedders: TextEmbedder;
  }) {
    this.#settings = parts.settings;
    this.#directory = parts.directory;
    this.#where = parts;
    this.#executor = parts.executor;
    this.#changes = parts.changes;
    this.#reader = parts.reader;
    this.#metrics = parts.metrics;
    this.#reads = parts.reads;
    this.#embedders = parts.embedders;
  }

  async upsert(
    name: string,
    body: unknown,
    call: WriteCall & { readonly embedsNull?: true },
  ): Promise<WriteAnswer> {
    const vectors = this.#batch(body, 'vectors');
    const context = await writeContextOf(this.#where, name, 'upsert', { ...call, rows: vectors.length });
    const shape = { ...shapeOf(context.collection, call.caller.tenant), embedsNull: call.embedsNull };
    const parsed = await parseItems(vectors, shape);
    const written = await this.#executor.upsert(context, await embedItems(this.#embedding(context), parsed));
    const results = written.results.map((result, at) => {
      const sent = parsed[at]!;
      return sent.ok && !('error' in result) ? this.#noteTruncated(context, sent.item, result) : result;
    });
    return this.#answer(context, plainWrite(call, parsed, { ...written, results }));
  }

  async patch(name: string, id: string, body: unknown, call: PatchCall): Promise<Written> {
    const key = checkKey(id);
    const ifMatch = parseIfMatch(call.ifMatch);
    // A retry with the same idempotency key must also have the same id and the same If-Match. Neither is part of the
    // body, so they are added here.
    const repeated = Buffer.concat([
      Buffer.from(`${JSON.stringify([key, ifMatch])}\0`),
      Buffer.from(call.body as Uint8Array),
    ]);
    const context = await writeContextOf(this.#where, name, 'patch', { ...call, body: repeated });
    const { tenant } = call.caller;
    const stored = storedIds(context.collection, tenant)(key);
    if (isObject(body)) checkPatched(context.collection, body);
    const item = parsePatch(body, context.collection.definition, { id: stored, ifMatch });
    try {
      const embedded = (await embedItems(this.#embedding(context), [{ ok: true, item }]))[0]!;
      if (!embedded.ok) throw embedded.error;
      const result = plainRow(
        tenant,
        await this.#executor.patch(context, embedded.item).catch(throwPlain(tenant)),
      );
      this.#metrics.countWrite(name, 'ok');
      return { ...this.#noteTruncated(context, item, result), consistency: result.reached ?? context.level };
    } catch (cause) {
      this.#metrics.countWrite(name, isPgquorumError(cause) ? cause.code : 'internal');
      throw cause;
    }
  }

  #noteTruncated<T>({ collection }: WriteContext, { text }: { readonly text?: string }, result: T): T {
    return this.#embedders.truncates(collection.definition.embedder, text)
      ? { ...result, truncated: true }
      : result;
  }

  /** Deletes or patches the rows that pass a filter. */
  async changeWhere(
    name: string,
    request: ChangeRequest,
    call: Omit<WriteCall, 'body'>,
  ): Promise<ChangeAnswer> {
    const context = await writeContextOf(this.#where, name, 'by filter', { ...call, body: '' });
    const { tenant } = call.caller;
    const change = parseRowChange(context.collection, request, tenant);
    // Serializes the change only after it was validated, because very deep nesting would overflow the stack.
    const keyed = context.keyed && { ...context.keyed, body: JSON.stringify(change) };
    const answer = await this.#changes.run({ ...context, keyed }, change).catch(throwPlain(tenant));
    if ('count' in answer) this.#metrics.countWrite(name, 'ok', answer.count);
    return answer;
  }

  /** Deletes by ids or by a filter. */
  async removeAll(name: string, body: unknown, call: WriteCall): Promise<WriteAnswer | ChangeAnswer> {
    if (isObject(body) && ('filter' in body || 'all' in body || !('ids' in body))) {
      checkFields(body, '', ['ids', 'filter', 'all']);
      if ('ids' in body) throw invalid('ids: cannot be sent together with filter or all');
      return this.changeWhere(name, body, call);
    }
    const ids = this.#batch(body, 'ids');
    const context = await writeContextOf(this.#where, name, 'delete', { ...call, rows: ids.length });
    const { collection } = context;
    const parsed = parseIds(ids, collection.definition, storedIds(collection, call.caller.tenant));
    return this.#answer(context, plainWrite(call, parsed, await this.#remove(context, parsed)));
  }

  async remove(name: string, id: string, call: WriteCall): Promise<Written> {
    const key = checkKey(id);
    const context = await writeContextOf(this.#where, name, 'delete', { ...call, body: key });
    const { collection } = context;
    const stored = storedIds(collection, call.caller.tenant)(key);
    const parsed = [
      { ok: true, item: { id: stored, shard: shardOf(stored, collection.definition) } },
    ] as const;
    const { results, consistency, token } = this.#answer(
      context,
      plainWrite(call, parsed, await this.#remove(context, parsed)),
    );
    const [result] = results;
    if (result === undefined) throw new PgquorumError('internal', 'a delete gave no result');
    if ('error' in result) throw result.error;
    return { ...result, consistency, token };
  }

  #remove(context: WriteContext, parsed: readonly ParsedItem<KeyItem>[]): Promise<WriteResults> {
    return this.#executor.remove(context, parsed, (missed) => this.#reader.locate(context, missed));
  }

  async get(name: string, id: string, call: ReadCall): Promise<StoredVector> {
    const key = checkKey(id);
    const { deadline, siblings, columns, level, token } = await beginRead(call, 1);
    const collection = await this.#collection(name, deadline, siblings ? 'siblings' : undefined);
    const { tenant } = call.caller;
    const stored = storedIds(collection, tenant)(key);
    const shard = shardOf(stored, collection.definition);
    this.#reads.note(name, shard, monotonicMs());
    const found = await this.#reader
      .get(collection, { id: stored, shard }, { deadline, siblings, columns, level, token })
      .catch((error: unknown) => {
        if (isPgquorumError(error)) this.#metrics.countIfStale(collection.name, staleMsOf({ id, error }));
        return throwPlain(tenant)(error);
      });
    this.#metrics.countIfStale(collection.name, found.staleMs);
    return plainRow(tenant, found);
  }

  async getAll(name: string, body: unknown, call: ReadCall): Promise<ReadResult[]> {
    const ids = this.#batch(body, 'ids');
    const { deadline, siblings, columns, level, token } = await beginRead(call, ids.length);
    const collection = await this.#collection(name, deadline, siblings ? 'siblings' : undefined);
    const { tenant } = call.caller;
    const wanted = parseIds(ids, collection.definition, storedIds(collection, tenant));
    const nowMs = monotonicMs();
    for (const parsed of wanted) if (parsed.ok) this.#reads.note(name, parsed.item.shard, nowMs);
    const found = await this.#reader.getAll(collection, wanted, {
      deadline,
      siblings,
      columns,
      level,
      token,
    });
    for (const result of found) this.#metrics.countIfStale(collection.name, staleMsOf(result));
    return plainResults(tenant, wanted, found);
  }

  #embedding({ collection, deadline }: Pick<WriteContext, 'collection' | 'deadline'>) {
    return { embedders: this.#embedders, collection, deadline };
  }

  /**
   * Looks up the collection. With `verb`, throws if it is an attached table that lacks the columns for that operation.
   */
  async #collection(name: string, deadline: Deadline, verb?: TableVerb): Promise<CollectionRow> {
    const found = await this.#directory.get(name, deadline);
    if (verb !== undefined) checkVerb(found, verb);
    return found;
  }

  #batch(body: unknown, field: 'vectors' | 'ids'): unknown[] {
    if (!isObject(body)) throw invalid('the body must be an object');
    checkFields(body, '', [field]);
    const items = body[field];
    if (!Array.isArray(items)) throw invalid(`${field}: must be an array`);
    if (items.length > this.#settings.batchItemsMax)
      throw new PgquorumError(
        'request_too_large',
        `${field}: has ${items.length} items, but a request can have at most ${this.#settings.batchItemsMax}`,
      );
    return items;
  }

  #answer(
    { collection: { name: collection }, level }: WriteContext,
    { results, token }: WriteResults,
  ): WriteAnswer {
    for (const result of results)
      this.#metrics.countWrite(collection, 'error' in result ? result.error.code : 'ok');
    const reached = results.flatMap((result) => ('error' in result ? [] : [result.reached ?? level]));
    return { results, consistency: weakest(reached) ?? level, token: tokenText(token) };
  }
}

async function beginRead({ options, caller }: ReadCall, rows: number) {
  const { timeoutMs, ...read } = parseReadOptions(options);
  checkTokenTenant(read.token, caller.tenant);
  if (read.level !== 'one') await caller.slot?.moveAside({ bytes: 0, rows }, caller.signal);
  return { ...read, deadline: deadlineOf(caller, timeoutMs) };
}

const plainWrite = (
  { caller }: WriteCall,
  parsed: readonly ParsedItem<KeyItem>[],
  { results, token }: WriteResults,
): WriteResults => ({ results: plainResults(caller.tenant, parsed, results), token });
