/** The port (port.ts) with a node in memory (memory-store.testing.ts). The caller provides the network. */
import { roundTripTo, type RoutedNode } from '../../nodes/routed-node.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import type { RequestRecord, WriteChange } from '../../model/changes/change.ts';
import { covers, includes } from '../../model/clocks/clock.ts';
import { sameDot, dotText, type Dot, type HlcValue, type NodeNumber } from '../../model/clocks/dot.ts';
import { hlcMs } from '../../model/clocks/hlc.ts';
import type { Operations } from '../../model/crdt/operation.ts';
import { valuesOf } from '../../model/crdt/values.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { dotOf, type VersionColumns } from '../../model/versioning/version-view.ts';
import type { Version } from '../../model/versioning/version.ts';
import { backoffMs } from '../../platform/backoff.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { isObject } from '../../platform/requests/fields.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { deadlineIn, timeOver, type Deadline } from '../../postgres/deadline.ts';
import { keyReused } from '../../postgres/request-error.ts';
import type { ExpectedTopology } from './expected-topology.ts';
import { versionMismatch } from './if-match.ts';
import { LogLatency } from './log-latency.ts';
import { keyName, withGeneration, type MemoryStore, type Row } from './memory-store.testing.ts';
import type {
  Replica,
  AskedKeys,
  ExpectedKeys,
  RowOptions,
  DurableRows,
  Digests,
  Fate,
  FateQuery,
  Recalled,
  RequestQuery,
  StatesWanted,
  Arrived,
  AwaitedKey,
  AwaitedWrites,
  Winner,
  StoredRow,
  VersionKeys,
} from './port.ts';
import { writesOf, type Token, type TokenPosition } from './token.ts';
import {
  leadMs,
  marginMs,
  ReservationMissed,
  type Grant,
  type Reservation,
  type ReservationRequest,
  type Vote,
  type VoteQuery,
  keyIdOf,
  writeName,
  patchesRow,
  type DotColumns,
  type WriteGroup,
  type KeyItem,
  type WriteItem,
  type BasedPatch,
  type NodeOutcome,
  type PatchOutcome,
  type PatchRecord,
  type RecordedKey,
  type RequestIdentity,
  type UnchangedKey,
  type WrittenKey,
  type TryFence,
} from './writes.ts';

/** The network connection from a gateway to a node. */
export interface Link {
  /**
   * Runs `work` on the node, and brings back what it returns or throws. Rejects by itself if the node cannot be
   * reached, or at the deadline. `onSent` is called when the request leaves.
   */
  call<T>(deadline: Deadline, work: () => T | Promise<T>, onSent?: () => void): Promise<T>;
}

export const dotColumns = ({ origin, counter }: Dot) => ({ origin, counter: String(counter) });
export const columnsOf = ({ dot, hlc, clock }: Version): VersionColumns => ({
  ...dotColumns(dot),
  hlc: String(hlc),
  clock,
});

/** RFC 7386. */
function mergePatch(target: unknown, patch: unknown): unknown {
  if (!isObject(patch)) return patch;
  const merged = { ...(isObject(target) ? target : {}) };
  for (const [name, value] of Object.entries(patch))
    if (value === null) delete merged[name];
    else merged[name] = mergePatch(merged[name], value);
  return merged;
}

export const patchedRow = (row: string, patch: string | null): string =>
  JSON.stringify(mergePatch(JSON.parse(row), JSON.parse(patch ?? '{}')));

const polling = { firstMs: 2, maxMs: 1000 };
const lateMs = 250;
export const lockPollMs = 20;

export class MemoryReplica implements Replica {
  readonly node: RoutedNode;
  readonly #store: MemoryStore;
  readonly #link: Link;
  readonly #latencies = new Map<RoutedNode, LogLatency>();

  constructor(node: RoutedNode, store: MemoryStore, link: Link) {
    this.node = node;
    this.#store = store;
    this.#link = link;
  }

  upsert(group: WriteGroup<WriteItem>): Promise<NodeOutcome> {
    return this.#writeRows(group, ({ metadata }, old) => metadata ?? old ?? '{}');
  }

  delete(group: WriteGroup<KeyItem>): Promise<NodeOutcome> {
    return this.#writeRows(group, () => null);
  }

  #writeRows<T extends KeyItem>(
    group: WriteGroup<T>,
    rowOf: (item: T, old: Row) => Row,
  ): Promise<NodeOutcome> {
    const store = this.#store;
    const { collection, parts, again } = group;
    return this.#commit(group, (changes) => {
      const outcome = { written: new Map<string, WrittenKey>(), recorded: new Map<string, RecordedKey>() };
      const states = new Map<string, WriteChange>();
      for (const { request, items, readsBack } of parts)
        for (const item of items) {
          const { id } = item;
          const { winner } = store.key(collection.name, id);
          if (again?.skipsKey(id, winner?.version) === true) continue;
          const earlier = (
            request.bodyHash === null ? [] : this.#writesOf(collection.name, request.id, id)
          ).findLast((record) => record.isUnchanged || !isLost(request, id, record));
          if (earlier !== undefined) outcome.recorded.set(id, earlier);
          const old = winner?.row ?? null;
          const row = rowOf(item, winner?.row ?? null);
          if (earlier !== undefined || (old === null && row === null)) continue;
          const change = store.write(collection, item, row, request);
          changes.push(change);
          outcome.written.set(id, {
            id,
            ...columnsOf(change.version),
            own: true,
            deleted: row === null,
            confirmed: store.isConfirmed,
          });
          if (readsBack === true && store.isConfirmed) states.set(id, store.state(collection.name, item)!);
        }
      return { ...outcome, states };
    });
  }

  patch(group: WriteGroup<BasedPatch>): Promise<ReadonlyMap<string, PatchOutcome>> {
    return this.#commit(group, (changes) => {
      const patches = group.parts.flatMap(({ request, items }) => items.map((item) => ({ request, item })));
      return new Map(
        patches.map(({ request, item }) => [
          item.id,
          this.#patchOne(group.collection, request, item, changes),
        ]),
      );
    });
  }

  #patchOne(
    collection: CollectionRow,
    request: RequestIdentity,
    item: BasedPatch,
    changes: WriteChange[],
  ): PatchOutcome {
    const store = this.#store;
    const { id, needs = {}, ifMatch, metadata, operations } = item;
    const isRepeat = request.bodyHash !== null || request.mayBeCommitted === true;
    const records = (isRepeat ? this.#patchesOf(collection.name, request.id, id) : []).filter(
      (record) => !isLost(request, id, record),
    );
    if (records.some(({ operation }) => request.lost === undefined || !operation))
      return { kind: 'recorded', records };
    const { winner, seen } = store.key(collection.name, id);
    if (!includes(seen, needs)) return { kind: 'behind' };
    if (winner?.row == null)
      return {
        kind: 'refused',
        error: new PgquorumError('vector_not_found', `vector ${JSON.stringify(id)}`),
      };
    if (ifMatch !== null && ifMatch !== dotText(winner.version.dot))
      return { kind: 'refused', error: versionMismatch(columnsOf(winner.version)) };
    if (patchesRow(item))
      store.write(collection, item, patchedRow(winner.row, item.isSeal ? null : metadata), request);
    if (item.reservation !== undefined) this.#useReservation(collection, id, item.reservation);
    const operation =
      operations === null
        ? null
        : dotColumns(store.operate(collection, item, JSON.parse(operations) as Operations, request));
    const state = store.state(collection.name, item)!;
    changes.push({ ...state, requests: [] });
    const confirmed = store.isConfirmed ? store.number : null;
    const hasValues = item.isSeal && patchedRow(winner.row, metadata) === patchedRow(winner.row, null);
    const version = columnsOf(state.version);
    return { kind: 'written', version, operation, unchanged: undefined, confirmed, hasValues };
  }

  #useReservation({ name }: CollectionRow, id: string, reservation: Reservation): void {
    const store = this.#store;
    const writer = store.number;
    const versionMs = hlcMs(store.key(name, id).winner!.version.hlc);
    const notBeforeMs = endOf(store.rivals(name, id, writer, versionMs));
    const lateMs = versionMs >= reservation.untilMs ? versionMs : 0;
    store.tables.keys.set(
      keyName(name, id),
      withGeneration(store.key(name, id), reservation.generation ?? 0),
    );
    const generation = store.rivalGeneration(name, id, writer);
    if (writer !== reservation.writer || notBeforeMs > 0 || lateMs > 0 || generation > 0)
      throw new ReservationMissed({ writer, notBeforeMs, lateMs, generation });
    store.reserve(name, id, reservation);
  }

  reserve(
    keys: VersionKeys,
    { yieldsTo, yieldsToClaims = [], includesEnded, ...wanted }: ReservationRequest,
  ): Promise<readonly Grant[]> {
    const store = this.#store;
    const { name } = keys.collection;
    const grant = ({ id }: KeyItem): Grant => {
      const { winner, seen } = store.key(name, id);
      const versionMs = winner === null ? 0 : hlcMs(winner.version.hlc);
      const rivals = store.rivals(name, id, wanted.writer, includesEnded ? 0 : versionMs);
      const recent = rivals.filter(({ atMs }) => atMs <= store.nowMs && store.nowMs <= atMs + leadMs);
      const leader = recent.find(({ leads, writer }) => leads && yieldsTo.includes(writer))?.writer ?? null;
      const notBeforeMs = endOf(rivals);
      const untilMs = Math.max(wanted.untilMs, notBeforeMs + marginMs, versionMs + marginMs);
      const claim = store.latestClaim(name, id, versionMs);
      const claimant = yieldsToClaims.find((writer) => writer === claim?.writer) ?? null;
      if (leader === null && claimant === null) store.reserve(name, id, { ...wanted, untilMs });
      const generation = store.rivalGeneration(name, id, wanted.writer);
      return { id, leader, claimant, seen, notBeforeMs, untilMs, generation };
    };
    return this.#link.call(keys.deadline, () => {
      this.#readConfirmed(keys);
      return store.commit(() => keys.items.map(grant));
    });
  }

  readVotes(keys: ExpectedKeys, { request, patches, waitMs }: VoteQuery): Promise<readonly Vote[]> {
    const store = this.#store;
    const { name } = keys.collection;
    const vote = ({ id, dot, hlc, isLocking }: VoteQuery['patches'][number]): Vote => {
      const { seen, requests } = store.key(name, id);
      if (this.#unchangedOf(request, id).some(({ origin }) => origin !== null)) return 'sealed';
      if (!covers(seen, dot)) return 'absent';
      const known = BigInt(hlc ?? requests.find((write) => sameDot(write.dot, dot))?.hlc ?? 0) as HlcValue;
      const rivals = store.rivals(name, id, dot.origin, hlcMs(known));
      return rivals.every((rival) => covers(rival.seen, dot) || (isLocking && rival.isLocking))
        ? 'for'
        : 'against';
    };
    return this.#link.call(keys.deadline, async () => {
      if (waitMs > 0)
        await until(() => !patches.map(vote).includes('absent'), {
          everyMs: polling.firstMs,
          withinMs: waitMs,
        });
      this.#readConfirmed(keys);
      store.flush();
      return patches.map(vote);
    });
  }

  async #commit<T extends KeyItem, R>(
    { collection, parts, expected, deadline, progress }: WriteGroup<T>,
    work: (changes: WriteChange[]) => R,
  ): Promise<R> {
    const store = this.#store;
    const transaction = (changes: WriteChange[]): R => {
      for (const topology of expected) assertTopology(this.#store, topology, collection);
      for (const { request } of parts.filter((part) => part.request.bodyHash !== null)) {
        if ((store.tables.bodies.get(keyIdOf(request)) ?? request.bodyHash) !== request.bodyHash)
          throw new PgquorumError(...keyReused);
        store.tables.bodies.set(keyIdOf(request), request.bodyHash!);
      }
      return work(changes);
    };
    const isFree = (): boolean =>
      parts.every(({ items }) => items.every(({ id }) => !store.locks.has(keyName(collection.name, id))));
    const answer = await this.#link.call<{ done: R } | { refusal: unknown }>(
      deadline,
      async () => {
        try {
          while (!isFree())
            if (!(await until(isFree, { everyMs: lockPollMs, deadline }))) throw timeOver(deadline);
          return { done: store.commit(transaction) };
        } catch (refusal) {
          return { refusal };
        }
      },
      () => (progress.commitSent = true),
    );
    if ('done' in answer) return answer.done;
    progress.commitSent = false;
    throw answer.refusal;
  }

  readRows(
    { collection, items, deadline }: AskedKeys,
    { token }: RowOptions,
  ): Promise<ReadonlyMap<string, StoredRow> | null> {
    return this.#link.call(deadline, () => {
      const writes =
        token === null
          ? []
          : writesOf(
              token,
              items.map(({ id }) => id),
            );
      const hasWrites = writes.every(({ id, dot }) => covers(this.#store.key(collection.name, id).seen, dot));
      return hasWrites && this.#hasPositions(token) ? rowsOf(this.#store, collection, items) : null;
    });
  }

  readDurableRows(keys: ExpectedKeys, { token }: RowOptions): Promise<DurableRows> {
    return this.#link.call(keys.deadline, () => {
      const rows = this.#readConfirmed(keys);
      this.#store.flush();
      return { rows, reached: this.#hasPositions(token), purged: new Set<string>() };
    });
  }

  async readVersions(keys: VersionKeys, beforeFlush?: (digests: Digests) => void): Promise<Digests> {
    const digests = await this.#link.call(keys.deadline, () => {
      const rows = this.#readConfirmed(keys);
      if (beforeFlush !== undefined) this.#store.flush();
      return rows;
    });
    beforeFlush?.(digests);
    return digests;
  }

  #readConfirmed({ collection, items, expected }: VersionKeys): Map<string, StoredRow> {
    if (expected !== null) assertTopology(this.#store, expected, collection);
    if (!this.#store.isConfirmed)
      throw new PgquorumError('node_unreachable', 'the node is not confirmed yet');
    return rowsOf(this.#store, collection, items);
  }

  #hasPositions(token: Token | null): boolean {
    const { number, tables } = this.#store;
    return (token?.positions ?? []).every(
      ({ origin, position }) => origin === number || (tables.applied.get(origin) ?? 0) >= Number(position),
    );
  }

  readFates({ collection, deadline, writes, request }: FateQuery): Promise<readonly Fate[]> {
    return this.#link.call(deadline, () =>
      writes.map(({ id, dot }): Fate => {
        const { winner, seen, losses, overwritten, requests } = this.#store.key(collection.name, id);
        const version = winner?.version;
        const own = requests.filter((write) => write.request === request && write.hlc > 0n);
        return {
          fields: version
            ? [String(version.epoch), String(version.hlc), version.dot.origin, String(version.dot.counter)]
            : null,
          clock: version?.clock ?? null,
          hasSeen: covers(seen, dot),
          isLost:
            losses.some((loss) => sameDot(loss.dot, dot)) ||
            overwritten.some((state) => covers(state.seen, dot) && !covers(state.clock, dot)),
          hasLostValues: losses.some((loss) => sameDot(loss.dot, dot)),
          mayBeLost: losses.some(({ clock }) => covers(clock, dot)),
          won: own.flatMap((write) => (write.cameSuperseded ? [] : write.dot)),
          isSecond: own.some((write) => write.dot.origin === dot.origin && write.dot.counter < dot.counter),
          isFulfilled: this.#unchangedOf(request ?? '', id).some(({ origin }) => origin !== null),
          generation: null,
        };
      }),
    );
  }

  async readStates({
    table,
    keys,
    deadline,
    expected,
    request,
  }: StatesWanted): Promise<ReadonlyMap<string, WriteChange>> {
    const store = this.#store;
    const read = (): Map<string, WriteChange> | null => {
      if (expected !== null) assertTopology(this.#store, expected, {});
      if (!store.isConfirmed) return null;
      store.flush();
      const states = keys.flatMap(
        ([id]) => store.state(table.collection, { id: id!, shard: shardOf(id!, table) }, request) ?? [],
      );
      return new Map(states.map((state) => [state.key[0]!, state]));
    };
    const states = await until(() => this.#link.call(deadline, read), {
      everyMs: 50,
      deadline,
      reserveMs: 0,
    });
    if (states === null) throw timeOver(deadline);
    return states;
  }

  mergeStates(
    collection: CollectionRow,
    states: readonly WriteChange[],
    deadline: Deadline,
    asked: readonly AwaitedKey[] = [],
  ): Promise<Arrived> {
    return this.#link.call(deadline, async () => {
      if (!(await until(() => !this.#store.isLocked(states), { everyMs: lockPollMs, deadline })))
        throw timeOver(deadline);
      for (const state of states) this.#store.merge(state);
      this.#store.flush();
      return this.#arrived(collection, asked);
    });
  }

  async awaitWrites(source: RoutedNode, { collection, keys }: AwaitedWrites): Promise<Arrived> {
    const latency = this.latencyFrom(source);
    const beganMs = monotonicMs();
    const { patienceMs } = latency;
    const wait = async (): Promise<Arrived> => {
      await until(() => this.#arrived(collection, keys).size === keys.length, {
        everyMs: (pauses) => backoffMs(polling, pauses),
        withinMs: patienceMs,
      });
      this.#store.flush();
      return this.#arrived(collection, keys);
    };
    const deadline = deadlineIn(roundTripTo(this.node) + 2 * patienceMs + lateMs);
    const arrived = await this.#link.call(deadline, wait).catch((): Arrived => new Map()); // then sent directly
    const times = { atMs: monotonicMs(), tookMs: monotonicMs() - beganMs };
    if (arrived.size === keys.length) latency.arrived(times);
    else latency.timedOut(times);
    return arrived;
  }

  #arrived({ name }: CollectionRow, keys: readonly AwaitedKey[]): Arrived {
    const arrived = new Map<AwaitedKey, Winner | null>();
    for (const key of keys) {
      const { winner, seen, requests } = this.#store.key(name, key.id);
      if (winner === null || !key.dots.every((dot) => covers(seen, dot))) continue;
      if (sameDot(winner.version.dot, key.dots[0]!)) arrived.set(key, null);
      else if (key.request === undefined || requests.some(({ request }) => request === key.request))
        arrived.set(key, { version: winner.version, seen });
    }
    return arrived;
  }

  latencyFrom(source: RoutedNode): LogLatency {
    if (!this.#latencies.has(source))
      this.#latencies.set(source, new LogLatency(() => roundTripTo(this.node)));
    return this.#latencies.get(source)!;
  }

  recallWrites(
    query: RequestQuery,
    { collection }: CollectionTable,
    ids: readonly string[],
  ): Promise<Recalled<RecordedKey>> {
    return this.#recall(query, () => ids.flatMap((id) => this.#writesOf(collection, query.request.id, id)));
  }

  /** A node in memory has no users' triggers, so it need not store the fence. */
  async fenceTries(query: RequestQuery, { collection, ids }: TryFence): Promise<readonly string[] | null> {
    const { isComplete, recorded } = await this.#recall(query, () =>
      ids.filter((id) => this.#patchesOf(collection, query.request.id, id).length > 0),
    );
    return isComplete ? recorded : null;
  }

  recallPatch(
    query: RequestQuery,
    { collection }: CollectionTable,
    id: string,
  ): Promise<Recalled<PatchRecord>> {
    return this.#recall(query, () => this.#patchesOf(collection, query.request.id, id));
  }

  recallRecords(query: RequestQuery): Promise<Recalled<RequestRecord>> {
    const { id, bodyHash } = query.request;
    return this.#recall(query, () => this.#recordsOf(id).filter((record) => record.bodyHash === bodyHash));
  }

  #recall<R>({ request, deadline }: RequestQuery, read: () => readonly R[]): Promise<Recalled<R>> {
    const store = this.#store;
    return this.#link.call(deadline, () => {
      const hashes = [
        store.tables.bodies.get(keyIdOf(request)) ?? [],
        this.#recordsOf(keyIdOf(request)).map(({ bodyHash }) => bodyHash),
      ];
      return { isComplete: store.isConfirmed, bodyHashes: [...new Set(hashes.flat())], recorded: read() };
    });
  }

  #recordsOf(request: string): RequestRecord[] {
    return [...this.#store.tables.records.values()].filter((record) => record.request === request);
  }

  #unchangedOf(request: string, id: string): UnchangedKey[] {
    return this.#recordsOf(request)
      .flatMap(({ kind, content }) =>
        kind === 'unchanged' ? (JSON.parse(content!) as { id: string }[]) : [],
      )
      .flatMap((record) => (record.id === id ? { origin: null, counter: null, ...record } : []));
  }

  /** Returns the same as `requestStatement` does in Postgres. */
  #writesOf(collection: string, request: string, id: string): RecordedKey[] {
    const { winner, requests } = this.#store.key(collection, id);
    const writes = requests
      .filter((write) => write.request === request && write.hlc > 0n)
      .toSorted((a, b) => Number(a.hlc - b.hlc));
    return [
      ...this.#unchangedOf(request, id).map((record) => ({ ...record, isUnchanged: true as const })),
      ...writes.map(({ dot }) => ({
        id,
        isUnchanged: false as const,
        ...(sameDot(dot, winner!.version.dot)
          ? columnsOf(winner!.version)
          : { ...dotColumns(dot), hlc: null, clock: null }),
      })),
    ];
  }

  /** Returns the same as `patchRecords` does in Postgres. */
  #patchesOf(collection: string, request: string, id: string): PatchRecord[] {
    const { winner, requests } = this.#store.key(collection, id);
    return requests
      .filter((write) => write.request === request)
      .map(({ dot, hlc }) => ({
        ...dotColumns(dot),
        operation: hlc === 0n,
        now: columnsOf(winner!.version),
      }));
  }

  createRecord(newRecord: Omit<RequestRecord, 'atMs'>, deadline: Deadline): Promise<RequestRecord> {
    const store = this.#store;
    return this.#link.call(deadline, () => {
      const record = { ...newRecord, atMs: Math.floor(store.nowMs) };
      const kept = store.commit(() => store.keep(record));
      if (kept === record) store.log.push(record);
      return kept;
    });
  }

  copyRecord(record: RequestRecord, deadline: Deadline): Promise<boolean> {
    const store = this.#store;
    return this.#link.call(
      deadline,
      () => store.commit(() => store.keep(record)).content === record.content || record.kind !== 'plan',
    );
  }

  confirmedNumber(deadline: Deadline): Promise<NodeNumber | null> {
    return this.#link.call(deadline, () => (this.#store.isConfirmed ? this.#store.number : null));
  }

  position(deadline: Deadline): Promise<TokenPosition> {
    return this.#link.call(deadline, () => ({
      origin: this.#store.number,
      position: String(this.#store.log.length),
      index: 0,
    }));
  }

  findTableChange(_collection: string, deadline: Deadline): Promise<null> {
    return this.#link.call(deadline, () => null);
  }
}

const endOf = (reservations: readonly Reservation[]): number =>
  Math.max(0, ...reservations.map(({ untilMs }) => untilMs));

const isLost = ({ lost }: RequestIdentity, id: string, write: DotColumns): boolean =>
  lost?.has(writeName(id, dotOf(write))) === true;

/** The topology never changes, so the shard map of the caller is that of the node. */
export function assertTopology(
  store: MemoryStore,
  expected: ExpectedTopology,
  { map }: Pick<CollectionRow, 'map'>,
): void {
  const { name, nodeNames } = store;
  const holds = (shard: number): boolean => map?.[shard]!.replicas.includes(name) ?? true;
  const agrees =
    'names' in expected
      ? map === undefined && (expected.names ?? nodeNames).join() === nodeNames.join()
      : 'shards' in expected && expected.shards.every(holds);
  if (!agrees) throw new PgquorumError('stale_shard_map', `node ${name} has another topology`);
}

export function rowsOf(
  store: MemoryStore,
  { name, definition: { conflicts } }: CollectionRow,
  items: readonly Pick<KeyItem, 'id'>[],
): Map<string, StoredRow> {
  const rows = new Map<string, StoredRow>();
  for (const { id } of items) {
    const { winner, seen } = store.key(name, id);
    if (winner === null) continue;
    const { version, row } = winner;
    const crdt = conflicts.crdt && valuesOf(version.crdt, conflicts.crdt);
    rows.set(id, {
      id,
      present: row !== null,
      embedding: null,
      metadata: row,
      crdt,
      seen,
      ...columnsOf(version),
    });
  }
  return rows;
}
