/**
 * Makes the passages of a source equal to those of a text (docs/guides/embedding.md#documents).
 *
 * The puts and deletes of one document take turns: each request holds the document's lease, and its writes are fenced
 * by that lease. They read and write at QUORUM or ALL, so each finds all acknowledged writes of those before it.
 *
 * Nothing is stored about a document but its passages, and a put trusts nothing but the rows that it reads. So a put
 * repairs whatever a failed put has left. Passages that are gone are removed last, so that searches find the document
 * all the time.
 */
import { isDeepStrictEqual } from 'node:util';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { TextSource } from '#core/tables/embedder.ts';
import { checkTenant, plainId } from '#core/tables/tenants.ts';
import type { LeaseStore, WriterLease } from '#core/leases/index.ts';
import { hasDemand } from '#core/model/consistency.ts';
import { dotOf, type VersionView } from '#core/model/versioning/version-view.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { mapInSlices, TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import { until } from '#core/platform/loops.ts';
import { invalid, isObject } from '#core/platform/requests/fields.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { isOver, remainingMs, timeOver, within, type Deadline } from '#core/postgres/deadline.ts';
import { notHeldText } from '#core/topology/index.ts';
import {
  demandOf,
  embeddingBytes,
  embedItems,
  fitsInToken,
  hashOf,
  isNotFound,
  joinTokens,
  metadataText,
  parseIds,
  parseItems,
  positionsOf,
  shapeOf,
  storedIds,
  textIn,
  tokenText,
  type CommittedWrite,
  type ParsedItem,
  type QuorumReplicator,
  type Reader,
  type StoredVector,
  type Token,
  type WriteContext,
  type WriteItem,
  type WriteExecutor,
  type WriteResults,
} from '#core/quorum/index.ts';
import type { Embedders } from '../embedders/embedders.ts';
import { estimateTokens } from '../embedders/tokens.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import type { RowScanner, Scan } from '#core/rows/index.pg.ts';
import { parseRowFilter } from '#core/rows/index.ts';
import { storable } from './blocks.ts';
import { idPrefixOf, passageIds, sourceOfId } from './passage-id.ts';
import { passageTokensDefault, passageTokensMin, splitText } from './split.ts';

/** Each passage has a copy of the metadata. */
const sharedBytesMax = 16 * 1024;
/** Batches grow from the first size while they are quick. So a slow model gets few texts at a time. */
const batches = { first: 8, max: 256, quickMs: 2000 };
/** A put writes its passages when it has collected this many. That limits its memory. */
const collectedMax = 1000;
const idsPerPage = 2000;
/** The model's tokens are only estimated, so passages use this share of its limit. */
const shareOfLimit = 0.75;
const ownFields = ['source', 'title', 'headings', 'position', 'line', 'page'];

export interface DocumentRequest {
  readonly source: string;
  readonly text: string;
  readonly format?: 'markdown' | 'text' | undefined;
  readonly title?: string | undefined;
  readonly metadata?: Readonly<Record<string, unknown>> | undefined;
  readonly passageTokens?: number | undefined;
}

export interface WrittenDocument {
  readonly source: string;
  readonly passages: number;
  readonly written: number;
  readonly embedded: number;
  readonly removed: number;
  readonly done: boolean;
  readonly consistency: Consistency;
  readonly token: string | null;
}

export interface ListedDocument {
  readonly source: string;
  readonly passages: number;
}

export interface DocumentListRequest extends Pick<Scan, 'collection' | 'deadline' | 'token'> {
  readonly tenant: string | null;
  readonly prefix: string;
  readonly limit: number;
  readonly cursor: string | undefined;
}

export interface DocumentParts {
  readonly router: ReplicaRouter;
  /** Must allow the reserved names. */
  readonly leases: LeaseStore;
  readonly scanner: RowScanner;
  readonly reader: Reader;
  readonly executor: WriteExecutor;
  readonly replicator: QuorumReplicator;
  readonly embedders: Embedders;
}

type Context = WriteContext & { readonly tenant: string | null };

/** A request that holds the lease of its document. */
type Turn = Context & { readonly source: string; readonly lease: WriterLease };

/** A passage as a caller would send it to an upsert. */
interface Row {
  readonly id: string;
  readonly metadata: () => Readonly<Record<string, unknown>>;
}

/** Counts the changes of one call, and collects the token of its writes. */
interface Progress {
  written: number;
  embedded: number;
  removed: number;
  token: Token | null;
  readonly coordinators: Set<string>;
  /** The last writes of the passages that were stored as they should be. */
  readonly kept: CommittedWrite[];
}

const deletesPollMs = 100;

export class Documents {
  readonly #parts: DocumentParts;

  constructor(parts: DocumentParts) {
    this.#parts = parts;
  }

  /**
   * After a third of its time, a put that has changes to write begins no further batch, and returns `done: false`. A
   * repeat continues the work. So a slow model can embed a document of any size, in calls that proxies do not cut off.
   */
  async put(context: Context, request: DocumentRequest): Promise<WrittenDocument> {
    checkCollection(context);
    checkLevel(context);
    return this.#reconcile(context, request.source, await this.#rowsOf(context, request));
  }

  async remove(context: Context, source: string): Promise<WrittenDocument> {
    checkCollection(context);
    checkLevel(context);
    return this.#reconcile(context, source, []);
  }

  /** The cursor is the last id that a page has read. A page may be short if the time runs out. */
  async list(request: DocumentListRequest): Promise<{ items: ListedDocument[]; nextCursor?: string }> {
    checkCollection(request);
    const { deadline, limit, prefix, cursor } = request;
    const after = cursor === undefined ? undefined : Buffer.from(cursor, 'base64url').toString();
    if (after !== undefined && (after.includes('\0') || cursorOf(after) !== cursor))
      throw invalid('cursor: must be a cursor from an earlier answer of this list');
    const items: { source: string; passages: number }[] = [];
    let last = after;
    for await (const id of this.#ids(request, prefix, after)) {
      const source = sourceOfId(id);
      const open = items.at(-1);
      if (source === open?.source) open.passages += 1;
      else {
        const isFull = items.length >= limit || remainingMs(deadline) < deadline.timeoutMs / 2;
        // Another row may stand between the passages of a source.
        if (isFull && last !== after && !(open && id.startsWith(idPrefixOf(open.source))))
          return { items, nextCursor: cursorOf(last!) };
        if (source?.startsWith(prefix)) items.push({ source, passages: 1 });
      }
      last = id;
    }
    return { items };
  }

  async #rowsOf({ collection, deadline }: Context, request: DocumentRequest): Promise<Row[]> {
    const { source, text, format = 'markdown', metadata } = request;
    const path = textFieldOf(collection).split('.');
    if (Buffer.byteLength(metadataText(metadata)) > sharedBytesMax)
      throw new PgquorumError(
        'invalid_metadata',
        `metadata: is larger than ${sharedBytesMax} bytes, and each passage would have a copy`,
      );
    const tokensMax = Math.min(request.passageTokens ?? passageTokensDefault, this.#roomInModel(collection));
    const split = await splitText(text, { format, tokensMax, yieldTime: yieldingWithin(deadline) });
    const title = request.title === undefined ? split.title : storable(request.title);
    const idOf = passageIds(source);
    return mapInSlices(split.passages, ({ text: passage, ...place }, position) => ({
      id: idOf(passage),
      metadata: () =>
        withField({ ...metadata, source, ...(title && { title }), position, ...place }, path, passage),
    }));
  }

  #roomInModel({ definition: { embedder } }: CollectionRow): number {
    const limit = embedder && this.#parts.embedders.maxTokensOf(embedder);
    if (limit === undefined) return Infinity;
    const room = Math.floor(shareOfLimit * limit) - estimateTokens(embedder!.passagePrefix ?? '');
    if (room >= passageTokensMin) return room;
    throw new PgquorumError(
      'embedder_misfit',
      `the model reads ${limit} tokens, which leaves too few for a passage; check maxTokens and passagePrefix`,
    );
  }

  async #reconcile(asked: Context, source: string, rows: readonly Row[]): Promise<WrittenDocument> {
    const { collection, deadline, level: consistency } = asked;
    const impossible = this.#parts.replicator.whyImpossible(asked);
    if (impossible !== null) throw impossible;
    await this.#checkCallersLease(asked, 'nothing was written');
    const lease = await this.#acquire(asked, source);
    const progress: Progress = {
      written: 0,
      embedded: 0,
      removed: 0,
      token: { collection: collection.name, writes: [], positions: [] },
      coordinators: new Set(),
      kept: [],
    };
    // The next request waits in line, so the answer need not wait for the release.
    const done = await this.#replace(
      { ...asked, demand: demandOf(asked), source, lease },
      rows,
      progress,
    ).finally(() => void lease.release());
    await this.#checkCallersLease(asked, 'the document may have been changed before');

    const { written, embedded, removed } = progress;
    const token = tokenText(await this.#tokenOf(progress, deadline));
    return { source, passages: rows.length, written, embedded, removed, done, consistency, token };
  }

  /** Waits for the lease of the document for half of the remaining time. The other half is for the work. */
  async #acquire({ collection, tenant, deadline }: Context, source: string): Promise<WriterLease> {
    const hash = hashOf(collection.name, storedIds(collection, tenant)(source)).toString('hex');
    const ended = new AbortController();
    const options = { waitMs: remainingMs(deadline) / 2, signal: ended.signal };
    const acquiring = this.#parts.leases.acquire(`pgquorum:document:${hash.slice(0, 32)}`, options);
    const outcome = await within(deadline, acquiring).catch((cause: unknown) => {
      ended.abort();
      // The lease may be granted at this very moment. An error of `acquiring` is `cause`, or comes too late.
      acquiring
        .then((late) => (late.kind === 'granted' ? late.lease.release() : undefined))
        .catch(() => undefined);
      if (!hasCode(cause, 'lease_ttl_too_short')) throw cause;
      // That error would tell the caller to choose a longer TTL, which is not theirs to choose.
      const detail = 'a majority of the nodes answers too slowly to hold the lease of the document';
      throw new PgquorumError('replicas_unavailable', detail, { cause });
    });
    if (outcome.kind === 'granted') return outcome.lease;
    throw new PgquorumError('document_busy', `another request is changing the document ${source}`);
  }

  /** A write has only one fence: the lease of the document. So the lease that the caller names is read here. */
  async #checkCallersLease({ fence, deadline }: Context, outcome: string): Promise<void> {
    if (fence === undefined) return;
    const now = await within(deadline, this.#parts.leases.check(fence.resource, String(fence.epoch)));
    if (now.kind === 'fenced') throw new PgquorumError('fenced', `${notHeldText(fence, now.by)}; ${outcome}`);
  }

  /**
   * Writes the rows, and removes the other passages of the source. Returns false if the time does not suffice.
   *
   * Most of the time goes to the model, and so do most failures. So the passages are collected, and written together.
   */
  async #replace(turn: Turn, rows: readonly Row[], progress: Progress): Promise<boolean> {
    const { deadline, source } = turn;
    const stored = new Set<string>();
    for await (const id of this.#ids(turn, idPrefixOf(source))) if (sourceOfId(id) === source) stored.add(id);

    // New passages come first, so that a repeat does not begin by reading all that is done.
    const waiting = rows.toSorted((a, b) => Number(stored.has(a.id)) - Number(stored.has(b.id)));
    const collected: ParsedItem<WriteItem>[] = [];
    const isLate = (): boolean => remainingMs(deadline) < (2 / 3) * deadline.timeoutMs;
    let size = batches.first;
    while (waiting.length > 0 && !(isLate() && progress.written + collected.length > 0)) {
      if (collected.length >= collectedMax) await this.#write(turn, collected.splice(0), progress);
      const beganMs = monotonicMs();
      const items = await this.#embed(
        turn,
        await this.#changed(turn, waiting.splice(0, size), stored, progress),
        progress,
      );
      collected.push(...items.filter(({ ok }) => ok));
      const failed = items.find((item) => !item.ok);
      if (failed !== undefined) {
        // A model with a rate limit may never embed the whole document in one request. So keep what it has finished.
        if (isLate() && failed.error.code !== 'text_refused') await this.#write(turn, collected, progress);
        throw failed.error;
      }
      const isQuick = monotonicMs() - beganMs < batches.quickMs;
      size = isQuick ? Math.min(batches.max, 2 * size) : Math.max(batches.first, size / 2);
    }

    const wanted = new Set(rows.map(({ id }) => id));
    const gone = waiting.length > 0 ? [] : [...stored].filter((id) => !wanted.has(id));
    await this.#write(turn, collected, progress, gone);
    if (waiting.length > 0) return false;
    if (hasDemand(demandOf(turn))) await this.#awaitEarlierPuts(turn, progress, gone);
    return true;
  }

  /**
   * A put that has failed for lack of copies or zones leaves its writes on a majority, so its repeat finds them done.
   * The repeat must still wait for them. The scan reads enough replicas for the demand, so it shows a deleted passage
   * until these replicas have the delete.
   */
  async #awaitEarlierPuts(turn: Turn, { kept, removed }: Progress, gone: readonly string[]): Promise<void> {
    const { source, deadline } = turn;
    const tooFew = (what: string): PgquorumError =>
      new PgquorumError(
        'consistency_not_met',
        `the document ${source} has reached ${what} in time; repeat the request`,
      );
    const acknowledgements = await this.#parts.replicator.awaitLog({ ...turn, level: 'one' }, kept, {
      checksLeases: false,
    });
    for (const { shortfall } of acknowledgements.values())
      if (shortfall !== undefined) throw tooFew(`only ${shortfall}`);
    if (removed === gone.length) return;
    const deleted = new Set(gone);
    const areGone = async (): Promise<boolean> => {
      try {
        for await (const id of this.#ids(turn, idPrefixOf(source))) if (deleted.has(id)) return false;
        return true;
      } catch (cause) {
        if (hasCode(cause, 'timeout')) return false;
        throw cause;
      }
    };
    if (!(await until(areGone, { everyMs: deletesPollMs, deadline })))
      throw tooFew('too few copies or zones');
  }

  /** Upserts the items, and then deletes the passages that are `gone`. */
  async #write(
    turn: Turn,
    items: readonly ParsedItem<WriteItem>[],
    progress: Progress,
    gone: readonly string[] = [],
  ): Promise<void> {
    const { executor, reader } = this.#parts;
    const { source, lease, deadline, ...asked } = turn;
    await this.#checkCallersLease(turn, 'the put has stopped');
    if (isOver(deadline)) throw timeOver(deadline);
    // From here on, a caller that disconnects stops nothing. Otherwise a Ctrl-C could leave a mix of two versions.
    const { signal: _, ...untilTimeout } = deadline;
    const fence = { resource: lease.resource, epoch: Number(lease.epoch) };
    const context = { ...asked, deadline: untilTimeout, fence };
    try {
      for (let at = 0; at < items.length; at += batches.max)
        progress.written += record(
          progress,
          await executor.upsert(context, items.slice(at, at + batches.max)),
        );
      for (let at = 0; at < gone.length; at += batches.max) {
        const keys = keysOf(context, gone.slice(at, at + batches.max));
        const results = await executor.remove(context, keys, (missed) => reader.locate(context, missed));
        progress.removed += record(progress, results);
      }
    } catch (cause) {
      if (!hasCode(cause, 'fenced')) throw cause;
      // The code `fenced` would tell the caller to stop its work. But it may repeat the request.
      throw new PgquorumError('document_busy', `the request has lost the lease of the document ${source}`, {
        cause,
      });
    }
  }

  /** The ids after `from` that begin with a prefix, in order, and without the tenant. */
  async *#ids(
    scan: Omit<Scan, 'filter'> & Pick<Context, 'tenant'>,
    prefix: string,
    from = prefix,
  ): AsyncGenerator<string> {
    const { collection, tenant } = scan;
    const range = { $gte: prefix, $lt: `${prefix}\u{10FFFF}` };
    const filter = parseRowFilter(collection, prefix === '' ? null : { $id: range }, tenant);
    const columns = { embedding: null, metadata: false, crdt: false };
    let after = from === '' ? null : storedIds(collection, tenant)(from);
    do {
      const page = await this.#parts.scanner.page({ ...scan, filter, columns, after, limit: idsPerPage });
      for (const { id } of page.rows) yield plainId(tenant, id);
      after = page.next;
      // A scan without the index would go on to the end of the table.
    } while (after !== null && plainId(tenant, after).startsWith(prefix));
  }

  /** The items for those of the rows that are not stored as they should be. Unchanged texts keep their embeddings. */
  async #changed(
    context: Context,
    rows: readonly Row[],
    stored: ReadonlySet<string>,
    { kept }: Progress,
  ): Promise<WriteItem[]> {
    const { collection, deadline, level, tenant } = context;
    const { embedder } = collection.definition;
    const shape = shapeOf(collection, tenant);
    const sent = rows.map(({ id, metadata }) => ({
      id,
      metadata: metadata(),
      ...(!embedder && { embedding: null }),
    }));
    const parsed = await parseItems(sent, shape);
    const items = parsed.map((entry) => {
      if (!entry.ok) throw entry.error;
      return entry.item;
    });
    // A scan may show the values of a replica that lags. This read does not, and it repairs such replicas.
    const known = parsed.filter((_, at) => stored.has(rows[at]!.id));
    const options = { deadline, level, siblings: false, token: null };
    const found = new Map<string, StoredVector>();
    for (const result of known.length === 0
      ? []
      : await this.#parts.reader.getAll(collection, known, options))
      if (!('error' in result)) found.set(result.id, result);
      else if (!isNotFound(result)) throw result.error;

    const changed = await mapInSlices(items, (item): WriteItem | null => {
      const row = found.get(item.id);
      if (row === undefined) return item;
      const metadata = row.metadata?.parse();
      const lacksEmbedding = row.embedding === null && embedder !== undefined && !embedder.isPending;
      if (!lacksEmbedding && isDeepStrictEqual(metadata, parseLossless(item.metadata!))) {
        if (row.version != null) kept.push(foundWrite(item, row.version));
        return null;
      }
      const { text, ...moved } = item;
      if (row.embedding === null || textIn(metadata, embedder) !== text) return item;
      return { ...moved, embedding: embeddingBytes(row.embedding.parse(), shape) };
    });
    return changed.filter((item) => item !== null);
  }

  /** An item whose text cannot be embedded is returned with its error. */
  async #embed(
    { collection, deadline }: Context,
    items: readonly WriteItem[],
    progress: Progress,
  ): Promise<readonly ParsedItem<WriteItem>[]> {
    // Leaves time to write what the model has finished.
    const earlier = { ...deadline, atMs: deadline.atMs - deadline.timeoutMs / 6 };
    const embedded = await embedItems(
      { embedders: this.#parts.embedders, collection, deadline: earlier },
      items.map((item): ParsedItem<WriteItem> => ({ ok: true, item })),
    );
    progress.embedded += embedded.filter(
      (entry, at) => entry.ok && entry.item.embedding !== items[at]!.embedding,
    ).length;
    return embedded;
  }

  /** Several batches may have more keys than a token can name. */
  async #tokenOf({ token, coordinators }: Progress, deadline: Deadline): Promise<Token | null> {
    if (token === null || fitsInToken(token.writes.map(({ id }) => id))) return token;
    const { replicas } = this.#parts.router;
    const nodes = [...coordinators].map((name) => replicas.nodes.byName(name));
    const positions = await positionsOf(replicas, nodes, deadline);
    return positions && { ...token, writes: [], positions };
  }
}

const foundWrite = ({ id, shard }: WriteItem, { text, origin, counter }: VersionView): CommittedWrite => ({
  kind: 'found',
  id,
  shard,
  dots: [dotOf({ origin: Number.parseInt(text), counter })],
  coordinator: origin,
});

function checkCollection({ collection, tenant }: Pick<Context, 'collection' | 'tenant'>): void {
  const { name, definition } = collection;
  checkTenant(collection, tenant);
  if (definition.attached !== undefined)
    throw new PgquorumError(
      'not_supported',
      `collection ${name} is an attached table, whose keys are its own; create a collection for the documents`,
    );
  // The first folder of a source would otherwise be taken for its tenant.
  if (definition.tenant !== undefined && tenant === null)
    throw invalid(`collection ${name} has tenants; act as one of them, with the header Pgquorum-Tenant`);
}

/** A write that only one replica has is hidden from the next put, and would later appear among its passages. */
function checkLevel({ level, onTimeout }: Context): void {
  if (level !== 'one' && onTimeout !== 'degrade') return;
  throw new PgquorumError(
    'not_supported',
    `with ${level === 'one' ? 'consistency=one' : 'onTimeout=degrade'}, two versions of a document could mix; ` +
      'write documents at quorum or all, without onTimeout=degrade',
  );
}

/** The field of the metadata that gets the text of a passage. Of several searched fields, it is the last. */
function textFieldOf({ name, definition: { embedder, textSearch } }: CollectionRow): string {
  const { field: searched, fields = [] }: TextSource & { fields?: readonly string[] } = textSearch ?? {};
  const candidates = embedder === undefined ? [searched, ...fields] : [embedder.field];
  const field = candidates.findLast((path) => path !== undefined && !ownFields.includes(path.split('.')[0]!));
  if (field !== undefined) return field;
  throw new PgquorumError(
    'not_supported',
    `collection ${name} has no field for the text of a passage; give it an embedder or textSearch with a field ` +
      'such as "text"',
  );
}

function withField(
  object: unknown,
  [name, ...below]: readonly string[],
  text: string,
): Record<string, unknown> {
  const fields = isObject(object) ? object : {};
  return { ...fields, [name!]: below.length === 0 ? text : withField(fields[name!], below, text) };
}

const keysOf = ({ collection, tenant }: Context, ids: readonly string[]) =>
  parseIds(ids, collection.definition, storedIds(collection, tenant));

const cursorOf = (id: string): string => Buffer.from(id).toString('base64url');

/** Adds the results of a write to the progress, and returns how many rows it has changed. Throws its first error. */
function record(progress: Progress, { results, token }: WriteResults): number {
  let count = 0;
  for (const result of results) {
    if ('error' in result) {
      if (isNotFound(result)) continue;
      throw result.error;
    }
    count += 1;
    progress.coordinators.add(result.coordinator);
  }
  progress.token = joinTokens(progress.token, token);
  return count;
}

function yieldingWithin(deadline: Deadline): () => Promise<void> {
  const slice = new TimeSlice();
  return async () => {
    if (!slice.isOver) return;
    if (isOver(deadline)) throw timeOver(deadline);
    await slice.next();
  };
}
