/**
 * Compacts CRDT counters on one node. It "folds" the increments that came with a request id: their amounts are added to
 * the node's own total, and their ids are removed. Each pass takes one page of the keys in pgquorum.unfolded. The rule
 * is in stability.ts. The compactor takes snapshots of what the other members have seen, keeps them until this node has
 * caught up with them, and makes all members remember a request before it is folded.
 *
 * Before the fold, an increment is stored under the id of its request. After the fold, it is part of the node's total
 * (its cell). From then on only pgquorum.request knows the id, on every member, for as long as requests are remembered.
 * Two compactors of one node do no harm, because they lock the states.
 */
import type pg from 'pg';
import { confirmedSql } from '../../changelog/index.pg.ts';
import { readCollection } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { hasGivenKeySql, inVersions, keyColumnsSql } from '../../tables/key-sql.ts';
import { versionTable } from '../../tables/trigger.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import type { CrdtFields } from '../../model/crdt/field.ts';
import { fold, foldable, lowestOrigin } from '../../model/crdt/fold.ts';
import { incarnationsOf, type CrdtState } from '../../model/crdt/state.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isConnectionError } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { hasUnfolded, isCaughtUpWith, isSeenByAll, type Snapshots } from './stability.ts';

/*
 * The SQL statements of folding, for a collection's table. Keys are passed as one array of texts per key column.
 */

/** Converts key texts (pgquorum.key_text) to the parameters of these statements. */
function keyArrays(table: CollectionTable, keys: readonly string[]): string[][] {
  const texts = keys.map((key) => (table.key.length === 1 ? [key] : (JSON.parse(key) as string[])));
  return table.key.map((_, at) => texts.map((parts) => parts[at]!));
}

const wantedKeys = (table: CollectionTable): string =>
  `unnest(${table.key.map((_, at) => `$${at + 1}::text[]`).join(', ')}) with ordinality ` +
  `k(${table.key.map((_, at) => `k${at}`).join(', ')}, place)`;
const isWanted = (table: CollectionTable): string => hasGivenKeySql(inVersions(table), 'v', 'k');

/** Returns the clock `seen` of each key, and the number of the node that runs the statement. */
const seenSql = (table: CollectionTable): string =>
  `select k.place::int as place, n.number, coalesce(v.seen, v.clock) as seen from ${wantedKeys(table)}
    join ${versionTable(table)} v on ${isWanted(table)} cross join pgquorum.node n`;

const statesSql = (table: CollectionTable): string =>
  `select k.place::int as place, n.number, coalesce(v.seen, v.clock) as seen, v.crdt, v.deleted
    from ${wantedKeys(table)} join ${versionTable(table)} v on ${isWanted(table)} cross join pgquorum.node n`;

/** `skip` skips rows that others have locked. */
const lockRowsSql = (table: CollectionTable, skip: boolean): string =>
  `select k.place::int as place from ${wantedKeys(table)}
    join ${quoteTable({ schema: table.schema, name: table.table })} t on ${hasGivenKeySql(table, 't', 'k')}
    order by ${keyColumnsSql(table, 't.')} for no key update of t${skip ? ' skip locked' : ''}`;
const lockStatesSql = (table: CollectionTable, skip: boolean): string =>
  `${statesSql(table)} order by ${keyColumnsSql(inVersions(table), 'v.')}
    for no key update of v${skip ? ' skip locked' : ''}`;

/** After the keys, the parameters are the states and the clocks, as JSON. */
function writeStatesSql(table: CollectionTable): string {
  const width = table.key.length;
  return `update ${versionTable(table)} v set crdt = s.crdt, seen = s.seen, applied = false
    from ${wantedKeys(table)}
    join unnest($${width + 1}::jsonb[], $${width + 2}::jsonb[]) with ordinality s(crdt, seen, place) on s.place =
    k.place
    where ${isWanted(table)}`;
}

/** Stores requests with hlc 0, as operations on CRDT fields do. */
const rememberSql = `insert into pgquorum.request (collection, key, request, origin, counter, hlc)
  select $1, r.key, r.request, $2, r.counter, 0
  from unnest($3::text[], $4::uuid[], $5::bigint[]) r(key, request, counter) order by 2, 3 on conflict do nothing`;

const listedSql = `select u.collection, u.key from pgquorum.unfolded u where (u.collection, u.key) > ($1, $2)
  order by u.collection, u.key limit $3`;
const unlistSql = 'delete from pgquorum.unfolded where collection = $1 and key = any($2::text[])';

const hasUnfoldedSql = 'exists (select from pgquorum.unfolded)';

/**
 * Returns this node's number, the numbers of the other members, and whether there is work. An unconfirmed node has
 * none: it may have been restored, and would then do the same work a second time.
 */
const placeSql = `select n.number, ${confirmedSql} and ${hasUnfoldedSql} as listed,
    array(select m.number from pgquorum.member m where not m.spare and not m.retired and m.number <> n.number
    and not n.learners ? m.name order by m.number) as others
  from pgquorum.node n`;

export interface CompactorOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly pageKeys?: number;
}

export interface FoldPass {
  /** The number of keys that changed. */
  readonly folded: number;
  /** Whether pgquorum.unfolded may contain more keys. */
  readonly more: boolean;
}

interface TakenSnapshots {
  readonly snapshots: Snapshots;
  round: number;
}

/** The pause between passes while each finds a full page with something to fold. */
const busyMs = 20;
/** Connections to the peers stay open this long. Otherwise each single increment would open one to every node. */
const idleMs = 30_000;
/** The number of keys per transaction. Their rows are locked meanwhile. */
const transactionKeys = 100;
/**
 * The maximum number of keys per collection with snapshots that this node has not caught up with. Further keys wait
 * until there are fewer.
 */
const snapshotsMax = 20_000;
/** How many locked keys a pass waits for. If all locked keys were skipped, a busy counter would rarely be folded. */
const lockWaitsMax = 20;

/** Runs until the signal aborts or a member cannot be asked. */
export async function runCompactor(options: CompactorOptions, schedule: Schedule): Promise<void> {
  const compactor = new CounterCompactor(options);
  await using checks = WorkChecks.on(options.node.address);
  try {
    await every(schedule, async () => {
      if (!(await checks.isAny(hasUnfoldedSql))) return compactor.forget();
      const { folded, more } = await compactor.pass();
      return more && folded > 0 ? busyMs : schedule.everyMs;
    });
  } finally {
    await compactor.close();
  }
}

export class CounterCompactor {
  readonly #options: CompactorOptions;
  #client: pg.Client | null = null;
  #members: FoldPeers | null = null;
  #after: readonly [collection: string, key: string] = ['', ''];
  /** Collection -> key -> a snapshot that this node has not caught up with yet. */
  readonly #snapshots = new Map<string, Map<string, TakenSnapshots>>();
  /** The number of complete rounds through pgquorum.unfolded. */
  #round = 0;
  #listedAtMs = 0;

  constructor(options: CompactorOptions) {
    this.#options = options;
  }

  /**
   * Rejects if a member cannot be asked. Then close this compactor and create a new one: snapshots are valid only as
   * long as the connections that they were taken on.
   */
  async pass(): Promise<FoldPass> {
    const { node, nodes, pageKeys = 500 } = this.#options;
    this.#client ??= await connect(node.address, {
      application: 'pgquorum folding',
      answerWithinMs: 30_000,
    });
    const client = this.#client;
    const place = (
      await client.query<{ number: NodeNumber; listed: boolean; others: NodeNumber[] }>(placeSql)
    ).rows[0]!;
    if (!place.listed) {
      await this.forget();
      return { folded: 0, more: false };
    }
    this.#listedAtMs = monotonicMs();
    if (this.#members?.numbers.join() !== place.others.join()) {
      await this.#closePeers();
      this.#members = await FoldPeers.open(nodes, place.others);
    }
    const listed = await client.query<{ collection: string; key: string }>(listedSql, [
      ...this.#after,
      pageKeys,
    ]);
    let folded = 0;
    for (const [name, keys] of Map.groupBy(listed.rows, (row) => row.collection)) {
      const found = await readCollection(client, name);
      if (found === null) continue; // the collection was just dropped, and its keys with it
      const options = { table: found.table, fields: found.definition.conflicts.crdt ?? {}, me: place.number };
      folded += await this.#foldPage(
        client,
        keys.map((row) => row.key),
        options,
      );
    }
    const more = listed.rows.length === pageKeys;
    const last = listed.rows.at(-1);
    this.#after = more ? [last!.collection, last!.key] : ['', ''];
    if (!more) this.#nextRound();
    return { folded, more };
  }

  /** Reads states in parts, and only those that may be folded, because a page of states may be large. */
  async #foldPage(client: pg.Client, keys: readonly string[], options: FoldKeysOptions): Promise<number> {
    const { table } = options;
    const snapshots = await this.#takeSnapshots(table, keys);
    // Read this node's clocks after taking the snapshots. They are then more likely to cover the snapshots already.
    const seen = await client.query<SeenRow>(seenSql(table), keyArrays(table, keys));
    const caughtUp = seen.rows.flatMap((row): KeySnapshots[] => {
      const key = keys[row.place - 1]!;
      const taken = snapshots.get(key)?.snapshots;
      if (taken === undefined || !isCaughtUpWith(row.seen, taken)) return [];
      snapshots.delete(key);
      return [{ key, snapshots: taken }];
    });
    let folded = 0;
    let lockWaitsLeft = lockWaitsMax;
    for (let at = 0; at < caughtUp.length; at += transactionKeys) {
      const ready = await readReady(client, caughtUp.slice(at, at + transactionKeys), options);
      if (ready.length === 0) continue;
      const requests = ready.flatMap((key) => key.remembered);
      // The requests must be durable on every member before the fold. After the fold, only the stored request keeps a
      // member from executing the same request again.
      if (requests.length > 0)
        await this.#members!.remember({ collection: table.collection, origin: options.me, requests });
      const done = await foldKeys(client, ready, options);
      folded += done.changed;
      for (const key of done.locked.slice(0, lockWaitsLeft))
        folded += await foldAwaitingLock(client, key, options);
      lockWaitsLeft -= Math.min(lockWaitsLeft, done.locked.length);
    }
    return folded;
  }

  /** Takes snapshots of those of `keys` that have none. Returns all snapshots of the collection. */
  async #takeSnapshots(
    table: CollectionTable,
    keys: readonly string[],
  ): Promise<Map<string, TakenSnapshots>> {
    let snapshots = this.#snapshots.get(table.collection);
    if (snapshots === undefined) this.#snapshots.set(table.collection, (snapshots = new Map()));
    const wanted = keys
      .filter((key) => !snapshots.has(key))
      .slice(0, Math.max(0, snapshotsMax - snapshots.size));
    if (wanted.length > 0) {
      const taken = await this.#members!.snapshot(table, wanted);
      for (const [at, key] of wanted.entries())
        snapshots.set(key, { snapshots: taken[at]!, round: this.#round });
    }
    for (const key of keys) {
      const taken = snapshots.get(key);
      if (taken !== undefined) taken.round = this.#round;
    }
    return snapshots;
  }

  /** Forgets the snapshots of keys that are no longer in pgquorum.unfolded. */
  #nextRound(): void {
    for (const snapshots of this.#snapshots.values())
      for (const [key, { round }] of snapshots) if (round < this.#round) snapshots.delete(key);
    this.#round += 1;
  }

  /**
   * Call this while pgquorum.unfolded is empty. It drops all snapshots, because they are not valid for keys that are
   * added to that table later.
   */
  async forget(): Promise<void> {
    this.#snapshots.clear();
    if (monotonicMs() - this.#listedAtMs > idleMs) await this.#closePeers();
  }

  async #closePeers(): Promise<void> {
    this.#snapshots.clear();
    await this.#members?.close();
    this.#members = null;
  }

  async close(): Promise<void> {
    await this.#closePeers();
    if (this.#client !== null) await closeClient(this.#client);
    this.#client = null;
  }
}

interface KeySnapshots {
  readonly key: string;
  readonly snapshots: Snapshots;
}

/** Returns keys that have something to fold now, or that have nothing left to fold. */
async function readReady(
  client: pg.Client,
  caughtUp: readonly KeySnapshots[],
  options: FoldKeysOptions,
): Promise<FoldKey[]> {
  const keys = caughtUp.map((key) => key.key);
  const { rows } = await client.query<StateRow>(statesSql(options.table), keyArrays(options.table, keys));
  return rows.flatMap((row) => {
    const key = caughtUp[row.place - 1]!;
    const remembered = row.deleted ? [] : stableRequests(row, key, options);
    return remembered.length === 0 && hasUnfolded(row.crdt, options.me) ? [] : [{ ...key, remembered }];
  });
}

/**
 * Returns the requests of a key that may be folded now. Leaves out requests that change a field which is not a counter,
 * because `fold` would skip them.
 */
function stableRequests(
  { crdt }: StateRow,
  { key, snapshots }: KeySnapshots,
  { fields, me }: FoldKeysOptions,
): Remembered[] {
  const isCounter = (field: string): boolean =>
    fields[field] === 'g-counter' || fields[field] === 'pn-counter';
  return foldable(incarnationsOf(crdt)).flatMap(({ request, at, d }) =>
    lowestOrigin(at) === me && isSeenByAll(at, snapshots) && Object.keys(d).every(isCounter)
      ? [{ key, request, counter: at[me]! }]
      : [],
  );
}

/*
 * Folds keys of one collection on their node, in one short transaction that yields to all others. The requests to fold
 * were chosen without locks, so they are checked again on the locked states. For example, another node may have
 * executed the same request, which then has more dots.
 *
 * A fold changes the state of a key. It has a dot of its own and is published like an operation. It does not change the
 * clock of operations (`Incarnation.ops`), because a delete need not have seen the fold.
 */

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

/** Folds the keys in one transaction, and skips those that are locked. */
function foldKeys(
  client: pg.Client,
  keys: readonly FoldKey[],
  options: FoldKeysOptions,
): Promise<FoldedKeys> {
  return transactionWith(client, byIndex, () => foldLocked(client, keys, { ...options, skip: true }));
}

/**
 * Waits a short time for the locks of one key. It takes only one key, because a session that holds one key and waits
 * for another could cause a deadlock.
 */
async function foldAwaitingLock(client: pg.Client, key: FoldKey, options: FoldKeysOptions): Promise<number> {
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
    keys.map((key) => key.key),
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
    const key = keys[row.place - 1]!;
    const crdt = living.has(row.place) && !row.deleted ? foldOne(row, key, options) : row.crdt;
    if (crdt !== row.crdt) folded.push({ key: key.key, crdt, seen: row.seen });
    // Removing the key from pgquorum.unfolded is safe, because operations hold the same lock when they add it there.
    if (!hasUnfolded(crdt, me)) done.push(key.key);
  }
  if (folded.length > 0) {
    await write(client, folded, options);
    const changed = new Set(folded.map((key) => key.key));
    const requests = keys.flatMap((key) => (changed.has(key.key) ? key.remembered : []));
    await remember(client, { collection: table.collection, origin: me, requests });
  }
  if (done.length > 0) await client.query(unlistSql, [table.collection, done]);
  const reached = new Set(states.rows.filter((row) => living.has(row.place)).map((row) => row.place));
  const locked = keys.filter((key, at) => key.remembered.length > 0 && !reached.has(at + 1));
  return { changed: folded.length, locked };
}

function foldOne(
  { seen, crdt }: StateRow,
  { snapshots, remembered }: FoldKey,
  { fields, me }: FoldKeysOptions,
): CrdtState {
  if (remembered.length === 0 || !isCaughtUpWith(seen, snapshots)) return crdt;
  const known = new Set(remembered.map((request) => request.request));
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
      folded.map((key) => key.key),
    ),
    folded.map((key) => JSON.stringify(key.crdt)),
    folded.map((key, at) => JSON.stringify({ ...key.seen, [me]: counters[at]! })),
  ]);
  if (written.rowCount !== folded.length)
    throw new PgquorumError(
      'invariant_broken',
      `${written.rowCount} of ${folded.length} locked keys of ${table.collection} were folded`,
    );
}

/**
 * Draws one counter per key, higher than any counter of this node that the keys have seen. If the sequence pgquorum.dot
 * was set back, it is advanced first.
 */
async function drawCounters(
  client: pg.Client,
  folded: readonly FoldedKey[],
  me: NodeNumber,
): Promise<number[]> {
  const lastOwn = Math.max(...folded.map((key) => key.seen[me] ?? 0));
  const draw = async (): Promise<number[]> => {
    const drawn = await client.query<{ counter: string }>(
      // The read of pgquorum.identity makes this statement fail on a node that is prepared for pg_upgrade.
      `select nextval('pgquorum.dot')::text as counter from generate_series(1, $1)
       where (select n.number from pgquorum.identity n) > 0`,
      [folded.length],
    );
    return drawn.rows.map((row) => Number(row.counter));
  };
  const first = await draw();
  if (Math.min(...first) > lastOwn) return first;
  await client.query('select pgquorum.advance_dot($1)', [lastOwn]);
  return draw();
}

/*
 * The other members, as seen by the node that folds. It asks them what they have seen of keys, and makes them remember
 * requests before these are folded. If one of them fails, nothing is folded: after an error, the `FoldPeers` and all
 * snapshots taken through it must be discarded.
 */

/**
 * A member that does not answer fails after this time. The time is short, so that the member's snapshots are discarded
 * soon, and the other members do not wait long.
 */
const answerWithinMs = 10_000;

/** A request that will be folded. A member that stores it refuses repeats, as if it had executed the request. */
export interface Remembered {
  readonly key: string;
  readonly request: string;
  readonly counter: number;
}

export interface SeenRow {
  readonly place: number;
  readonly number: number;
  readonly seen: Clock;
}

export interface RememberOptions {
  readonly collection: string;
  /** The node that folds. It executed the requests itself. */
  readonly origin: NodeNumber;
  readonly requests: readonly Remembered[];
}

async function remember(client: pg.Client, { collection, origin, requests }: RememberOptions): Promise<void> {
  await client.query(rememberSql, [
    collection,
    origin,
    requests.map((request) => request.key),
    requests.map((request) => request.request),
    requests.map((request) => request.counter),
  ]);
}

class FoldPeers {
  readonly numbers: readonly NodeNumber[];
  readonly #sessions: Sessions<ClusterNode>;
  #open: readonly Session<ClusterNode>[] = [];

  private constructor(sessions: Sessions<ClusterNode>, numbers: readonly NodeNumber[]) {
    this.#sessions = sessions;
    this.numbers = numbers;
  }

  static async open(nodes: readonly ClusterNode[], numbers: readonly NodeNumber[]): Promise<FoldPeers> {
    const named = numbers.map((number) => {
      const node = nodes.find((candidate) => candidate.number === number);
      if (node === undefined)
        throw new PgquorumError('not_ready', `this process does not know a node for member ${number}`);
      return node;
    });
    const connection = { application: 'pgquorum folding', patience: 'brief', answerWithinMs } as const;
    const members = new FoldPeers(new Sessions(named, connection), numbers);
    try {
      members.#open = await members.#sessions.onAll();
      return members;
    } catch (cause) {
      await members.close();
      throw cause;
    }
  }

  /**
   * Returns for each key what each member has seen of it; an empty clock if the member does not have the key. Each
   * statement sees only committed data, which is durable because our sessions commit with `synchronous_commit = on`.
   */
  async snapshot(table: CollectionTable, keys: readonly string[]): Promise<Snapshots[]> {
    const found = keys.map(() => new Map<NodeNumber, Clock>(this.numbers.map((number) => [number, {}])));
    await this.#all(async (client, number) => {
      const { rows } = await client.query<SeenRow>(seenSql(table), keyArrays(table, keys));
      for (const row of rows) {
        if (row.number !== (number as number))
          throw new PgquorumError(
            'node_misfit',
            `the database of node ${number} now has the number ${row.number}`,
          );
        found[row.place - 1]!.set(number, row.seen);
      }
    });
    return found;
  }

  async remember(options: RememberOptions): Promise<void> {
    await this.#all((client) => remember(client, options));
  }

  /** Waits for all members, so that no statement is running when the connections are closed. */
  async #all(work: (client: pg.Client, number: NodeNumber) => Promise<void>): Promise<void> {
    try {
      await awaitAll(this.#open.map(({ client, node }) => work(client, node.number)));
    } catch (cause) {
      if (!isConnectionError(cause)) throw cause;
      throw new PgquorumError(
        'node_unreachable',
        'the connection to a node was lost while increments were being folded',
        {
          cause,
        },
      );
    }
  }

  close(): Promise<void> {
    return this.#sessions.close();
  }
}
