/** One node in a verification. Reads digests, keys and views of a collection's shards over a connection of its own. */
import type pg from 'pg';
import { TargetCatalog } from '../apply/target/target.pg.ts';
import type { TargetTable } from '../apply/target/target-table.ts';
import { keyText, type KeyTexts } from '../../model/changes/change.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import { absentView, type BucketDigest, type KeyView } from './compare.ts';
import {
  comparedColumns,
  digestsSql,
  firstKeySql,
  keysSql,
  unversionedRecordsSql,
  unversionedSql,
  viewsSql,
} from './digest-sql.ts';

/** The timeout is long, because reading a large table takes long. TCP keepalives detect a dead node earlier. */
const answerWithinMs = 3_600_000;
/** Give up on a table that stays locked, for example by a rewrite, so that the other collections are still verified. */
const lockTimeoutMs = 10_000;

/** Shard -> clock of its purge horizon. */
export type Horizons = ReadonlyMap<number, Clock>;

export interface VerifyNodeOptions {
  readonly node: ClusterNode;
  readonly collection: string;
  readonly deep: boolean;
  readonly signal: AbortSignal;
  /** Whether the node is compared for shards that it is still joining. */
  readonly withJoining?: boolean;
}

interface ViewRow {
  place: number;
  origin: number | null;
  counter: string | null;
  hlc: string | null;
  deleted: boolean | null;
  seen: Clock | null;
  purged: boolean;
  version_hash: string | null;
  present: boolean;
  row_hash: string | null;
  losers: string | null;
}

export class VerifyNode {
  readonly node: ClusterNode;
  readonly table: TargetTable;
  readonly client: pg.Client;
  readonly #deep: boolean;
  readonly #withJoining: boolean;
  /** The node is still joining the cluster, so data that it lacks does not count as a difference. */
  readonly joining: boolean;
  readonly #roles: ReadonlyMap<number, string>;
  #horizons = '{}';

  private constructor(
    options: VerifyNodeOptions,
    client: pg.Client,
    found: { table: TargetTable; roles: ReadonlyMap<number, string>; joining: boolean },
  ) {
    this.node = options.node;
    this.client = client;
    this.#deep = options.deep;
    this.#withJoining = options.withJoining ?? false;
    this.table = found.table;
    this.#roles = found.roles;
    this.joining = found.joining;
  }

  static async open(options: VerifyNodeOptions): Promise<VerifyNode> {
    const { node, collection, deep, signal } = options;
    const client = await connect(node.address, { application: 'pgquorum verify', answerWithinMs });
    const close = (): void => void closeClient(client);
    signal.addEventListener('abort', close, { once: true });
    try {
      signal.throwIfAborted();
      await client.query(`set lock_timeout = ${lockTimeoutMs}`);
      const table = await new TargetCatalog(client).table(collection);
      if (deep) await refuseHidden(client, table, node.name);
      const roles = await client.query<{ shard: number; role: string }>(
        'select shard, role from pgquorum.shard_role where collection = $1',
        [collection],
      );
      const state = await client.query<{ joining: boolean }>(
        'select joining_since is not null as joining from pgquorum.node',
      );
      return new VerifyNode(options, client, {
        table,
        joining: state.rows[0]!.joining,
        roles: new Map(roles.rows.map((row) => [row.shard, row.role])),
      });
    } catch (cause) {
      await closeClient(client);
      throw cause;
    } finally {
      signal.removeEventListener('abort', close);
    }
  }

  get name(): string {
    return this.node.name;
  }

  /**
   * Whether the node takes part in comparisons of the shard. A node that is giving up a shard does not: its keys are
   * deleted one by one, after the replicas have them.
   */
  holds(shard: number): boolean {
    const role = this.shardRoleOf(shard);
    return !this.joining && (role === 'replica' || (role === 'joining' && this.#withJoining));
  }

  shardRoleOf(shard: number): string {
    return this.#roles.get(shard) ?? 'none';
  }

  /** Whether the node's role for the shard has changed since this connection was opened. */
  async hasMoved(shard: number): Promise<boolean> {
    const { rows } = await this.client.query<{ role: string }>(
      'select role from pgquorum.shard_role where collection = $1 and shard = $2',
      [this.table.collection, shard],
    );
    return (rows[0]?.role ?? 'none') !== this.shardRoleOf(shard);
  }

  /** The names and types of the compared columns, as text. */
  get columns(): string {
    return comparedColumns(this.table)
      .map((column) => `${column.name} ${column.type}`)
      .join(', ');
  }

  async readHorizons(): Promise<Horizons> {
    const { rows } = await this.client.query<{ shard: number; clock: Clock }>(
      'select shard, clock from pgquorum.horizon where collection = $1 ',
      [this.table.collection],
    );
    return new Map(rows.map(({ shard, clock }) => [shard, clock]));
  }

  /** Sets the horizons for all further reads. They must be the same on all nodes. */
  useHorizons(horizons: Horizons): void {
    this.#horizons = JSON.stringify(Object.fromEntries(horizons));
  }

  async digests(shards: readonly number[]): Promise<BucketDigest[]> {
    const { rows } = await this.client.query<BucketDigest & pg.QueryResultRow>(
      digestsSql(this.table, this.#deep),
      [this.#horizons, shards],
    );
    return rows;
  }

  /**
   * Returns the keys of some buckets of a shard, in key order. `text` is equal on two nodes if they have the same state
   * of the key.
   */
  async keys(
    place: { readonly shard: number; readonly buckets: readonly number[] },
    bounds: { readonly after: KeyTexts | null; readonly upTo: KeyTexts | null; readonly limit: number },
  ): Promise<{ key: KeyTexts; text: string }[]> {
    const { after, upTo, limit } = bounds;
    const { rows } = await this.client.query<string[]>({
      text: keysSql(this.table, { deep: this.#deep, after: after !== null, upTo: upTo !== null }),
      values: [this.#horizons, place.shard, place.buckets, limit, ...(after ?? []), ...(upTo ?? [])],
      rowMode: 'array',
    });
    return rows.map((row) => ({ key: row.slice(0, -1), text: row.at(-1)! }));
  }

  async firstOf(keys: readonly KeyTexts[]): Promise<KeyTexts> {
    const { rows } = await this.client.query<string[]>({
      text: firstKeySql(this.table),
      values: this.#arrays(keys),
      rowMode: 'array',
    });
    return rows[0]!;
  }

  /** Key text -> what this node has of the key. */
  async views(keys: readonly KeyTexts[]): Promise<Map<string, KeyView>> {
    const { rows } = await this.client.query<ViewRow & pg.QueryResultRow>(viewsSql(this.table, this.#deep), [
      this.#horizons,
      ...this.#arrays(keys),
    ]);
    return new Map(rows.map((row) => [keyText(keys[row.place - 1]!), viewOf(row)]));
  }

  async unversioned(limit: number): Promise<{ key: KeyTexts; shard: number }[]> {
    const { rows } = await this.client.query<unknown[]>({
      text: unversionedSql(this.table),
      values: [limit],
      rowMode: 'array',
    });
    return rows.map((row) => ({ key: row.slice(0, -1) as string[], shard: row.at(-1) as number }));
  }

  /** Keys that have open conflict records but no version. */
  async unversionedRecords(
    place: { readonly shard: number; readonly buckets: readonly number[] },
    limit: number,
  ): Promise<KeyTexts[]> {
    const { rows } = await this.client.query<{ key: KeyTexts }>(unversionedRecordsSql(this.table), [
      place.shard,
      place.buckets,
      limit,
    ]);
    return rows.map((row) => row.key);
  }

  #arrays(keys: readonly KeyTexts[]): string[][] {
    return this.table.key.map((_, at) => keys.map((key) => key[at]!));
  }

  async close(): Promise<void> {
    await closeClient(this.client);
  }
}

function viewOf(row: ViewRow): KeyView {
  if (row.origin === null)
    return { ...absentView, present: row.present, rowHash: row.row_hash, losers: row.losers ?? '' };
  return {
    version: { dot: `${row.origin}.${row.counter}`, hlc: row.hlc!, deleted: row.deleted! },
    seen: row.seen!,
    purged: row.purged,
    versionHash: row.version_hash,
    losers: row.losers ?? '',
    present: row.present,
    rowHash: row.row_hash,
  };
}

async function refuseHidden(client: pg.Client, table: TargetTable, node: string): Promise<void> {
  const { rows } = await client.query<{ hidden: boolean }>(
    'select row_security_active($1::regclass) as hidden',
    [quoteTable({ schema: table.schema, name: table.table })],
  );
  if (rows[0]!.hidden)
    throw new PgquorumError(
      'schema_drift',
      `row-level security may hide rows of ${table.schema}.${table.table} on ${node}, and the verification ` +
        'would report them as missing',
    );
}
