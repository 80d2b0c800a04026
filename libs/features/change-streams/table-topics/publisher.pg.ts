/**
 * The loop `table-topics` of a replicator. If a collection has a table topic and nobody has the publisher's lease, the
 * loop takes the lease, and publishes the topics of the whole cluster. It stores no position: a new publisher compares.
 */
import { holdIfNeeded } from '#core/leases/index.pg.ts';
import type { WriterLease } from '#core/leases/index.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import { pause } from '#core/platform/runtime.ts';
import { WorkQueue } from '#core/platform/work-queue.ts';
import { isLockConflict } from '#core/postgres/classify.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { detailOf, hasCondition } from '#core/postgres/sqlstate.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { prepareSession, Source, sourceConnection } from './source.pg.ts';
import { TopicPublisher, type TopicPublisherOptions } from './topic-publisher.ts';
import { choicesSql, publisherLease, type TopicChoices } from './topics.ts';

export interface PublisherOptions extends Pick<TopicPublisherOptions, 'cluster' | 'brokers' | 'logger'> {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly ttlMs: number;
  readonly onSent: (collection: string, rows: number) => void;
  readonly onCompared: (collection: string) => void;
}

const reportSql = `insert into pgquorum.table_topic_report (epoch, topics) values ($1, $2)
  on conflict (only_row) do update set epoch = excluded.epoch, topics = excluded.topics`;

/** How often each node is asked what it can offer. */
const offersEveryMs = 1000;
/** The pause after a node has failed. Meanwhile its shards get other sources. */
const afterFailureMs = 2000;

export async function runTableTopics(options: PublisherOptions, schedule: Schedule): Promise<void> {
  const { signal } = schedule;
  await using checks = WorkChecks.on(options.node.address);
  const needed = { resource: publisherLease, checks, neededSql: `${choicesSql} is not null`, signal };
  const publish = async (lease: WriterLease): Promise<void> => {
    await using publisher = new Publisher(options, lease);
    let reported = '';
    await every(
      { ...schedule, signal: AbortSignal.any([signal, lease.signal, publisher.signal]) },
      async () => {
        await publisher.choose(await checks.ask<TopicChoices | null>(choicesSql));
        const { report } = publisher;
        if (report !== reported) await checks.use((client) => client.query(reportSql, [lease.epoch, report]));
        reported = report;
      },
    );
  };
  await every(schedule, () => holdIfNeeded(options, needed, publish));
}

class Publisher implements AsyncDisposable {
  readonly #options: PublisherOptions;
  readonly #lease: WriterLease;
  readonly #ended = new AbortController();
  /** In the order of preference: the own node, then those of its zone. */
  readonly #nodes: readonly ClusterNode[];
  readonly #topics = new Map<string, TopicPublisher>();
  #choices: TopicChoices = {};
  /** By the name of the node: its connection if it has one, and its last failure. */
  readonly #sources = new Map<string, Source>();
  readonly #failures = new Map<string, string>();
  #visits: Promise<void>[] = [];
  /** Comparisons run one after another, because each reads a whole table, and has its own connections. */
  readonly #comparisons = new WorkQueue();

  constructor(options: PublisherOptions, lease: WriterLease) {
    const { node: own, nodes } = options;
    this.#options = options;
    this.#lease = lease;
    const distance = ({ name, address }: ClusterNode): number =>
      name === own.name ? 0 : address.zone === own.address.zone ? 1 : 2;
    this.#nodes = nodes.toSorted((a, b) => distance(a) - distance(b));
  }

  /** Aborts when no collection has a topic any more. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** The states of the topics, as JSON. */
  get report(): string {
    const publisher = this.#options.node.name;
    return JSON.stringify([...this.#topics.values()].map(({ state }) => ({ ...state, publisher })));
  }

  /** Starts and ends the publishers of single topics. */
  async choose(choices: TopicChoices | null): Promise<void> {
    if (choices === null) return this.#ended.abort();
    const chosen = new Map(Object.entries(choices));
    for (const [collection, topic] of this.#topics) {
      if (chosen.get(collection)?.since === topic.choice.since) continue;
      this.#topics.delete(collection);
      await topic[Symbol.asyncDispose]();
    }
    this.#choices = choices;
    const { cluster, brokers, logger, onSent, onCompared } = this.#options;
    for (const [collection, choice] of chosen) {
      if (this.#topics.has(collection)) continue;
      const topic = new TopicPublisher({
        cluster,
        collection,
        choice,
        brokers,
        isLeaseHeld: () => this.#lease.isHeld,
        inTurn: (work) => this.#comparisons.add(work),
        onSent: (rows) => onSent(collection, rows),
        onCompared: () => onCompared(collection),
        logger: logger.child({ collection }),
      });
      this.#topics.set(collection, topic);
    }
    if (this.#visits.length === 0) this.#visits = this.#nodes.map((node) => this.#visit(node));
    this.#assign();
  }

  /** Keeps a connection to the node, and asks for its offers. Never rejects. */
  async #visit(node: ClusterNode): Promise<void> {
    const { signal } = this.#ended;
    while (!signal.aborted) {
      try {
        await withConnection(node.address, sourceConnection, (client) => this.#use(node, client));
      } catch (cause) {
        // A slot that was cancelled has already said for which transaction it waited.
        if (!hasCondition(cause, 'query_canceled') || !this.#failures.has(node.name))
          this.#failures.set(node.name, detailOf(cause));
        this.#assign();
        await pause(afterFailureMs, signal);
      }
    }
  }

  async #use(node: ClusterNode, client: Source['client']): Promise<void> {
    await prepareSession(client);
    await using source = new Source({
      cluster: this.#options.cluster,
      node,
      client,
      onWritten: (from, collection, key) => this.#topics.get(collection)?.onWritten(from, key),
      onWatching: () => {
        this.#failures.delete(node.name);
        this.#assign();
      },
      onWaiting: (what) => this.#failures.set(node.name, what),
    });
    try {
      await every(
        { everyMs: offersEveryMs, signal: AbortSignal.any([this.signal, source.signal]) },
        async () => {
          // While a table is being altered, the last offers stay.
          await source.refresh(this.#choices).catch((cause: unknown) => {
            if (!isLockConflict(cause)) throw cause;
          });
          this.#sources.set(node.name, source);
          this.#assign();
        },
      );
    } finally {
      this.#sources.delete(node.name);
      this.#assign();
    }
    if (source.failure !== null) throw source.failure;
  }

  #assign(): void {
    const { name: own } = this.#options.node;
    // A far node may answer first, and would then stay the source.
    if (this.signal.aborted || (!this.#sources.has(own) && !this.#failures.has(own))) return;
    const sources = this.#nodes.flatMap(({ name }) => this.#sources.get(name) ?? []);
    const usable = sources.filter(({ signal }) => !signal.aborted);
    const whyNot =
      [...this.#failures]
        .map(([name, why]) => (why.includes(name) ? why : `node ${name}: ${why}`))
        .join('; ') ||
      'the replicas that can be reached are being filled, or their table was changed by hand';
    const used = new Set([...this.#topics.values()].flatMap((topic) => [...topic.follow(usable, whyNot)]));
    for (const source of usable)
      if (used.has(source)) source.watch();
      else if (source.slot !== 'none') source.end();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ended.abort();
    await Promise.all([
      ...this.#visits,
      ...this.#topics.values().map((topic) => topic[Symbol.asyncDispose]()),
    ]);
  }
}
