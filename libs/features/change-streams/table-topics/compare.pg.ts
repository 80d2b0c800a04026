/**
 * Compares a topic with the table, and marks each key that differs as dirty. It never sends: only the send loop reads
 * rows, so an older row cannot follow a newer one.
 *
 * The headers of the topic go into a temporary table on each source, so the memory of this process does not grow with
 * the table. They are compared in pages, so that no long snapshot holds back vacuum.
 */
import { addAbortListener } from 'node:events';
import type pg from 'pg';
import { keyText, type KeyTexts } from '#core/model/changes/change.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import { quoteName } from '#core/postgres/identifier.ts';
import { hasCondition, problemText } from '#core/postgres/sqlstate.ts';
import { NodeCopy, waitForRunningTransactions } from '#core/replication/index.pg.ts';
import { inVersions, keyColumnsSql, keyEqualsSql, shardOfKeySql } from '#core/tables/key-sql.ts';
import { keyPartTextsSql, keyTextSql } from '#core/tables/trigger.ts';
import type { DirtyKeys } from './dirty-keys.ts';
import { prepareSession, sourceConnection } from './source.pg.ts';
import { orderSql, type SourceTable } from './table.pg.ts';
import { TopicMisfit, type MessageHeaders, type TableTopic } from './topic.kafka.ts';

/** The shards that one node has, or publishes. */
export interface Share {
  readonly node: ClusterNode;
  readonly table: SourceTable;
  readonly shards: ReadonlySet<number>;
}

export interface CompareOptions {
  readonly cluster: string;
  readonly topic: TableTopic;
  readonly dirty: DirtyKeys;
  /** The sources, whose slots must exist. */
  readonly shares: readonly Share[];
  /** Returns the sound replicas that can be reached now. */
  readonly replicas: () => readonly Share[];
  readonly onWaiting: (what: string | null) => void;
  /** How many comparisons have failed before this one. */
  readonly failures: number;
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

/** After failures, the pages are shorter, because a page of large rows may take too long. */
const pageKeysOf = ({ failures }: CompareOptions): number => Math.ceil(2000 / 4 ** Math.min(failures, 3));

/** Resolves when the keys that differ are sent, and returns their number. */
export async function compare(options: CompareOptions): Promise<number> {
  const { topic, dirty, shares, onWaiting, signal } = options;
  await using stack = new AsyncDisposableStack();
  const parts: SourceComparison[] = [];
  for (const share of shares) {
    const { node } = share;
    const client = await connect(node.address, { ...sourceConnection, answerWithinMs: 60_000 });
    stack.defer(() => closeClient(client));
    stack.use(addAbortListener(signal, () => void closeClient(client)));
    // A transaction may have written before the slot began, or while its table was not published.
    await waitForRunningTransactions(client, signal, { node, onWaiting });
    parts.push(await SourceComparison.begin(client, share, options));
  }
  onWaiting(null);
  // A batch that was read from an earlier source must not arrive after the topic was read.
  await dirty.takenHaveEnded(signal);
  for await (const headers of topic.readHeaders(signal)) for (const part of parts) await part.store(headers);
  let differences = 0;
  for (const part of parts) differences += await part.markDifferences();
  await dirty.foundAreSent(signal);
  return differences;
}

/** `differs` is false only for the last key of a page. */
type PageRow = [differs: boolean, topicIsAhead: boolean, ...key: string[]];

class SourceComparison {
  readonly #client: pg.Client;
  readonly #share: Share;
  readonly #options: CompareOptions;
  /** The key columns of the temporary table, which have the types and collations of those of the version table. */
  readonly #stored: SourceTable['keyed'];

  static async begin(client: pg.Client, share: Share, options: CompareOptions): Promise<SourceComparison> {
    const part = new SourceComparison(client, share, options);
    const columns = keyColumnsSql(part.#stored);
    await prepareSession(client);
    // Only this comparison waits if the table is being altered.
    await client.query(`set lock_timeout = 30000;
      create temporary table topic (${columns}, __order, __hash) as
        select ${keyColumnsSql(inVersions(share.table.keyed))}, '' collate "C", '' collate "C"
        from ${share.table.versions} with no data;
      alter table pg_temp.topic add primary key (${columns})`);
    return part;
  }

  private constructor(client: pg.Client, share: Share, options: CompareOptions) {
    this.#client = client;
    this.#share = share;
    this.#options = options;
    this.#stored = { key: share.table.keyed.key.map(({ type }, at) => ({ name: `k${at}`, type })) };
  }

  get #hasAllShards(): boolean {
    return this.#share.shards.size === this.#share.table.definition.shards;
  }

  /** Keeps the last message of each key. */
  async store(headers: readonly MessageHeaders[]): Promise<void> {
    const { table, shards } = this.#share;
    const own = headers.filter(({ key }) => this.#hasAllShards || shards.has(shardOf(key, table.definition)));
    const last = [...new Map(own.map((message) => [message.key, message])).values()];
    if (last.length === 0) return;
    const { key } = this.#stored;
    const parts = key.map(
      ({ type }, at) => `(${key.length === 1 ? 'u.key' : `u.key::json ->> ${at}`})::${type}`,
    );
    await this.#client
      .query(
        `insert into pg_temp.topic select ${parts.join(', ')}, u.version, u.hash
        from unnest($1::text[], $2::text[], $3::text[]) u (key, version, hash)
        on conflict (${keyColumnsSql(this.#stored)})
        do update set __order = excluded.__order, __hash = excluded.__hash`,
        [last.map((message) => message.key), last.map(({ order }) => order), last.map(({ hash }) => hash)],
      )
      .catch((cause: unknown) => {
        // For example, a label of the key's enum was renamed.
        if (!hasCondition(cause, 'any_data_exception')) throw cause;
        throw new TopicMisfit(
          this.#options.topic.name,
          `has a key that the table cannot have: ${problemText(cause)}`,
        );
      });
  }

  /** Visits each key once: first those with a row, then those with only a version, then those only in the topic. */
  async markDifferences(): Promise<number> {
    const { rows, versions, keyed } = this.#share.table;
    const passes = [
      { from: rows, keyed, only: 'true' },
      { from: versions, keyed: inVersions(keyed), only: 't.tableoid is null' },
      { from: 'pg_temp.topic', keyed: this.#stored, only: 't.tableoid is null and v.tableoid is null' },
    ];
    let differences = 0;
    for (const pass of passes)
      for (let after: KeyTexts = []; ;) {
        const text = this.#pageSql(pass, after.length > 0);
        const page = await this.#client.query<PageRow>({ text, values: [...after], rowMode: 'array' });
        if (page.rows.length === 0) break;
        const keyOf = (row: PageRow): KeyTexts => row.slice(2) as string[];
        const differing = page.rows.filter(([differs]) => differs);
        await this.#mergeFromPeers(differing.filter(([, topicIsAhead]) => topicIsAhead).map(keyOf));
        await this.#options.dirty.markFound(differing.map(keyOf), this.#options.signal);
        differences += differing.length;
        after = keyOf(page.rows.at(-1)!);
      }
    return differences;
  }

  /**
   * A delete in the topic needs no version on the source, because tombstones are purged. But a tombstone needs its
   * delete in the topic: a sink may have read an insert that the topic has lost.
   */
  #pageSql(pass: { from: string; keyed: SourceTable['keyed']; only: string }, hasStart: boolean): string {
    const { table, shards } = this.#share;
    const stored = this.#stored;
    const columns = keyColumnsSql(pass.keyed);
    const start = stored.key.map(({ type }, at) => `$${at + 1}::text::${type}`).join(', ');
    const inPage = (of: SourceTable['keyed'], alias: string): string =>
      keyEqualsSql(of, alias, (at) => `p.${quoteName(`k${at}`)}`);
    const shard = shardOfKeySql(keyTextSql(stored, 'p.'), table.definition);
    const isOwn = this.#hasAllShards ? 'true' : `${shard} = any ('{${[...shards].join()}}')`;
    const order = `${orderSql} collate "C"`;
    return `with p (${keyColumnsSql(stored)}) as materialized (
        select ${columns} from ${pass.from} ${hasStart ? `where (${columns}) > (${start})` : ''}
        order by ${columns} limit ${pageKeysOf(this.#options)}
      ), compared as materialized (
        select p.*, m.__order > ${order} as is_ahead, case
          when not (${pass.only} and ${isOwn}) then false
          when m.__hash is null then true
          when t.tableoid is null and v.tableoid is null then m.__hash <> ''
          else m.__order <> ${order} or m.__hash <> ${table.hashSql} end as differs
        from p left join ${table.rows} t on ${inPage(table.keyed, 't')}
          left join ${table.versions} v on ${inPage(inVersions(table.keyed), 'v')}
          left join pg_temp.topic m on ${inPage(stored, 'm')}
      )
      select c.differs, c.is_ahead is true, ${keyPartTextsSql(stored, 'c.')} from (
        select *, lead(false, 1, true) over (order by ${keyColumnsSql(stored)}) as is_last from compared
      ) c where c.differs or c.is_last order by ${keyColumnsSql(stored, 'c.')}`;
  }

  /**
   * The topic has a newer write than the source. An earlier source had it, so another replica probably has it too.
   * Without this step, the sinks would get the older row or a delete, although the write was acknowledged.
   */
  async #mergeFromPeers(keys: readonly KeyTexts[]): Promise<void> {
    const { cluster, replicas, logger, signal } = this.#options;
    const { node: target, table } = this.#share;
    for (const { node: source, shards } of replicas()) {
      const held = keys.filter((key) => shards.has(shardOf(keyText(key), table.definition)));
      if (source.name === target.name || held.length === 0) continue;
      await using copy = await NodeCopy.open({ cluster, source, target, logger, signal });
      for await (const _ of copy.keys(table.collection, held));
    }
  }
}
