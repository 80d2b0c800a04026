/**
 * Folds keys of one collection on their node, in one short transaction that yields to all others. The decision was
 * made without locks, so it is checked again on the locked states. For example, another node may have executed the same
 * request, which then has more dots.
 *
 * A fold changes the state of a key. It has a dot of its own and is published like an operation. It does not change
 * `ops`, because a delete does not need to know of it.
 */
import type pg from 'pg';
import type { CollectionTable } from '../../collections/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { CrdtFields } from '../../model/crdt/field.ts';
import { fold } from '../../model/crdt/fold.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { remember, type Remembered } from './members.pg.ts';
import { hasUnfolded, isCaughtUpWith, isSeenByAll, type Snapshots } from './stability.ts';
import { keyArrays, lockRowsSql, lockStatesSql, unlistSql, writeStatesSql } from './statements.ts';

export interface FoldKey {
  readonly key: string;
  readonly snapshots: Snapshots;
  /** Requests that all other members remember now. Empty: only check whether the key has anything left to fold. */
  readonly remembered: readonly Remembered[];
}

export interface FoldKeysOptions {
  readonly table: CollectionTable;
  readonly fields: CrdtFields;
  readonly me: NodeNumber;
}

export interface StateRow {
  readonly place: number;
  readonly number: number;
  readonly seen: Clock;
  readonly crdt: CrdtState;
  readonly deleted: boolean;
}

/** How long to wait for a locked key. */
const lockTimeoutMs = 200;

const byIndex = { settings: { enable_seqscan: 'off' } };

interface FoldedKey {
  readonly key: string;
  readonly crdt: CrdtState;
  readonly seen: Clock;
}

export interface FoldedKeys {
  readonly changed: number;
  /** Keys that should be folded but were locked by others. */
  readonly locked: readonly FoldKey[];
}

/** Skips locked keys. */
export function foldKeys(
  client: pg.Client,
  keys: readonly FoldKey[],
  options: FoldKeysOptions,
): Promise<FoldedKeys> {
  return transactionWith(client, byIndex, () => foldLocked(client, keys, { ...options, skip: true }));
}

/**
 * Waits a short time for the locks of one key. It must be only one: a session that holds one key and waits for another
 * could cause a deadlock.
 */
export async function foldAwaitingLock(
  client: pg.Client,
  key: FoldKey,
  options: FoldKeysOptions,
): Promise<number> {
  const withLockTimeout = { settings: { ...byIndex.settings, lock_timeout: lockTimeoutMs } };
  try {
    const done = await transactionWith(client, withLockTimeout, () =>
      foldLocked(client, [key], { ...options, skip: false }),
    );
    return done.changed;
  } catch (cause) {
    if (hasCondition(cause, 'lock_not_available')) return 0; // the next pass tries again
    throw cause;
  }
}

async function foldLocked(
  client: pg.Client,
  keys: readonly FoldKey[],
  options: FoldKeysOptions & { readonly skip: boolean },
): Promise<FoldedKeys> {
  const { table, me, skip } = options;
  const arrays = keyArrays(
    table,
    keys.map((one) => one.key),
  );
  // Lock the row, then its version, as users' statements and apply do.
  const rows = await client.query<{ place: number }>(lockRowsSql(table, skip), arrays);
  const living = new Set(rows.rows.map((row) => row.place));
  const states = await client.query<StateRow>(lockStatesSql(table, skip), arrays);
  const folded: FoldedKey[] = [];
  const done: string[] = [];
  for (const row of states.rows) {
    if (row.number !== (me as number))
      throw new PgquorumError(
        'node_misfit',
        `the number of this node has changed from ${me} to ${row.number}`,
      );
    const one = keys[row.place - 1]!;
    const crdt = living.has(row.place) && !row.deleted ? foldOne(row, one, options) : row.crdt;
    if (crdt !== row.crdt) folded.push({ key: one.key, crdt, seen: row.seen });
    // Decided under the lock that operations also hold when they add a key to the list.
    if (!hasUnfolded(crdt, me)) done.push(one.key);
  }
  if (folded.length > 0) {
    await write(client, folded, options);
    const changed = new Set(folded.map((one) => one.key));
    const requests = keys.flatMap((one) => (changed.has(one.key) ? one.remembered : []));
    await remember(client, { collection: table.collection, origin: me, requests });
  }
  if (done.length > 0) await client.query(unlistSql, [table.collection, done]);
  const reached = new Set(states.rows.filter((row) => living.has(row.place)).map((row) => row.place));
  const locked = keys.filter((one, at) => one.remembered.length > 0 && !reached.has(at + 1));
  return { changed: folded.length, locked };
}

function foldOne(
  { seen, crdt }: StateRow,
  { snapshots, remembered }: FoldKey,
  { fields, me }: FoldKeysOptions,
): CrdtState {
  if (remembered.length === 0 || !isCaughtUpWith(seen, snapshots)) return crdt;
  const known = new Set(remembered.map((one) => one.request));
  return fold({
    state: crdt,
    fields,
    me,
    stable: (request, at) => known.has(request) && isSeenByAll(at, snapshots),
  });
}

async function write(
  client: pg.Client,
  folded: readonly FoldedKey[],
  { table, me }: FoldKeysOptions,
): Promise<void> {
  const counters = await drawCounters(client, folded, me);
  const written = await client.query(writeStatesSql(table), [
    ...keyArrays(
      table,
      folded.map((one) => one.key),
    ),
    folded.map((one) => JSON.stringify(one.crdt)),
    folded.map((one, at) => JSON.stringify({ ...one.seen, [me]: counters[at]! })),
  ]);
  if (written.rowCount !== folded.length)
    throw new PgquorumError(
      'invariant_broken',
      `${written.rowCount} of ${folded.length} locked keys of ${table.collection} were folded`,
    );
}

/**
 * Draws one counter per key, higher than any counter of this node that the keys have seen. The sequence may have been
 * set back.
 */
async function drawCounters(
  client: pg.Client,
  folded: readonly FoldedKey[],
  me: NodeNumber,
): Promise<number[]> {
  const lastOwn = Math.max(...folded.map((one) => one.seen[me] ?? 0));
  const draw = async (): Promise<number[]> => {
    const drawn = await client.query<{ counter: string }>(
      `select nextval('pgquorum.dot')::text as counter from generate_series(1, $1)`,
      [folded.length],
    );
    return drawn.rows.map((row) => Number(row.counter));
  };
  const first = await draw();
  if (Math.min(...first) > lastOwn) return first;
  await client.query('select pgquorum.advance_dot($1)', [lastOwn]);
  return draw();
}
