/**
 * Decides which codes and fields a gateway keeps in memory, within one budget, and keeps them up to date. Searches
 * drive all the work, but never wait for it: the first search on a node starts the reading of its log, and a search
 * that meets newer entries starts the reading of these. So an idle gateway sends nothing.
 *
 * Invariant: a `Loaded` has every entry that its position sees, unless the entry is outdated.
 */
import { hash } from 'node:crypto';
import type pg from 'pg';
import type { Node } from '#core/nodes/index.pg.ts';
import type { CodesInMemory, SearchMemoryState } from '#core/tables/index-state.ts';
import type { Codebook } from '#core/tables/vector-index.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { clearTimer, monotonicMs, setRepeatingTimer, type Timer } from '#core/platform/runtime.ts';
import { WorkQueue } from '#core/platform/work-queue.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { Filtered } from '#core/rows/index.ts';
import { ColumnBudget } from '../fields/column.ts';
import { RememberedFields, type FieldUse } from '../fields/remembered.pg.ts';
import { Arena, ArenaFull } from './arena.ts';
import { layoutOf, recordBytes } from './kernels.ts';
import { KeyLists, type UsedFilter } from './key-lists.ts';
import {
  follows,
  rangesBetween,
  readCodebook,
  readHead,
  readPage,
  type LogHead,
  type Range,
  statementMs,
} from './log.pg.ts';
import { CodeStore, type Source } from './store.ts';

/** Codes leave the memory if no search has used them for this long; sooner if another collection needs the room. */
const idleMs = { always: 600_000, ifNeeded: 30_000 };
/** The time between two reads of a log: if a search has met newer entries, and otherwise. */
const readEveryMs = { ifBehind: 50, otherwise: 5000 };
const afterFailures = { firstMs: 1000, maxMs: 60_000 };
const afterOverflows = { firstMs: 5000, maxMs: 600_000 };
/** A log is read again when the node has deleted this share of the entries that the gateway has. */
const removedShareMax = 0.15;
/** The shares of the budget that lists of keys and remembered fields may take. */
const listsShare = 1 / 8;
const fieldsShare = 1 / 4;
/** A guess of the bytes for a record's key and its place in the hash table. */
const bytesBesideRecord = 12;

/** The codes of one log in memory. */
export interface Loaded {
  readonly store: CodeStore;
  readonly source: Source;
  readonly position: LogHead;
  readonly entries: number;
  /** The value of `removed` when the log was read whole. */
  readonly removedBefore: number;
}

/** The log of one collection on one node. */
export interface Log {
  readonly owner: Searched;
  codebook: Codebook;
  loaded: Loaded | null;
  /** They follow the position of `loaded`, and end when that becomes null. */
  fields: RememberedFields | null;
  isReading: boolean;
  readAtMs: number;
  searchedAtMs: number;
  failures: number;
  problem: string | null;
}

/** A collection that was searched lately. */
interface Searched {
  readonly name: string;
  readonly vectors: string;
  /** By the name of the node. */
  readonly logs: Map<string, Log>;
  store: CodeStore | null;
  /** Whole readings and rewrites run one after the other, so that the first node is soon served. */
  readonly queue: WorkQueue;
  overflow: { readonly neededBytes: number; readonly count: number; readonly retryAtMs: number } | null;
}

export class SearchMemory implements Disposable {
  /** Called after each search on a node, with the place where its codes were compared. */
  onSearch: ((collection: string, codes: 'gateway' | 'node') => void) | undefined;
  /** Called when the gateway begins to read a field from a node. */
  onFieldLoad: ((collection: string) => void) | undefined;
  readonly #bytesMax: number;
  readonly #logger: Logger;
  readonly #collections = new Map<string, Searched>();
  #arena: Arena | null = null;
  #lists: KeyLists | null = null;
  #columns: ColumnBudget | null = null;
  #timer: Timer | null = null;

  constructor(bytesMax: number, logger: Logger) {
    this.#bytesMax = bytesMax;
    this.#logger = logger;
  }

  get state(): SearchMemoryState {
    const collections = [...this.#collections.values()].map(
      ({ name, logs, store, overflow }): CodesInMemory => ({
        collection: name,
        bytes: logs.values().reduce((sum, { fields }) => sum + (fields?.bytes ?? 0), store?.bytes ?? 0),
        codes: store?.records ?? 0,
        cells: store?.cells ?? 0,
        nodes: [...logs].flatMap(([node, { loaded }]) => (loaded === null ? [] : node)).sort(),
        fields: [...new Set(logs.values().flatMap(({ fields }) => fields?.names ?? []))].sort(),
        neededBytes: overflow?.neededBytes ?? null,
        problem: logs.values().find(keepsFailing)?.problem ?? null,
      }),
    );
    return { bytes: this.#arena?.usedBytes ?? 0, bytesMax: this.#bytesMax, collections };
  }

  /** Whether a search on this node would be slow, because its codes are just being loaded. */
  isLoading(node: Pick<Node, 'name'>, collection: string): boolean {
    const log = this.#collections.get(collection)?.logs.get(node.name);
    return log !== undefined && log.loaded === null && log.isReading;
  }

  /** Returns the log for a search. Null if the node does not have this edition. */
  async open(
    client: pg.ClientBase,
    { node, collection }: { readonly node: Node; readonly collection: string },
    edition: Pick<Codebook, 'number' | 'id'>,
  ): Promise<Log | null> {
    let log = this.#collections.get(collection)?.logs.get(node.name);
    if (log?.codebook.id !== edition.id) {
      const codebook = await readCodebook(client, edition);
      if (codebook === null) return null;
      log = this.#register(node.name, collection, codebook);
    }
    log.searchedAtMs = monotonicMs();
    const isUrgent = log.loaded === null || log.fields?.needsLoad === true;
    this.#readIfDue(node, log, isUrgent ? readEveryMs.ifBehind : readEveryMs.otherwise);
    return log;
  }

  /** Null while the gateway has no codes. */
  get lists(): KeyLists | null {
    return this.#lists;
  }

  /** Counts a search with the filter that this text identifies. Returns null if the codes are not in memory. */
  useFilter(node: string, collection: string, filter: string): UsedFilter | null {
    const log = this.#collections.get(collection)?.logs.get(node);
    if (log?.loaded == null) return null;
    return this.#lists!.use(hash('sha256', `${node} ${log.codebook.id} ${filter}`), log.loaded.position);
  }

  /** Says how the remembered fields help a search with this filter. Returns null if the codes are not in memory. */
  useFields(node: Node, collection: Filtered, filter: unknown): FieldUse | null {
    const { table } = collection;
    const log = this.#collections.get(table.collection)?.logs.get(node.name);
    if (log?.loaded == null) return null;
    const { store } = log.loaded;
    const onLoad = (): void => this.onFieldLoad?.(table.collection);
    log.fields ??= new RememberedFields({
      table,
      codebook: log.codebook,
      store,
      budget: this.#columns!,
      onLoad,
      logger: this.#logger,
    });
    return log.fields.use(collection, filter);
  }

  /** A search has met entries that the memory lacks. */
  follow(node: Node, log: Log): void {
    this.#readIfDue(node, log, readEveryMs.ifBehind);
  }

  /** A search has found that the position of these codes is not valid any more. */
  invalidate(node: Node, log: Log, { source }: Loaded): void {
    if (log.loaded?.source !== source) return;
    this.#replace(log, null);
    this.#readIfDue(node, log, 0);
  }

  #register(node: string, name: string, codebook: Codebook): Log {
    const vectors = JSON.stringify(codebook.vectors);
    let owner = this.#collections.get(name);
    if (owner?.vectors !== vectors) {
      if (owner !== undefined) this.#forget(owner);
      owner = { name, vectors, logs: new Map(), store: null, queue: new WorkQueue(), overflow: null };
      this.#collections.set(name, owner);
    }
    const before = owner.logs.get(node);
    if (before?.codebook.id === codebook.id) return before;
    if (before !== undefined) {
      owner.store?.retire(before.codebook);
      this.#replace(before, null);
    }
    const log = {
      owner,
      codebook,
      loaded: null,
      fields: null,
      isReading: false,
      readAtMs: -Infinity,
      searchedAtMs: 0,
      failures: 0,
      problem: null,
    };
    owner.logs.set(node, log);
    this.#timer ??= setRepeatingTimer(() => this.#forgetIdle(), idleMs.ifNeeded).unref();
    return log;
  }

  #readIfDue(node: Node, log: Log, afterMs: number): void {
    const pauseMs = log.failures === 0 ? afterMs : backoffMs(afterFailures, log.failures - 1);
    if (log.isReading || monotonicMs() < Math.max(log.readAtMs + pauseMs, log.owner.overflow?.retryAtMs ?? 0))
      return;
    log.isReading = true;
    void this.#read(node, log);
  }

  async #read(node: Node, log: Log): Promise<void> {
    const { owner } = log;
    try {
      do await this.#step(node, log);
      while (log.fields?.needsLoad === true);
      log.failures = 0;
      log.problem = null;
    } catch (cause) {
      if (!this.#isStoreEnded(owner, cause)) {
        log.failures += 1;
        log.problem = `node ${node.name}: ${(cause as Error).message}`;
        this.#logger.warn(
          { collection: owner.name, node: node.name, err: cause },
          'cannot read the codes of a collection',
        );
      }
    }
    log.isReading = false;
    log.readAtMs = monotonicMs();
    this.#rewriteIfDue(owner);
  }

  /** Reads the new entries, and then a page of the fields that are being loaded. So a long load holds up nothing. */
  async #step(node: Node, log: Log): Promise<void> {
    const { owner, loaded } = log;
    const isWorn =
      loaded !== null && loaded.position.removed - loaded.removedBefore > removedShareMax * loaded.entries;
    await (loaded === null || isWorn
      ? owner.queue.add(() => this.#load(node, log))
      : this.#catchUp(node, log, loaded));
    await log.fields?.loadPage(node, log.loaded!.position);
  }

  /** Reads the whole log as a new source. The previous one serves searches until then. */
  async #load(node: Node, log: Log): Promise<void> {
    const { owner, codebook } = log;
    const position = await node.run(deadlineIn(statementMs), (client) => readHead(client, codebook));
    if (
      position === null ||
      owner.logs.get(node.name) !== log ||
      monotonicMs() < (owner.overflow?.retryAtMs ?? 0)
    )
      return;
    const neededBytes = position.entries * (recordBytes(layoutOf(codebook)) + bytesBesideRecord);
    if (owner.store === null && neededBytes > this.#availableBytes) {
      owner.overflow = { neededBytes, count: 0, retryAtMs: monotonicMs() + afterOverflows.firstMs };
      return;
    }
    this.#arena ??= new Arena(this.#bytesMax, () => this.#makeRoom());
    this.#lists ??= new KeyLists(this.#arena, listsShare * this.#bytesMax);
    this.#columns ??= new ColumnBudget(this.#arena, fieldsShare * this.#bytesMax);
    const store = (owner.store ??= new CodeStore(this.#arena));
    const source = store.open(codebook);
    if (source === null)
      throw new Error('the gateway already has the codes of this collection from 32 nodes');
    try {
      const empty = { store, source, position, entries: 0, removedBefore: position.removed };
      const loaded = await readRanges(node, empty, rangesBetween(null, position));
      if (loaded !== null) await log.fields?.reread(node, log.loaded!.position);
      if (loaded === null || owner.logs.get(node.name) !== log || store.isDisposed) return;
      this.#replace(log, loaded);
    } finally {
      if (log.loaded?.source !== source) store.close(source);
    }
  }

  async #catchUp(node: Node, log: Log, before: Loaded): Promise<void> {
    const position = await node.run(deadlineIn(statementMs), (client) => readHead(client, log.codebook));
    const loaded =
      position !== null && follows(position, before.position)
        ? await readRanges(node, { ...before, position }, rangesBetween(before.position, position))
        : null;
    if (loaded !== null) await log.fields?.reread(node, before.position);
    if (log.loaded === before) this.#replace(log, loaded);
  }

  #replace(log: Log, loaded: Loaded | null): void {
    if (log.loaded !== null && log.loaded.source !== loaded?.source)
      log.loaded.store.close(log.loaded.source);
    log.loaded = loaded;
    if (loaded === null) return dropFields(log);
    log.codebook = { ...log.codebook, noise: loaded.position.noise };
    loaded.source.segment.codebook = log.codebook;
  }

  #rewriteIfDue(owner: Searched): void {
    if (owner.store === null || (!owner.store.needsRewrite && owner.overflow === null)) return;
    owner.queue
      .add(async () => {
        if (owner.store?.needsRewrite === true) await owner.store.rewrite();
        // Only now is it certain that the codes fit.
        if (owner.logs.values().every(({ loaded }) => loaded !== null)) owner.overflow = null;
      })
      .catch((cause: unknown) => {
        if (!this.#isStoreEnded(owner, cause))
          this.#logger.error(
            { collection: owner.name, err: cause },
            'cannot rearrange the codes of a collection',
          );
      });
  }

  /** Cleans up after a failure. Returns true if it says no more than that the store was full, or was given up. */
  #isStoreEnded(owner: Searched, cause: unknown): boolean {
    if (cause instanceof ArenaFull) {
      const count = owner.overflow?.count ?? 0;
      // The collection has used all that was available, and needs more.
      const neededBytes = Math.ceil(1.25 * this.#availableBytes);
      owner.overflow = {
        neededBytes,
        count: count + 1,
        retryAtMs: monotonicMs() + backoffMs(afterOverflows, count),
      };
    }
    if (owner.store?.isDisposed === true) this.#unload(owner);
    return cause instanceof ArenaFull || (cause as Error).name === 'AbortError';
  }

  /** The collections whose codes may give way to others, the longest unused first. */
  get #dispensable(): Searched[] {
    const lastUse = ({ logs }: Searched): number =>
      Math.max(...logs.values().map(({ searchedAtMs, isReading }) => (isReading ? Infinity : searchedAtMs)));
    return [...this.#collections.values()]
      .filter((owner) => owner.store?.isBusy === false && monotonicMs() - lastUse(owner) > idleMs.ifNeeded)
      .sort((a, b) => lastUse(a) - lastUse(b));
  }

  get #availableBytes(): number {
    return this.#dispensable.reduce(
      (sum, { store }) => sum + store!.bytes,
      (this.#arena?.freeBytes ?? this.#bytesMax) + (this.#lists?.bytes ?? 0) + (this.#columns?.bytes ?? 0),
    );
  }

  #makeRoom(): boolean {
    if (this.#lists!.bytes > 0) {
      this.#lists!.clear();
      return true;
    }
    if (this.#columns!.dropOne()) return true;
    const [unused] = this.#dispensable;
    if (unused !== undefined) this.#forget(unused);
    return unused !== undefined;
  }

  #forgetIdle(): void {
    for (const owner of this.#collections.values()) {
      for (const [node, log] of owner.logs) {
        const keptMs =
          log.loaded === null && !log.isReading && owner.store !== null ? idleMs.ifNeeded : idleMs.always;
        if (monotonicMs() - log.searchedAtMs < keptMs) continue;
        this.#replace(log, null);
        owner.logs.delete(node);
      }
      if (owner.logs.size === 0) this.#forget(owner);
      else this.#rewriteIfDue(owner);
    }
    if (this.#collections.size === 0) this[Symbol.dispose]();
  }

  #unload(owner: Searched): void {
    owner.store?.[Symbol.dispose]();
    owner.store = null;
    for (const log of owner.logs.values()) this.#replace(log, null);
  }

  #forget(owner: Searched): void {
    this.#unload(owner);
    owner.logs.clear();
    this.#collections.delete(owner.name);
  }

  /** Gives all memory back, and ends the threads. A later search begins anew. */
  [Symbol.dispose](): void {
    for (const owner of this.#collections.values()) this.#forget(owner);
    this.#arena?.[Symbol.dispose]();
    this.#arena = null;
    this.#lists = null;
    this.#columns = null;
    clearTimer(this.#timer);
    this.#timer = null;
  }
}

/** A single failure is usual when a node stops. Only a search tries again, so an unused log may be well by now. */
const keepsFailing = ({ failures, searchedAtMs }: Log): boolean =>
  failures >= 3 && monotonicMs() - searchedAtMs < idleMs.ifNeeded;

function dropFields(log: Log): void {
  log.fields?.[Symbol.dispose]();
  log.fields = null;
}

/** Adds the entries that `goal.position` needs. Returns null if the node has begun a new incarnation meanwhile. */
async function readRanges(node: Node, goal: Loaded, all: readonly Range[]): Promise<Loaded | null> {
  const { store, source, position: head } = goal;
  let { entries } = goal;
  for (let ranges = all; ranges.length > 0;) {
    const asked = { head, ranges };
    const page = await node.run(deadlineIn(statementMs), (client) =>
      readPage(client, source.segment.codebook, asked),
    );
    if (page === null) return null;
    await store.add(source, page.entries);
    entries += page.count;
    ranges = page.ranges;
  }
  return { ...goal, entries };
}
