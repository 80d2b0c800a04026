/**
 * Deletes what a node has of a shard that it does not hold: after the shard was moved away, or after a copy of it
 * was cancelled.
 *
 * A state is deleted only after every replica in the shard's entry of the shard map, both the old and the next
 * replicas, has seen every write of the key that this node has seen. Each of them must also have the role `replica` or
 * `joining`, under the same epoch that this node knows. A majority would be enough for durability. But when a part of
 * the log must be read again, the state may be read from any replica, and must be found there. If a replica is
 * unreachable, nothing is deleted. That does no harm, because no gateway reads the shard from this node.
 *
 * This is not a delete by a user. If the role may switch off users' triggers and foreign keys, they do not run, as for
 * everything that replication writes.
 *
 * The row is locked before the version, as users' statements do, and both are deleted only if the state is still the
 * one that was checked. No tombstone is created and nothing is published. If the key is written here again, it starts
 * anew: its dots come from the node's sequence, so no dot is used twice. The new write must still have a later time
 * than the deleted state. So a state with a time in the future (from a wrong clock) stays until that time has passed.
 */
import type pg from 'pg';
import { confirmedSql } from '../../changelog/index.pg.ts';
import { isLockConflict } from '../../postgres/classify.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import { causedRows } from '../apply/transaction/caused-changes.ts';
import { RowsStillReferenced } from '../apply/target/outcomes.ts';
import { touchedSql, watchSql } from '../apply/transaction/statements.ts';
import { keyText } from '../../model/changes/change.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { hasGivenKeySql, inVersions, keyColumnsSql } from '../../tables/key-sql.ts';
import { keyPartTextsSql, versionTable } from '../../tables/trigger.ts';
import { hasCode } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { becomeReplica } from '../../postgres/rights.pg.ts';
import { classifySqlState, sqlStateOf } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { includes, type Clock } from '../../model/clocks/clock.ts';
import { assignedTo, type ShardEntry, type ShardRole } from '../../model/shards/entry.ts';
import { readHorizon } from './horizon.pg.ts';

export interface CleanOptions {
  readonly client: pg.Client;
  readonly table: CollectionTable;
  /** The shard's entry in the map, as this node knows it. */
  readonly entry: ShardEntry;
  /** Returns a connection to a replica of the shard by its name, or null if the replica is unreachable. */
  readonly replica: (name: string) => Promise<pg.Client | null>;
  readonly limit?: number;
  /** The node will never take writes again, so states with a time in the future are deleted too. */
  readonly isPermanent?: boolean;
  readonly signal?: AbortSignal;
}

export interface KeptRows {
  rows: number;
  /** The reason why the first of them was kept. */
  reason: unknown;
}

export interface CleanResult {
  readonly keys: number;
  /** Rows that every replica has, but that a foreign key or a user's trigger keeps from being deleted. */
  readonly kept: Readonly<KeptRows>;
  /** Whether nothing is left except the rows in `kept`. */
  readonly empty: boolean;
}

/** A state on this node. */
export interface LocalState {
  readonly key: readonly string[];
  readonly origin: number;
  readonly counter: string;
  readonly seen: Clock;
  readonly seenText: string;
}

const limitDefault = 500;
const lockTimeoutMs = 300;

export async function cleanShard(options: CleanOptions): Promise<CleanResult> {
  const { table, entry, client, isPermanent = false } = options;
  const limit = options.limit ?? limitDefault;
  const condition = isPermanent ? 'true' : 'v.hlc <= pgquorum.now_hlc()';
  const removal = { client, table, mayDelete: () => holdsNothing(client, entry, 'share') };
  let keys = 0;
  const kept: KeptRows = { rows: 0, reason: null };
  for (let after: readonly string[] | null = null; ;) {
    options.signal?.throwIfAborted();
    const page = await readPage(client, { table, shard: entry.shard, after, limit, condition });
    if (page.length === 0) break;
    const covered = await coveredBy(options, page);
    if (covered === null) return { keys, kept, empty: false };
    if (covered.length > 0) {
      keys += await removeStates(removal, covered, kept);
      failpoint('shard-keys-cleaned');
    }
    if (page.length < limit) break;
    after = page.at(-1)!.key;
  }
  return { keys, kept, empty: await finish(options, kept.rows) };
}

export const keyArrays = (
  table: CollectionTable,
  keys: readonly { readonly key: readonly string[] }[],
): string[][] => table.key.map((_, at) => keys.map(({ key }) => key[at]!));
/** Returns SQL for the keys of `keyArrays` as a relation `u`, with their positions. */
export const wantedKeys = (table: CollectionTable): string =>
  `${wanted(table)}) with ordinality u(${table.key.map((_, at) => `k${at}`).join(', ')}, place)`;
const wanted = (table: CollectionTable): string =>
  `unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')}`;

/** Reads states of a shard in key order, after the key `after`. */
export async function readPage(
  client: pg.Client,
  page: {
    readonly table: CollectionTable;
    readonly shard: number;
    readonly after: readonly string[] | null;
    readonly limit: number;
    /** SQL condition on the version `v`. */
    readonly condition: string;
  },
): Promise<LocalState[]> {
  const { table, shard, after, limit, condition } = page;
  const keys = keyColumnsSql(inVersions(table), 'v.');
  const behind =
    after === null
      ? ''
      : ` and (${keys}) > (${table.key.map(({ type }, at) => `$${at + 3}::text::${type}`).join(', ')})`;
  const { rows } = await client.query<unknown[]>({
    text: `select ${keyPartTextsSql(inVersions(table), 'v.')}, v.origin, v.counter::text,
      coalesce(v.seen, v.clock)::text from ${versionTable(table)} v where v.shard = $1 and ${condition}${behind}
      order by ${keys} limit $2`,
    values: [shard, limit, ...(after ?? [])],
    rowMode: 'array',
  });
  return rows.map((row) => {
    const [origin, counter, seenText] = row.slice(-3) as [number, string, string];
    return {
      key: row.slice(0, -3) as string[],
      origin,
      counter,
      seenText,
      seen: JSON.parse(seenText) as Clock,
    };
  });
}

/**
 * Returns the states that all replicas of the shard have. Returns null if a replica is unreachable or knows another
 * shard map.
 */
async function coveredBy(options: CleanOptions, page: readonly LocalState[]): Promise<LocalState[] | null> {
  const { table, entry } = options;
  let covered = [...page];
  for (const name of assignedTo(entry)) {
    const replica = await options.replica(name);
    if (replica === null) return null;
    const { rows } = await replica.query<{ role: ShardRole; epoch: string }>(
      'select role, epoch::text as epoch from pgquorum.shard_role where collection = $1 and shard = $2',
      [entry.collection, entry.shard],
    );
    const role = rows[0]?.role;
    if (Number(rows[0]?.epoch) !== entry.epoch || (role !== 'replica' && role !== 'joining')) return null;
    const seen = await replica.query<{ place: number; seen: Clock }>(
      `select u.place::int as place, coalesce(v.seen, v.clock) as seen from ${wantedKeys(table)}
        join ${versionTable(table)} v on ${hasGivenKeySql(inVersions(table), 'v')}`,
      keyArrays(table, covered),
    );
    await waitFlushed(replica);
    const has = new Map(seen.rows.map((row) => [row.place - 1, row.seen]));
    // If this node was restored, it may have keys that the replica has purged. Those count as covered by its horizon.
    const horizon = await readHorizon(replica, { table, shard: entry.shard });
    const purged = role === 'replica' && horizon !== null && horizon.hlc > 0n ? horizon.clock : {};
    covered = covered.filter((key, at) => includes(has.get(at) ?? purged, key.seen));
    if (covered.length === 0) return [];
  }
  return covered;
}

/**
 * Returns whether the shard's data may still be deleted here. Call this in the transaction that deletes it. Returns
 * false if this node holds the shard again. Also returns false while the node may have been restored from a backup: its
 * new writes would reuse old dots, so it would look as if the replicas had seen them.
 */
async function holdsNothing(
  client: pg.Client,
  entry: ShardEntry,
  lock: 'share' | 'update',
): Promise<boolean> {
  const { rows } = await client.query<{ role: ShardRole; epoch: string }>(
    `select r.role, r.epoch::text as epoch from pgquorum.shard_role r, pgquorum.node n
     where r.collection = $1 and r.shard = $2 and ${confirmedSql} and n.former is null for ${lock} of r`,
    [entry.collection, entry.shard],
  );
  const role = rows[0]?.role;
  return Number(rows[0]?.epoch) === entry.epoch && (role === 'leaving' || role === 'none');
}

const asApplier = { settings: { 'pgquorum.apply': 'on', lock_timeout: lockTimeoutMs } };

/** Runs `work` in a transaction with a short lock timeout. Returns `otherwise` if it meets a lock. */
async function unlessLocked<T>(client: pg.Client, otherwise: T, work: () => Promise<T>): Promise<T> {
  try {
    return await transactionWith(client, asApplier, work);
  } catch (cause) {
    if (isLockConflict(cause)) return otherwise;
    throw cause;
  }
}

export interface Removal {
  readonly client: pg.Client;
  readonly table: CollectionTable;
  /** Called in the transaction that deletes the states. If it returns false, nothing is deleted. */
  readonly mayDelete: () => Promise<boolean>;
}

/**
 * Deletes states on this node only: no tombstone is created and nothing is published. Returns the number of deleted
 * states. States that are locked, or were written meanwhile, stay. A state that cannot be deleted is counted in `kept`,
 * and the other states are still deleted.
 */
export async function removeStates(
  removal: Removal,
  keys: readonly LocalState[],
  kept: KeptRows,
): Promise<number> {
  try {
    return await remove(removal, keys);
  } catch (cause) {
    // These errors occur only if the role may not switch off users' triggers.
    const isRefused =
      cause instanceof RowsStillReferenced ||
      hasCode(cause, 'schema_drift') ||
      ['wait-for-other', 'poison'].includes(classifySqlState(sqlStateOf(cause) ?? ''));
    if (!isRefused) throw cause;
    if (keys.length === 1) {
      kept.rows += 1;
      kept.reason ??= cause;
      return 0;
    }
    const middle = keys.length >> 1;
    const first = await removeStates(removal, keys.slice(0, middle), kept);
    return first + (await removeStates(removal, keys.slice(middle), kept));
  }
}

async function remove({ client, table, mayDelete }: Removal, keys: readonly LocalState[]): Promise<number> {
  const rows = quoteTable({ schema: table.schema, name: table.table });
  const names = table.key.map((_, at) => `k${at}`).join(', ');
  const arrays = keyArrays(table, keys);
  return unlessLocked(client, 0, async () => {
    if (!(await mayDelete())) return 0;
    await becomeReplica(client, 'local');
    await client.query(
      `select from ${rows} t join ${wanted(table)}) u(${names}) on ${hasGivenKeySql(table, 't')}
        order by ${keyColumnsSql(table, 't.')} for update of t`,
      arrays,
    );
    const width = table.key.length;
    const locked = await client.query<unknown[]>({
      text: `select ${keyPartTextsSql(inVersions(table), 'v.')}, v.origin, v.counter::text,
        coalesce(v.seen, v.clock)::text from ${versionTable(table)} v join ${wanted(table)}) u(${names}) on
        ${hasGivenKeySql(inVersions(table), 'v')} order by ${keyColumnsSql(inVersions(table), 'v.')} for update of v`,
      values: arrays,
      rowMode: 'array',
    });
    // Delete only states that have not changed since they were read. The next pass checks the others.
    const same = new Set(locked.rows.map((row) => JSON.stringify(row)));
    const still = keys.filter(({ key, origin, counter, seenText }) =>
      same.has(JSON.stringify([...key, origin, counter, seenText])),
    );
    if (still.length === 0) return 0;
    const values = keyArrays(table, still);
    const from = `using ${wanted(table)}) u(${names}) where`;
    await client.query(watchSql);
    await client.query(`delete from ${rows} t ${from} ${hasGivenKeySql(table, 't')}`, values);
    await checkTouched(client, table.collection, still);
    const gone = await client.query(
      `delete from ${versionTable(table)} v ${from} ${hasGivenKeySql(inVersions(table), 'v')}`,
      values,
    );
    await client.query(
      `delete from pgquorum.conflict c where c.collection = $${width + 1}
        and c.key in (select ${width === 1 ? 'u.k0' : `pgquorum.key_text(${names})`} from ${wanted(table)})
        u(${names}))`,
      [...values, table.collection],
    );
    return gone.rowCount ?? 0;
  });
}

/**
 * Throws if a foreign key or a trigger has changed other rows during the delete. This node may continue to hold those
 * rows. Their change would have no version, and no other node would get it.
 */
async function checkTouched(
  client: pg.Client,
  collection: string,
  gone: readonly LocalState[],
): Promise<void> {
  const { rows } = await client.query<{ touched: string }>(touchedSql);
  const watched = { collection, kind: 'remove' as const, acting: true, report: rows[0]!.touched };
  const removed = new Set(gone.map(({ key }) => keyText(key)));
  for (const other of causedRows([watched], new Map([[collection, { removed, upserted: new Set() }]])).keys())
    throw new RowsStillReferenced(`rows of ${other} refer to rows that would be deleted`);
}

/**
 * Called after all states of the shard on this node were checked. The node's role for the shard changes from `leaving`
 * to `none`. States that had to stay are cleaned up later. Returns whether at most `kept` states are left.
 */
async function finish({ client, table, entry }: CleanOptions, kept: number): Promise<boolean> {
  return unlessLocked(client, false, async () => {
    if (!(await holdsNothing(client, entry, 'update'))) return false;
    await client.query(
      `update pgquorum.shard_role set role = 'none' where collection = $1 and shard = $2 and role = 'leaving'`,
      [entry.collection, entry.shard],
    );
    const left = await client.query(`select from ${versionTable(table)} v where v.shard = $1 limit $2`, [
      entry.shard,
      kept + 1,
    ]);
    if (left.rows.length > 0) return left.rows.length <= kept;
    // The remaining conflict records belong to keys without a version. The replicas have these records, or will get
    // them from the change logs that they read.
    await client.query(`delete from pgquorum.conflict c where c.collection = $1 and c.shard = $2`, [
      entry.collection,
      entry.shard,
    ]);
    return true;
  });
}

/** Returns shards that this node does not hold but still has data of, or that it is leaving. */
export async function shardsToClean(client: pg.Client, table: CollectionTable): Promise<number[]> {
  const { rows } = await client.query<{ shard: number }>(
    `select r.shard from pgquorum.shard_role r where r.collection = $1
      and (r.role = 'leaving' or r.role = 'none'
      and exists (select from ${versionTable(table)} v where v.shard = r.shard)) order by r.shard`,
    [table.collection],
  );
  return rows.map((row) => row.shard);
}
