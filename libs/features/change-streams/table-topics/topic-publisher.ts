/**
 * Keeps the topic of one collection equal to its table. The sources mark written keys as dirty, the send loop sends the
 * present rows of dirty keys, and a comparison marks all other keys that differ.
 *
 * Invariant: whenever a write or a message may have been missed, a comparison begins afterwards. Then each key was
 * either sent after its last change, or the comparison saw its last message and its row as they still are.
 * docs/internals/table-topics.md has the reasons.
 */
import type { TableTopicState } from '#core/health/index.ts';
import { keyText, type KeyTexts } from '#core/model/changes/change.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { monotonicMs, pause, unlessAborted, wallClockText } from '#core/platform/runtime.ts';
import { detailOf, hasCondition } from '#core/postgres/sqlstate.ts';
import { chooseSources } from './choose-sources.ts';
import { compare, type Share } from './compare.pg.ts';
import { DirtyKeys, type DirtyKey, type Taken } from './dirty-keys.ts';
import type { Source } from './source.pg.ts';
import type { SourceTable } from './table.pg.ts';
import {
  ForeignWrite,
  TableTopic,
  TopicMisfit,
  type TopicMessage,
  type TopicOptions,
} from './topic.kafka.ts';
import { tableTopicName, type TopicChoice } from './topics.ts';

export interface TopicPublisherOptions {
  readonly cluster: string;
  readonly collection: string;
  readonly choice: TopicChoice;
  readonly brokers: Pick<TopicOptions, 'kafka' | 'replication' | 'compression' | 'observer'>;
  readonly isLeaseHeld: () => boolean;
  /** Runs a comparison when no other topic runs one. */
  readonly inTurn: <T>(work: () => Promise<T>) => Promise<T>;
  readonly onSent: (rows: number) => void;
  readonly onCompared: () => void;
  readonly logger: Logger;
}

/** Keys whose rows were read. `unread` did not fit, or their source has failed. */
interface Batch {
  readonly taken: Taken;
  readonly messages: readonly TopicMessage[];
  readonly unread: readonly DirtyKey[];
  readonly tooLarge: readonly string[];
}

interface Cause {
  readonly why: string;
  readonly sinceMs: number;
}

/**
 * The parts that can fail. Each needs those before it, so the first that fails is reported: a read also fails when its
 * source is gone. `transactions` are those for which a comparison waits.
 */
const parts = ['topic', 'sources', 'read', 'transactions', 'comparison'] as const;
type Part = (typeof parts)[number];

const batchKeysMax = 1000;
const checkEndEveryMs = 2000;
const retryMs = 1000;
const comparisonBackoff = { firstMs: 500, maxMs: 15_000 };
/** A daily comparison finds all other differences, such as rows that were written with the triggers off. */
const compareEveryMs = 24 * 3_600_000;
/** A failure is reported when it has lasted this long. */
const patienceMs = 5000;
/** One foreign write is the late batch of a former publisher. This many within the time are another writer. */
const foreignWrites = { count: 3, withinMs: 120_000 };

export class TopicPublisher implements AsyncDisposable {
  readonly choice: TopicChoice;
  readonly #options: TopicPublisherOptions;
  readonly #name: string;
  readonly #dirty = new DirtyKeys(() => this.#needComparison('too many rows were waiting'));
  readonly #ended = new AbortController();
  readonly #sending: Promise<void>;
  /** All nodes that can be reached, and the source of each shard. */
  #nodes: readonly Source[] = [];
  #sources: readonly (Source | null)[] = [];
  /** The table of one of the sources. It stays while there is no source. */
  #table: SourceTable | null = null;
  /** Ends the wait of the send loop for the first table. */
  #wake = (): void => undefined;
  #sourcesText = '';
  #open: { readonly topic: TableTopic; readonly signal: AbortSignal } | null = null;
  #batchKeys = batchKeysMax;
  /** The cause of a comparison that has not begun, and the comparison that runs. */
  #cause: Cause | null = { why: 'the publisher has started', sinceMs: monotonicMs() };
  #comparison: (Cause & { readonly ended: Promise<void> }) | null = null;
  #last: { readonly atMs: number; readonly state: TableTopicState['lastComparison'] } | null = null;
  readonly #failures = new Map<Part, Cause>();
  /** The comparisons that have failed in a row, and when the next may begin. */
  #retry = { failures: 0, atMs: 0 };
  /** Why the topic cannot be continued. */
  #misfit: string | null = null;
  #foreignAtMs: number[] = [];
  /** Some of the keys whose rows were not sent, and whether there are more. */
  readonly #tooLarge = new Set<string>();
  #hasMoreTooLarge = false;

  constructor(options: TopicPublisherOptions) {
    this.#options = options;
    this.choice = options.choice;
    this.#name = tableTopicName(options.cluster, options.collection);
    this.#sending = this.#run();
  }

  // Sources
  // ---------------------------------------------------------------------------

  /**
   * Chooses the sources among the nodes, and returns them. Call this whenever their offers change, and regularly.
   * `whyNot` says why the other nodes are of no use.
   */
  follow(nodes: readonly Source[], whyNot: string): ReadonlySet<Source> {
    const { collection } = this.#options;
    this.#nodes = nodes.filter(({ offers }) => offers.get(collection)?.format === this.choice.format);
    const offerOf = (source: Source) => source.offers.get(collection)!;
    this.#sources = chooseSources(new Map(this.#nodes.map((node) => [node, offerOf(node)])), this.#sources);
    const used = new Set(this.#sources.filter((source) => source !== null));
    const [first] = used;
    if (first !== undefined) this.#table = offerOf(first).table;
    if (this.#table !== null) this.#wake();
    const text = JSON.stringify([
      this.#sources.map((source) => source?.id),
      [...used].map((source) => offerOf(source).fingerprint),
    ]);
    if (text !== this.#sourcesText) this.#needComparison('a source or the table has changed');
    this.#sourcesText = text;
    if (monotonicMs() - (this.#last?.atMs ?? Infinity) > compareEveryMs && this.#comparison === null)
      this.#needComparison('a day has passed');
    const lacking = this.#sources.filter((source) => source?.slot !== 'watching').length;
    const isLacking = lacking > 0 || this.#nodes.length === 0;
    const what = lacking === this.#sources.length ? 'the rows' : `${lacking} shards`;
    this.#note('sources', isLacking ? `no node can be the source of ${what}: ${whyNot}` : null);
    if (used.size > 0 && [...used].every(({ slot }) => slot === 'watching')) this.#compareIfNeeded(used);
    return used;
  }

  onWritten(source: Source, key: KeyTexts): void {
    if (this.#sourceOf(key) === source) this.#dirty.markLive(key);
  }

  /** Null if the shard has no source, or if the table has another key now. A comparison follows in both cases. */
  #sourceOf(key: KeyTexts): Source | null {
    const table = this.#table;
    if (table?.keyed.key.length !== key.length) return null;
    return this.#sources[shardOf(keyText(key), table.definition)] ?? null;
  }

  #tableOn(source: Source): SourceTable {
    return source.offers.get(this.#options.collection)!.table!;
  }

  // Sending
  // ---------------------------------------------------------------------------

  /** Opens the topic again after each failure. Never rejects. */
  async #run(): Promise<void> {
    const { signal } = this.#ended;
    let end: string | null = null;
    while (!signal.aborted) {
      if (this.#table === null) {
        await new Promise<void>((resolve) => (this.#wake = resolve));
        continue;
      }
      const closed = new AbortController();
      try {
        const { keyShape } = this.#table.encoder;
        const options = {
          ...this.#options.brokers,
          topic: this.#name,
          partitions: this.choice.partitions,
          keyShape,
        };
        using topic = await TableTopic.open(options, signal);
        if (topic.end !== end) {
          this.#misfit = null;
          this.#needComparison('the topic has other messages than were sent');
        }
        this.#open = { topic, signal: AbortSignal.any([signal, closed.signal]) };
        signal.addEventListener('abort', () => topic[Symbol.dispose](), { signal: closed.signal });
        await this.#sendAll(topic).finally(() => (end = topic.end));
      } catch (cause) {
        if (cause instanceof ForeignWrite) this.#foreignAtMs.push(monotonicMs());
        if (cause instanceof TopicMisfit || hasCode(cause, 'preflight_failed')) this.#misfit = cause.detail;
        this.#fail('topic', cause);
      }
      this.#open = null;
      closed.abort();
      await pause(retryMs, signal);
    }
  }

  /** Reads the next batch while the last one is sent. Returns if the keys have got another shape. */
  async #sendAll(topic: TableTopic): Promise<void> {
    const { signal } = this.#ended;
    let checkedMs = -Infinity;
    let ahead: Promise<Batch> | null = null;
    try {
      while (!signal.aborted && this.#table!.encoder.keyShape === topic.keyShape) {
        if (monotonicMs() - checkedMs >= checkEndEveryMs) {
          await topic.checkEnd();
          checkedMs = monotonicMs();
        }
        if (ahead === null) await this.#dirty.waitForKeys(checkEndEveryMs, signal);
        const batch: Batch = await (ahead ?? this.#read(topic));
        ahead = this.#dirty.size > 0 ? this.#read(topic) : null;
        await this.#send(topic, batch);
        this.#note('topic', null);
      }
    } finally {
      const unsent = await ahead;
      unsent?.taken.end(unsent.taken.keys);
    }
  }

  /** Never rejects: the keys of a source that fails are read again later. */
  async #read(topic: TableTopic): Promise<Batch> {
    const taken = this.#dirty.take(this.#batchKeys);
    const messages: TopicMessage[] = [];
    const unread: DirtyKey[] = [];
    const tooLarge: string[] = [];
    let failure: unknown = null;
    const readFrom = async (source: Source, keys: DirtyKey[]): Promise<void> => {
      try {
        const table = this.#tableOn(source);
        if (table.encoder.keyShape !== topic.keyShape) throw new Error('the sources have different keys');
        const read = await table.read(
          source.client,
          keys.map(({ key }) => key),
        );
        tooLarge.push(...read.tooLarge);
        messages.push(...read.messages);
        unread.push(...keys.slice(read.count));
      } catch (cause) {
        failure = cause;
        // A key from before a migration may be no value of the column's new type.
        if (hasCondition(cause, 'any_data_exception')) this.#needComparison('some keys could not be read');
        else unread.push(...keys);
      }
    };
    const groups = [...Map.groupBy(taken.keys, ({ key }) => this.#sourceOf(key))];
    await Promise.all(groups.flatMap(([source, keys]) => (source === null ? [] : [readFrom(source, keys)])));
    if (failure === null) {
      if (messages.length > 0) this.#note('read', null);
      // The sizes of all taken keys are measured, so do not take many more than fit.
      const fitted = unread.length > 0 ? Math.ceil(1.25 * messages.length) + 1 : 2 * this.#batchKeys;
      this.#batchKeys = Math.min(batchKeysMax, fitted);
    } else {
      this.#fail('read', failure);
      await pause(retryMs / 2, this.#ended.signal);
    }
    return { taken, messages, unread, tooLarge };
  }

  async #send(topic: TableTopic, { taken, messages, unread, tooLarge }: Batch): Promise<void> {
    let unsent = taken.keys;
    try {
      this.#ended.signal.throwIfAborted();
      if (!this.#options.isLeaseHeld()) throw new Error('the lease of the publisher has expired');
      const refused = await topic.send(messages);
      unsent = unread;
      this.#noteTooLarge(messages, [...tooLarge, ...refused.map(({ headers }) => headers.key)]);
      this.#options.onSent(messages.length - refused.length);
    } finally {
      taken.end(unsent);
    }
  }

  #noteTooLarge(tried: readonly TopicMessage[], keys: readonly string[]): void {
    if (this.#tooLarge.size > 0) for (const { headers } of tried) this.#tooLarge.delete(headers.key);
    for (const key of keys)
      if (this.#tooLarge.size < batchKeysMax) this.#tooLarge.add(key);
      else this.#hasMoreTooLarge = true;
    if (this.#tooLarge.size > 0 || !this.#hasMoreTooLarge) return;
    this.#hasMoreTooLarge = false;
    this.#needComparison('more rows were too large');
  }

  // Comparing
  // ---------------------------------------------------------------------------

  #needComparison(why: string, sinceMs = monotonicMs()): void {
    if (sinceMs < (this.#cause?.sinceMs ?? Infinity)) this.#cause = { why, sinceMs };
  }

  #compareIfNeeded(sources: ReadonlySet<Source>): void {
    const cause = this.#cause;
    const open = this.#open;
    if (cause === null || open === null || this.#comparison !== null) return;
    if (monotonicMs() < this.#retry.atMs) return;
    const shares = [...sources].map((source): Share => {
      const shards = this.#sources.flatMap((own, shard) => (own === source ? [shard] : []));
      return { node: source.node, table: this.#tableOn(source), shards: new Set(shards) };
    });
    if (shares.some(({ table }) => table.encoder.keyShape !== open.topic.keyShape)) return;
    this.#cause = null;
    const compared = this.#options.inTurn(() => this.#compare(cause, shares, open));
    // A topic that ends must not wait for the comparison of another topic, behind which its own is queued.
    const ended = unlessAborted(compared, open.signal)
      .catch((failure: unknown) => {
        this.#needComparison(cause.why, cause.sinceMs);
        if (failure instanceof TopicMisfit) this.#misfit = failure.detail;
        this.#note('transactions', null);
        if (open.signal.aborted) return;
        const { failures } = this.#retry;
        this.#retry = {
          failures: failures + 1,
          atMs: monotonicMs() + backoffMs(comparisonBackoff, failures),
        };
        // The next comparison may take long, so one failure is not reported as a problem for all that time.
        if (failures > 0) this.#fail('comparison', failure);
      })
      .finally(() => (this.#comparison = null));
    this.#comparison = { ...cause, ended };
  }

  async #compare(
    { why }: Cause,
    shares: Share[],
    open: { topic: TableTopic; signal: AbortSignal },
  ): Promise<void> {
    const { cluster, logger, onCompared } = this.#options;
    const beganMs = monotonicMs();
    open.signal.throwIfAborted();
    const differences = await compare({
      ...open,
      cluster,
      dirty: this.#dirty,
      shares,
      replicas: () => this.#replicas(),
      onWaiting: (what) => this.#note('transactions', what),
      failures: this.#retry.failures,
      logger,
    });
    const tookMs = Math.round(monotonicMs() - beganMs);
    this.#last = {
      atMs: monotonicMs(),
      state: { cause: why, endedAt: wallClockText(), tookMs, differences },
    };
    this.#misfit = null;
    this.#retry = { failures: 0, atMs: 0 };
    this.#note('comparison', null);
    if (this.#cause === null) {
      this.#note('read', null);
      this.#dirty.caughtUp();
    }
    logger.info({ cause: why, tookMs, differences }, 'a table topic was compared with its table');
    onCompared();
  }

  #replicas(): Share[] {
    const offers = this.#nodes.map((source) => ({ ...source.offers.get(this.#options.collection)!, source }));
    const newest = Math.max(...offers.map(({ epoch }) => epoch));
    return offers.flatMap(({ source: { node }, epoch, table, shards }) =>
      table !== null && epoch === newest ? [{ node, table, shards }] : [],
    );
  }

  // State
  // ---------------------------------------------------------------------------

  #fail(part: Part, cause: unknown): void {
    if (this.#ended.signal.aborted) return;
    const why = detailOf(cause);
    if (why !== this.#failures.get(part)?.why)
      this.#options.logger.info({ part, reason: why }, 'a step of a table topic has failed, and is repeated');
    this.#note(part, why);
  }

  #note(part: Part, why: string | null): void {
    if (why === null) this.#failures.delete(part);
    else this.#failures.set(part, { why, sinceMs: this.#failures.get(part)?.sinceMs ?? monotonicMs() });
  }

  get state(): TableTopicState {
    const { keys: waitingRows, lagMs: ofKeysMs } = this.#dirty.backlog;
    const stalledMs = this.#sources.map((source) => monotonicMs() - (source?.stalledSinceMs ?? Infinity));
    const lagMs = Math.round(Math.max(ofKeysMs, ...stalledMs));
    const cause = this.#comparison ?? this.#cause;
    const common = {
      collection: this.#options.collection,
      topic: this.#name,
      ...this.choice,
      sources: [...new Set(this.#sources.flatMap((source) => source?.node.name ?? []))].toSorted(),
      ...(this.#last && { lastComparison: this.#last.state }),
    };
    if (this.#nodes.length > 0 && this.#sources.length === 0) return { ...common, state: 'no_collection' };
    const comparison = cause && { cause: cause.why, dueForMs: Math.round(monotonicMs() - cause.sinceMs) };
    const known = { ...common, waitingRows, lagMs, ...(comparison && { comparison }) };
    const damage = this.#damage();
    if (damage !== null) return { ...known, state: 'broken', problem: damage };
    const lasting = parts
      .flatMap((part) => this.#failures.get(part) ?? [])
      .find(({ sinceMs }) => monotonicMs() - sinceMs > patienceMs);
    if (lasting !== undefined) return { ...known, state: 'waiting', problem: lasting.why };
    return { ...known, state: cause === null ? 'following' : 'comparing' };
  }

  /** Why the topic will not become equal to the table without an operator. */
  #damage(): string | null {
    if (this.#misfit !== null) return this.#misfit;
    this.#foreignAtMs = this.#foreignAtMs.filter((atMs) => monotonicMs() - atMs < foreignWrites.withinMs);
    if (this.#foreignAtMs.length >= foreignWrites.count)
      return `another program writes to the topic ${this.#name}, perhaps a cluster of the same name`;
    const [key] = this.#tooLarge;
    if (key === undefined) return null;
    const others = this.#tooLarge.size > 1 ? ', and so are others' : '';
    return `the row ${JSON.stringify(key)} is larger than the topic accepts (max.message.bytes)${others}`;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ended.abort();
    this.#wake();
    await Promise.all([this.#sending, this.#comparison?.ended]);
  }
}
