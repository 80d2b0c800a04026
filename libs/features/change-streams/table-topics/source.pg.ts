/**
 * One node as the publisher uses it, for as long as one connection lasts: which shards it can offer, and a temporary
 * slot that tells which keys are written there.
 *
 * The slot has all writes of the node, also those that replication, resyncs and repairs make, because all of them write
 * the version table. It stores nothing: after any failure there is a new `Source`, and the topics are compared.
 */
import type pg from 'pg';
import { hasSeen, parsePgoutput, readKeyText, type Relation, type Tuple } from '#core/changelog/index.ts';
import { fingerprintsSql, OriginCatalog, SlotStream } from '#core/changelog/index.pg.ts';
import type { KeyTexts } from '#core/model/changes/change.ts';
import { followSlot } from '#core/model/names.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, randomHex, timeoutSignal } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import { epochSql } from '#core/tables/epoch.ts';
import type { Offer } from './choose-sources.ts';
import { isSoundSql, SourceTable } from './table.pg.ts';
import type { TopicChoices, TopicFormat } from './topics.ts';

export const sourceConnection = {
  application: 'pgquorum table topics',
  patience: 'brief',
  byKey: true,
  answerWithinMs: 10_000,
} as const;

/**
 * All joins go by key. The lock timeout keeps a table that is being altered from holding up the other tables. A policy
 * must cause an error instead of hiding rows, which would be deleted in all sinks.
 */
export const prepareSession = (client: pg.Client): Promise<unknown> =>
  client.query(
    'set enable_hashjoin = off; set enable_mergejoin = off; set lock_timeout = 200; set row_security = off',
  );

export interface SourceOffer extends Offer {
  /** Null if the node does not have the collection. */
  readonly table: SourceTable | null;
  readonly format: TopicFormat;
  /** Changes whenever rows may have changed without a write in the slot. */
  readonly fingerprint: string;
}

interface Facts {
  readonly collection: string;
  readonly epoch: number;
  readonly definition: CollectionDefinition | null;
  readonly shards: number[];
  readonly behind: number;
  readonly farBehind: number;
  readonly fingerprint: string;
}

const behindSql = (seconds: number): string =>
  `(select count(*)::integer from pgquorum.progress p join pgquorum.full_source s using (origin, log)
    where p.commit_time < clock_timestamp() - interval '${seconds} seconds')`;

/**
 * $1: the collections. $2: the node's number. A resync may delete rows whose tombstones the other nodes have purged.
 */
const factsSql = `select w.name as collection, ${epochSql('w.name')}::float8 as epoch, own.definition,
    array(select r.shard from pgquorum.shard_role r where r.collection = w.name and r.role = 'replica'
      and not own.refill and n.number = $2 and ${isSoundSql}) as shards,
    ${behindSql(10)} as behind, ${behindSql(20)} as "farBehind",
    concat_ws(' ', ${fingerprintsSql('c.name = w.name')}, (select sum(s.synced) from pgquorum.source s),
      exists (select from pgquorum.resync), own.relation, own.table_schema, own.table_name,
      own.key_columns) as fingerprint
  from unnest($1::text[]) w (name) cross join pgquorum.node n
    left join pgquorum.collection own on own.name = w.name collate "C"`;

/** A transaction that stays open for longer keeps this node from being a source. */
const slotWithinMs = 20_000;

interface VersionTable {
  readonly collection: string;
  readonly keyOf: (tuple: Tuple) => KeyTexts;
}

export interface SourceOptions {
  readonly cluster: string;
  readonly node: ClusterNode;
  readonly client: pg.Client;
  readonly onWritten: (source: Source, collection: string, key: KeyTexts) => void;
  readonly onWatching: () => void;
  readonly onWaiting: (what: string) => void;
}

export class Source implements AsyncDisposable {
  /** Tells this connection from earlier ones to the same node. */
  readonly id = randomHex(4);
  readonly node: ClusterNode;
  readonly client: pg.Client;
  /** By collection. */
  offers: ReadonlyMap<string, SourceOffer> = new Map();
  /** From `watching` on, no write of the node is missed. */
  slot: 'none' | 'creating' | 'watching' = 'none';
  /** Since when the slot waits for a commit to become visible. All later writes wait behind it. */
  stalledSinceMs: number | null = null;
  /** Why the slot has failed. */
  failure: unknown = null;
  readonly #options: SourceOptions;
  readonly #catalog: OriginCatalog;
  readonly #ended = new AbortController();
  #watching: Promise<void> = Promise.resolve();
  /** The last snapshot that was read. */
  #snapshot: string | null = null;

  constructor(options: SourceOptions) {
    this.#options = options;
    this.node = options.node;
    this.client = options.client;
    this.#catalog = new OriginCatalog(options.client);
  }

  /** Aborts when the slot has failed, or when the source is not needed any more. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  async refresh(choices: TopicChoices): Promise<void> {
    const { cluster } = this.#options;
    const values = [Object.keys(choices), this.node.number];
    const { rows } = await this.client.query<Facts>({ name: 'table topic facts', text: factsSql, values });
    const offers = new Map<string, SourceOffer>();
    let isLoaded = false;
    for (const { collection, epoch, definition, shards, behind, farBehind, ...facts } of rows) {
      const { format } = choices[collection]!;
      const fingerprint = [format, epoch, facts.fingerprint].join(' ');
      const before = this.offers.get(collection);
      let table = before?.fingerprint === fingerprint ? before.table : null;
      if (table === null && definition !== null) {
        if (!isLoaded) await this.#catalog.reload();
        isLoaded = true;
        const published = this.#catalog.find(collection);
        // Somebody may have renamed the table or a key column by hand.
        if (published?.keyColumns.every((key) => published.columns.some(({ name }) => name === key)))
          table = new SourceTable({ cluster, format, published, definition, epoch });
      }
      const shardCount = definition?.shards ?? 0;
      offers.set(collection, {
        epoch,
        shardCount,
        shards: new Set(table && shards),
        behind,
        farBehind,
        table,
        format,
        fingerprint,
      });
    }
    this.offers = offers;
  }

  /** Creates the slot, unless there is one. */
  watch(): void {
    if (this.slot !== 'none') return;
    this.slot = 'creating';
    this.#watching = this.#watch().catch((cause: unknown) => {
      if (!this.signal.aborted) this.failure = cause;
      this.end();
    });
  }

  end(): void {
    this.#ended.abort();
  }

  async #watch(): Promise<void> {
    const { cluster, node, onWaiting, onWatching } = this.#options;
    const signal = AbortSignal.any([this.signal, timeoutSignal(slotWithinMs)]);
    const stream = new SlotStream({
      node: node.address,
      slot: followSlot(cluster, node.number, this.id),
      temporary: { node: node.address, signal, onWaiting },
      from: 0n,
      publication: null,
      confirmed: node,
      withApplied: true,
    });
    await stream.open();
    try {
      this.slot = 'watching';
      onWatching();
      await this.#follow(stream);
    } finally {
      await stream.close();
    }
  }

  async #follow(stream: SlotStream): Promise<void> {
    const tables = new Map<number, VersionTable | null>();
    const types = new Map<number, string>();
    let xid = 0;
    let position = 0n;
    while (!this.signal.aborted) {
      let sent = stream.poll();
      if (sent === null) {
        stream.setIdle(true);
        stream.confirm(position);
        sent = await stream.next(this.signal);
      }
      if (sent?.kind === 'keepalive') position = sent.lsn;
      const message = sent?.kind === 'data' ? parsePgoutput(sent.message) : null;
      if (message?.kind === 'begin') await this.#waitUntilVisible((xid = message.xid));
      else if (message?.kind === 'commit') stream.confirm((position = message.endLsn));
      else if (message?.kind === 'type') types.set(message.oid, message.name);
      else if (message?.kind === 'relation')
        tables.set(message.relation.id, await this.#versionTableOf(message.relation, types, xid));
      else if (message?.kind === 'row') {
        const table = tables.get(message.relationId);
        if (table && this.offers.has(table.collection))
          this.#options.onWritten(this, table.collection, table.keyOf(message.tuple));
      }
    }
  }

  /**
   * A commit is in the WAL before other sessions see it: for a moment, or for as long as a synchronous standby stalls.
   * Without this wait, the old row would be sent, and the new one never.
   */
  async #waitUntilVisible(xid: number): Promise<void> {
    if (this.#snapshot !== null && hasSeen(this.#snapshot, xid)) return;
    const isVisible = async (): Promise<boolean> => {
      const text = 'select pg_current_snapshot()::text as snapshot';
      const { rows } = await this.client.query<{ snapshot: string }>({ name: 'snapshot', text });
      return hasSeen((this.#snapshot = rows[0]!.snapshot), xid);
    };
    this.stalledSinceMs = monotonicMs();
    await until(isVisible, { everyMs: (pauses) => Math.min(2 ** pauses, 100), signal: this.signal });
    this.stalledSinceMs = null;
  }

  async #versionTableOf(
    relation: Relation,
    types: ReadonlyMap<number, string>,
    xid: number,
  ): Promise<VersionTable | null> {
    if (relation.schema !== 'pgquorum' || !relation.name.startsWith('version_')) return null;
    await this.#catalog.reloadFor(xid);
    const usage = await this.#catalog.usageOf(relation, types);
    if (usage.kind !== 'versions') return null;
    const { collection, table, keyAt } = usage;
    const partOf = (tuple: Tuple, at: number): string =>
      readKeyText(table.columns[at]!.type, tuple.message.subarray(tuple.startOf(at), tuple.endOf(at)));
    return { collection, keyOf: (tuple) => keyAt.map((at) => partOf(tuple, at)) };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.end();
    await this.#watching;
  }
}
