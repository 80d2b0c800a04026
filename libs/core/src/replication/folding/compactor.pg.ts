/**
 * Folds increments that came with a request id into the counters of one node, one page of listed keys per pass. The
 * rule is in stability.ts. The compactor takes the snapshots, keeps them until this node has caught up with them, and
 * makes all members remember a request before it is folded.
 *
 * Until the fold an increment is stored under its request's id, after it in the node's cell. From then on only
 * pgquorum.request knows the id, on every member, for as long as requests are remembered. Two compactors of one node do
 * no harm, because they lock the states.
 */
import type pg from 'pg';
import { readCollection } from '../../collections/catalog.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { every, type Turns } from '../../platform/turns.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { foldable, lowestOrigin } from '../../model/crdt/fold.ts';
import { livesOf } from '../../model/crdt/state.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import {
  foldKeys,
  foldAwaitingLock,
  type FoldKey,
  type FoldKeysOptions,
  type StateRow,
} from './fold-keys.pg.ts';
import { FoldPeers, type Remembered, type SeenRow } from './members.pg.ts';
import { hasUnfolded, isCaughtUpWith, isSeenByAll, type Snapshots } from './stability.ts';
import { keyArrays, listedSql, placeSql, seenSql, statesSql } from './statements.ts';

export interface CompactorOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly pageKeys?: number;
}

export interface FoldPass {
  /** The number of keys that changed. */
  readonly folded: number;
  /** Whether the list may contain more keys. */
  readonly more: boolean;
}

interface TakenSnapshots {
  readonly snapshots: Snapshots;
  round: number;
}

/** The pause between passes while each finds a full page with something to fold. */
const busyMs = 20;
/** The number of keys per transaction. Their rows are locked meanwhile. */
const transactionKeys = 100;
/** The maximum number of pending snapshots. Further keys wait until there are fewer. */
const snapshotsMax = 20_000;
/** How many locked keys a pass waits for. A counter that is written all the time would rarely be found unlocked. */
const lockWaitsMax = 20;

/** Runs until the signal aborts or a member cannot be asked. */
export async function runCompactor(options: CompactorOptions, turns: Turns): Promise<void> {
  const compactor = new CounterCompactor(options);
  await using checks = WorkChecks.on(options.node.address);
  try {
    await every(turns, async () => {
      if (!(await checks.isAny('exists (select from pgquorum.unfolded)'))) return compactor.forget();
      const { folded, more } = await compactor.pass();
      return more && folded > 0 ? busyMs : turns.everyMs;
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
  /** How often the whole list was processed. */
  #round = 0;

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
    if (this.#members?.numbers.join() !== place.others.join()) {
      await this.forget();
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
    // Read this after the snapshots, so that this node counts as caught up as early as possible.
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
      const requests = ready.flatMap((one) => one.remembered);
      // This must be durable on every member before the fold. After the fold, only the stored request keeps a member
      // from executing a repeat.
      if (requests.length > 0)
        await this.#members!.remember({ collection: table.collection, origin: options.me, requests });
      const done = await foldKeys(client, ready, options);
      folded += done.changed;
      for (const one of done.locked.slice(0, lockWaitsLeft))
        folded += await foldAwaitingLock(client, one, options);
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

  /** Forgets the snapshots of keys that are no longer on the list. */
  #nextRound(): void {
    for (const snapshots of this.#snapshots.values())
      for (const [key, { round }] of snapshots) if (round < this.#round) snapshots.delete(key);
    this.#round += 1;
  }

  /** Call this while no key is listed. Earlier snapshots are not valid for keys that are listed later. */
  async forget(): Promise<void> {
    this.#snapshots.clear();
    await this.#members?.close();
    this.#members = null;
  }

  async close(): Promise<void> {
    await this.forget();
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
  const keys = caughtUp.map((one) => one.key);
  const { rows } = await client.query<StateRow>(statesSql(options.table), keyArrays(options.table, keys));
  return rows.flatMap((row) => {
    const one = caughtUp[row.place - 1]!;
    const remembered = row.deleted ? [] : stableRequests(row, one, options);
    return remembered.length === 0 && hasUnfolded(row.crdt, options.me) ? [] : [{ ...one, remembered }];
  });
}

/** Leaves out requests that `fold` would not fold because of their fields. */
function stableRequests(
  { crdt }: StateRow,
  { key, snapshots }: KeySnapshots,
  { fields, me }: FoldKeysOptions,
): Remembered[] {
  const isCounter = (field: string): boolean =>
    fields[field] === 'g-counter' || fields[field] === 'pn-counter';
  return foldable(livesOf(crdt)).flatMap(({ request, at, d }) =>
    lowestOrigin(at) === me && isSeenByAll(at, snapshots) && Object.keys(d).every(isCounter)
      ? [{ key, request, counter: at[me]! }]
      : [],
  );
}
