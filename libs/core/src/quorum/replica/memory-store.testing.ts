/**
 * The data of one node in memory, for memory.testing.ts. It uses the product's rules for local writes and for merging.
 * Each method is one transaction. It has no embeddings, and only the strategies `lww` and `crdt`. Only transactions
 * take locks (features/transactions/protocol/memory-node.testing.ts). Merges and plain writes wait for these locks.
 *
 * As in Postgres, a local commit waits for the disk, and the apply of the change log does not.
 */
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { generationIn } from '../../tables/epoch.ts';
import type { RequestRecord, WriteChange, ConflictRecord } from '../../model/changes/change.ts';
import { conflictId } from '../../model/changes/conflict-record.ts';
import { covers, type Clock } from '../../model/clocks/clock.ts';
import { sameDot, type Dot, type NodeNumber, type HlcValue } from '../../model/clocks/dot.ts';
import { hlcFromMs } from '../../model/clocks/hlc.ts';
import type { Operations } from '../../model/crdt/operation.ts';
import { writeLocally, operateLocally } from '../../model/versioning/local-write.ts';
import {
  absentState,
  mergeStates,
  type KeyState,
  type RememberedRequest,
  type RequestWrite,
} from '../../model/versioning/merge.ts';
import { noHorizon } from '../../model/versioning/purge.ts';
import { isKeyedRequest } from '../../model/versioning/request-id.ts';
import type { Version } from '../../model/versioning/version.ts';
import { wallClockMs } from '../../platform/runtime.ts';
import { requestsOf } from '../../replication/apply/transaction/key-work.ts';
import type { Reservation, KeyItem, RequestIdentity } from './writes.ts';

/** The metadata as JSON text. Null for a tombstone. */
export type Row = string | null;

export interface Remembered extends RememberedRequest {
  /** The same as the column `came_superseded` of pgquorum.request. */
  readonly cameSuperseded: boolean;
}

export interface StoredKey extends KeyState<Row> {
  /** Operations on CRDT fields have the hlc 0. */
  readonly requests: readonly Remembered[];
  /** The versions that have ever had a conflict record here. */
  readonly losses: readonly Version[];
  /** As in pgquorum.lost_write: local writes have replaced winners with this `clock`, in a key with this `seen`. */
  readonly overwritten: readonly { readonly clock: Clock; readonly seen: Clock }[];
}

/** One transaction in the change log of a node. */
export type LogEntry = readonly WriteChange[] | RequestRecord;

/** Raises the epoch of the key's version to a writer generation. */
export function withGeneration(key: StoredKey, generation: number): StoredKey {
  const { version, row } = key.winner!;
  const epoch = (version.epoch + BigInt(Math.max(0, generation - generationIn(version)))) as Version['epoch'];
  return { ...key, winner: { row, version: { ...version, epoch } } };
}

export type StoredReservation = Reservation & { readonly seen: Clock; readonly atMs: number };

/** No value in these maps is ever changed, so a copy of the maps is a snapshot. */
interface Tables {
  readonly keys: Map<string, StoredKey>;
  /** By `keyName`. */
  readonly reservations: Map<string, readonly StoredReservation[]>;
  readonly records: Map<string, RequestRecord>;
  /** The hash of the body, by idempotency key. */
  readonly bodies: Map<string, string>;
  /** How many entries of each origin's log are applied. */
  readonly applied: Map<NodeNumber, number>;
}

const copyOf = ({ keys, reservations, records, bodies, applied }: Tables): Tables => ({
  keys: new Map(keys),
  reservations: new Map(reservations),
  records: new Map(records),
  bodies: new Map(bodies),
  applied: new Map(applied),
});

export const keyName = (collection: string, id: string): string => `${collection} ${id}`;

const columns = [
  { name: 'metadata', type: 'text', isKey: false },
  { name: 'id', type: 'text', isKey: true },
];
const absent: StoredKey = { ...absentState, requests: [], losses: [], overwritten: [] };
/** The same as `latestRequestsMax` in changelog/wal/reread.pg.ts. */
const sentRequestsMax = 16;

export class MemoryStore {
  readonly name: string;
  readonly number: NodeNumber;
  /** The names of all full nodes, sorted. Any other node is a learner. */
  readonly nodeNames: readonly string[];
  readonly log: LogEntry[] = [];
  tables: Tables = {
    keys: new Map(),
    reservations: new Map(),
    records: new Map(),
    bodies: new Map(),
    applied: new Map(),
  };
  /** The owners of the locks, by `keyName`. */
  readonly locks = new Map<string, object>();
  skewMs = 0;
  /** False after a restart, until the other nodes have confirmed its identity. */
  isConfirmed = true;
  #disk = copyOf(this.tables);
  #counter = 0;

  constructor(number: number, nodeNames: readonly string[], name = nodeNames[number - 1]!) {
    this.number = number as NodeNumber;
    this.name = name;
    this.nodeNames = nodeNames;
  }

  get isLearner(): boolean {
    return !this.nodeNames.includes(this.name);
  }

  get nowMs(): number {
    return wallClockMs() + this.skewMs;
  }

  flush(): void {
    this.#disk = copyOf(this.tables);
  }

  /** Loses what is not on disk. */
  crash(): void {
    this.tables = copyOf(this.#disk);
    this.isConfirmed = false;
  }

  key(collection: string, id: string, from: 'memory' | 'disk' = 'memory'): StoredKey {
    return (from === 'disk' ? this.#disk : this.tables).keys.get(keyName(collection, id)) ?? absent;
  }

  /** Runs `work`, which adds its changes to the list. If it throws, nothing is written. */
  commit<T>(work: (changes: WriteChange[]) => T): T {
    const before = copyOf(this.tables);
    const changes: WriteChange[] = [];
    try {
      const done = work(changes);
      if (changes.length > 0) this.log.push(changes);
      this.flush();
      return done;
    } catch (cause) {
      this.tables = before;
      throw cause;
    }
  }

  /** Runs `work` as inside an open transaction: it sees the keys in `own`, and its writes go only to `own`. */
  uncommitted<T>(own: Map<string, StoredKey>, work: () => T): T {
    const committed = this.tables;
    const keys = new Map([...committed.keys, ...own]);
    this.tables = { ...committed, keys };
    try {
      return work();
    } finally {
      for (const [name, key] of keys) if (key !== committed.keys.get(name)) own.set(name, key);
      this.tables = committed;
    }
  }

  isLocked(changes: readonly WriteChange[]): boolean {
    return changes.some(({ collection, key }) => this.locks.has(keyName(collection, key[0]!)));
  }

  /** Writes a row and its version, as the triggers do. A null `row` deletes. */
  write(
    { name, definition }: CollectionRow,
    item: KeyItem,
    row: Row,
    request: RequestIdentity,
    atMs = this.nowMs,
  ): WriteChange {
    const before = this.key(name, item.id);
    const { state, sequence } = writeLocally(before, {
      node: this.number,
      now: hlcFromMs(Math.max(atMs, request.notBeforeMs ?? 0)),
      drawn: this.#counter + 1,
      deleted: row === null,
      row,
      request: request.id,
      purgeHorizon: noHorizon,
      ...(definition.conflicts.crdt === undefined ? {} : { incarnations: 'new' as const }),
    });
    this.#counter = sequence;
    const { dot, hlc } = state.winner.version;
    const requests = [...before.requests, { request: request.id, dot, hlc, cameSuperseded: false }];
    const overwritten = [
      ...before.overwritten,
      { clock: before.winner?.version.clock ?? {}, seen: before.seen },
    ];
    this.tables.keys.set(keyName(name, item.id), { ...before, ...state, requests, overwritten });
    return { ...this.state(name, item)!, requests: [] };
  }

  /** Returns the dot of the operations. If this request has already run on the key, returns the dot of that run. */
  operate(
    { name, definition }: CollectionRow,
    item: KeyItem,
    operations: Operations,
    { id, bodyHash }: RequestIdentity,
  ): Dot {
    const before = this.key(name, item.id);
    const done = operateLocally(before, {
      node: this.number,
      now: hlcFromMs(this.nowMs),
      drawn: this.#counter + 1,
      fields: definition.conflicts.crdt!,
      operations,
      request: bodyHash === null ? null : id,
    });
    if (done === null) {
      const places = Object.values(before.winner!.version.crdt!).flatMap((incarnation) =>
        Object.entries(incarnation.k?.[id]?.at ?? {}),
      );
      return { origin: Number(places[0]![0]) as NodeNumber, counter: places[0]![1] };
    }
    this.#counter = done.sequence;
    const remembered = { request: id, dot: done.dot, hlc: 0n as HlcValue, cameSuperseded: false };
    const requests = bodyHash === null ? before.requests : [...before.requests, remembered];
    this.tables.keys.set(keyName(name, item.id), { ...before, ...done.state, requests });
    return done.dot;
  }

  /** The whole state of a key, with its latest requests, and always with `request`. Undefined if it has no version. */
  state(collection: string, { id, shard }: KeyItem, request?: string): WriteChange | undefined {
    const { winner, seen, losers, requests } = this.key(collection, id);
    if (winner === null) return undefined;
    const { version, row } = winner;
    const replaced = requests.filter(({ hlc, dot }) => hlc > 0n && !sameDot(dot, version.dot));
    const latest = replaced
      .filter((write) => isKeyedRequest(write.request))
      .toSorted((a, b) => Number(b.hlc - a.hlc))
      .slice(0, sentRequestsMax);
    const place = { collection, key: [id], shard };
    return {
      kind: 'write',
      ...place,
      version,
      seen,
      row:
        row === null ? null : { table: { collection, columns }, values: [Buffer.from(row), Buffer.from(id)] },
      losers: losers.map((loser): ConflictRecord => ({
        ...place,
        id: conflictId(collection, id, loser.version.dot),
        kind: 'update-update',
        loser: loser.version,
        row: loser.row,
        winner: version,
        state: 'open',
        stateHlc: version.hlc,
        stateOrigin: version.dot.origin,
        decidedBy: 'lww',
        reason: 'concurrent',
      })),
      requests: [...new Set([...latest, ...replaced.filter((write) => write.request === request)])],
    };
  }

  /** Merges a change of another node into its key, as replication does. */
  merge(change: WriteChange): void {
    const { collection, key, version, row, seen, losers } = change;
    const before = this.key(collection, key[0]!);
    const heard = requestsOf([change]).map(({ write }) => write);
    const known: ReadonlyMap<string, RequestWrite[]> = Map.groupBy(
      [...before.requests, ...heard],
      ({ request }) => request,
    );
    const incoming: KeyState<Row> = {
      winner: { version, row: row?.values[0]!.toString() ?? null },
      seen: seen ?? version.clock,
      losers: losers.map((record) => ({ version: record.loser, row: record.row })),
    };
    const state = mergeStates(before, incoming, known);
    const { clock } = state.winner!.version;
    const isNew = ({ dot }: { readonly dot: Dot }, old: readonly { readonly dot: Dot }[]): boolean =>
      !old.some((earlier) => sameDot(earlier.dot, dot));
    const requests = [...before.requests];
    for (const write of heard)
      if (isNew(write, requests)) requests.push({ ...write, cameSuperseded: !covers(clock, write.dot) });
    const losses = [
      ...before.losses,
      ...state.losers.map((loser) => loser.version).filter((loser) => isNew(loser, before.losses)),
    ];
    this.tables.keys.set(keyName(collection, key[0]!), { ...before, ...state, requests, losses });
  }

  reserve(collection: string, id: string, reservation: Reservation): void {
    const name = keyName(collection, id);
    const stored = { ...reservation, seen: this.key(collection, id).seen, atMs: this.nowMs };
    this.tables.reservations.set(name, [...(this.tables.reservations.get(name) ?? []), stored]);
  }

  /** The reservations with which another node than `writer` could win against a version of the time `versionMs`. */
  rivals(collection: string, id: string, writer: number, versionMs: number): StoredReservation[] {
    const reservations = this.tables.reservations.get(keyName(collection, id)) ?? [];
    return reservations.filter((other) => other.writer !== writer && other.untilMs > versionMs);
  }

  /** Returns `Grant.generation`. */
  rivalGeneration(collection: string, id: string, writer: number): number {
    const { winner } = this.key(collection, id);
    const highest = Math.max(
      0,
      ...this.rivals(collection, id, writer, 0).map(({ generation = 0 }) => generation),
    );
    return winner === null || highest > generationIn(winner.version) ? highest : 0;
  }

  latestClaim(collection: string, id: string, versionMs: number): StoredReservation | undefined {
    return (this.tables.reservations.get(keyName(collection, id)) ?? [])
      .filter(({ isClaim, untilMs }) => isClaim === true && untilMs > versionMs)
      .toSorted((a, b) => b.untilMs - a.untilMs)[0];
  }

  /** Stores the record unless the node has one of that name. Returns the record that the node has afterwards. */
  keep(record: RequestRecord): RequestRecord {
    const name = `${record.request} ${record.kind} ${record.name}`;
    if (!this.tables.records.has(name)) this.tables.records.set(name, record);
    return this.tables.records.get(name)!;
  }

  /** Applies the next entry of another node's log. Returns false if there is none, or if it must wait for a lock. */
  applyNext(origin: MemoryStore, holds: (change: WriteChange) => boolean): boolean {
    const position = this.tables.applied.get(origin.number) ?? 0;
    const entry = origin.log[position];
    if (entry === undefined) return false;
    if ('kind' in entry) this.keep(entry);
    else if (this.isLocked(entry)) return false;
    else for (const change of entry.filter(holds)) this.merge(change);
    this.tables.applied.set(origin.number, position + 1);
    return true;
  }
}
