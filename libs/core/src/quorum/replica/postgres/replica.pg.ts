/** Implements the interface `Replica` (../port.ts) with Postgres. The statements are in the files beside this one. */
import type pg from 'pg';
import { insertRecords, readRecords } from '../../../changelog/index.pg.ts';
import type { Node, Nodes } from '../../../nodes/index.pg.ts';
import type { TableUse } from '../../../nodes/index.ts';
import type { CollectionRow } from '../../../tables/catalog.pg.ts';
import { findChange } from '../../../tables/changed-table.pg.ts';
import { mergesColumns } from '../../../tables/conflict-rules.ts';
import { sentAs, type CollectionTable } from '../../../tables/definition.ts';
import { requestStatement } from '../../../tables/write-statements.ts';
import type { WriteChange, RequestRecord } from '../../../model/changes/change.ts';
import { dotText, type NodeNumber } from '../../../model/clocks/dot.ts';
import { dotOf } from '../../../model/versioning/version-view.ts';
import type { PgquorumError } from '../../../platform/errors/error.ts';
import { inSpan, traced } from '../../../platform/observability/tracing.ts';
import { remainingMs, type Deadline } from '../../../postgres/deadline.ts';
import { inOneAnswer } from '../../../postgres/driver/pipeline.pg.ts';
import { runPrepared } from '../../../postgres/driver/statements.pg.ts';
import { forUsers } from '../../../postgres/session.pg.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { edgesIndexSql } from '../../../replication/apply/reached.ts';
import { checkStillHeld } from './held.pg.ts';
import type { LogLatency } from '../log-latency.ts';
import type {
  Replica,
  Replicas,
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
  Patient,
  StoredRow,
  VersionKeys,
} from '../port.ts';
import { writesOf, type TokenPosition } from '../token.ts';
import {
  type Grant,
  type ReservationRequest,
  type Vote,
  type VoteQuery,
  keyOf,
  type WriteGroup,
  type RecordedKey,
  type KeyItem,
  type WriteItem,
  type NodeOutcome,
  type BasedPatch,
  type PatchOutcome,
  type PatchRecord,
  type ReservedItem,
  type TryFence,
} from '../writes.ts';
import { readFates, writeAgain } from './earlier-writes.pg.ts';
import { patchOn, patchRecords } from './patch-transaction.pg.ts';
import { readConfirmedDigests, checkConfirmed, flushVersions, readRows } from './read-rows.pg.ts';
import type { ReplicaStates } from './replica-states.pg.ts';
import { fenceTries, RequestLookups, recordsOn } from './requests.pg.ts';
import { readVotes, reserve, useReservations } from './reservations.pg.ts';
import { isReached, purgedAmong } from './token-reached.pg.ts';
import { readExpecting } from './topology-check.pg.ts';
import { upsertOn, deleteOn, type TransactionOptions, type WriteOptions } from './write-rows.pg.ts';

/**
 * The statement timeout of a transaction that requests may share (`WriteGroup.isShort`), so that one request's slow
 * triggers do not delay the others for long.
 */
const shortStatementMs = 1000;
/**
 * A transaction with `WriteGroup.isShort` should begin within this time, by the node's clock. If it begins later, the
 * node was frozen or its clock was changed, and a commit that was sent with the writes is refused.
 */
const beginsWithinMs = 1000;

export class PostgresReplicas implements Replicas<Node> {
  readonly nodes: Nodes;
  readonly #states: ReplicaStates;
  readonly #replicas = new WeakMap<Node, PostgresReplica>();

  constructor(nodes: Nodes, states: ReplicaStates) {
    this.nodes = nodes;
    this.#states = states;
  }

  of(node: Node): PostgresReplica {
    let replica = this.#replicas.get(node);
    if (replica === undefined) this.#replicas.set(node, (replica = new PostgresReplica(node, this.#states)));
    return replica;
  }
}

const idsOf = ({ items }: AskedKeys): string[] => items.map(({ id }) => id);

export class PostgresReplica implements Replica {
  readonly node: Node;
  readonly #states: ReplicaStates;
  readonly #lookups: RequestLookups;

  constructor(node: Node, states: ReplicaStates) {
    this.node = node;
    this.#states = states;
    this.#lookups = new RequestLookups(node);
  }

  upsert(group: WriteGroup<WriteItem>): Promise<NodeOutcome> {
    const { vectorType } = group.collection.definition;
    return this.writeRows(group, async (options) => {
      const vectorOid = await this.node.vectorOid(sentAs[vectorType]);
      return upsertOn({ ...options, vectorOid, vectorType });
    });
  }

  delete(group: WriteGroup<KeyItem>): Promise<NodeOutcome> {
    return this.writeRows(group, deleteOn);
  }

  patch(group: WriteGroup<BasedPatch>): Promise<ReadonlyMap<string, PatchOutcome>> {
    const { vectorType, conflicts } = group.collection.definition;
    return this.#commit(group, ({ parts, ...options }) => {
      const patches = parts.flatMap(({ request, items }) => items.map((item) => ({ request, item })));
      return patchOn({ ...options, vectorType, patches, mergesColumns: mergesColumns(conflicts) });
    });
  }

  reserve(keys: VersionKeys, request: ReservationRequest): Promise<readonly Grant[]> {
    return this.#read(keys, 'read versions', (client) => reserve(client, this.node, keys, request));
  }

  readVotes(keys: ExpectedKeys, query: VoteQuery): Promise<readonly Vote[]> {
    return this.#read(keys, 'read versions', (client) => readVotes(client, this.node, keys, query));
  }

  /**
   * Commits the writes of a group. It is public for writes that bring their own statements, such as writes by filter.
   */
  async writeRows<T extends KeyItem>(
    group: WriteGroup<T>,
    write: (options: WriteOptions<T>) => Promise<NodeOutcome>,
  ): Promise<NodeOutcome> {
    const { collection, deadline, parts, again } = group;
    let states: NodeOutcome['states'];
    const readBack: WriteOptions<T>['readBack'] = async (client, written) => {
      const keys = written.map(({ id }) => keyOf(collection, id));
      const durable = new Set(written.map((row) => dotText(dotOf(row))));
      const wanted = { table: collection.table, keys, durable, deadline, expected: null };
      states = (await this.#states.readOn(client, this.node, wanted)) ?? undefined;
    };
    const outcome = await this.#commit(group, (baseOptions) => {
      const options = parts.some(({ readsBack }) => readsBack) ? { ...baseOptions, readBack } : baseOptions;
      return again === undefined ? write(options) : writeAgain(options, collection, again, write);
    });
    return states === undefined ? outcome : { ...outcome, states };
  }

  /** A patch that brings its own statements to `writeRows` calls this after them (reservations.pg.ts). */
  useReservations(
    options: TransactionOptions,
    items: readonly ReservedItem[],
    mergedColumns: readonly string[],
  ): Promise<void> {
    return useReservations(options, items, { mergedColumns, onMiss: 'throw' });
  }

  async #commit<T extends KeyItem, R>(
    { collection, parts, expected, deadline, progress, lockTimeoutMs, isShort }: WriteGroup<T>,
    write: (options: WriteOptions<T>) => Promise<R>,
  ): Promise<R> {
    const { node } = this;
    const use = { collection: collection.name, access: 'write' } as const;
    await node.locks.checkKnown(use, deadline);
    try {
      return await node.run(deadline, (client) =>
        write({
          client,
          table: collection.table,
          parts,
          expected,
          progress,
          lockTimeoutMs,
          timeoutMs: Math.min(remainingMs(deadline), isShort ? shortStatementMs : Infinity),
          notBeforeMs: Math.max(...parts.map(({ request }) => request.notBeforeMs ?? 0)),
          ...(isShort && node.nowMs !== null ? { beginsBeforeMs: node.nowMs + beginsWithinMs } : {}),
        }),
      );
    } catch (cause) {
      if (hasCondition(cause, 'lock_not_available')) await node.locks.check(use, deadline);
      throw cause;
    }
  }

  readRows(
    keys: AskedKeys,
    { token, siblings, columns }: RowOptions,
  ): Promise<ReadonlyMap<string, StoredRow> | null> {
    const { collection, items } = keys;
    const ids = idsOf(keys);
    const shards = items.map(({ shard }) => shard);
    return this.#read(keys, 'read', async (client) => {
      const [reached, found] = await inOneAnswer(client, () =>
        awaitAll([
          token === null ? undefined : isReached(client, collection, token, writesOf(token, ids)),
          readRows(client, collection, ids, { siblings, columns }),
          checkStillHeld(client, collection, shards),
        ]),
      );
      return reached === false ? null : found;
    });
  }

  readDurableRows(keys: ExpectedKeys, { token, siblings, columns }: RowOptions): Promise<DurableRows> {
    const { collection, expected } = keys;
    const ids = idsOf(keys);
    const writes = token === null ? [] : writesOf(token, ids);
    return this.#read(keys, 'read', async (client) => {
      const [[reached, purged, rows]] = await awaitAll([
        readExpecting(client, expected, () => [
          token === null || token.positions.length === 0
            ? Promise.resolve(true)
            : isReached(client, collection, token, []),
          writes.length === 0 ? Promise.resolve(new Set<string>()) : purgedAmong(client, collection, writes),
          readRows(client, collection, ids, { siblings, columns, seen: true }),
          checkConfirmed(client, this.node),
        ]),
        flushVersions(client, collection, ids),
      ]);
      return { rows, reached, purged };
    });
  }

  readVersions(keys: VersionKeys, beforeFlush?: (digests: Digests) => void): Promise<Digests> {
    const { collection, expected } = keys;
    const ids = idsOf(keys);
    return this.#read(keys, 'read versions', async (client) => {
      const reading = readExpecting(client, expected, () => [
        readConfirmedDigests(client, this.node, collection, ids),
      ]);
      const [[digests]] = await awaitAll([
        reading,
        beforeFlush && reading.then(([read]) => beforeFlush(read)),
        beforeFlush && flushVersions(client, collection, ids),
      ]);
      return digests;
    });
  }

  #read<T>(
    { collection, deadline }: AskedKeys,
    access: TableUse['access'],
    read: (client: pg.PoolClient) => Promise<T>,
  ): Promise<T> {
    return this.node.read({ collection: collection.name, access }, deadline, read, forUsers);
  }

  readFates(query: FateQuery): Promise<readonly Fate[]> {
    return this.node.run(query.deadline, (client) => readFates(client, query));
  }

  readStates(wanted: StatesWanted): Promise<ReadonlyMap<string, WriteChange>> {
    return this.#states.read(this.node, wanted);
  }

  mergeStates(
    collection: CollectionRow,
    states: readonly WriteChange[],
    deadline: Deadline,
    asked?: readonly AwaitedKey[],
  ): Promise<Arrived> {
    const about = () => ({ 'pgquorum.node': this.node.name, 'pgquorum.keys': states.length });
    const send = () => this.#states.send(this.node, collection, states, deadline, asked);
    return traced('send to replica', about, () => inSpan(undefined, send));
  }

  awaitWrites(source: Node, writes: AwaitedWrites, patient?: Patient): Promise<Arrived> {
    const about = () => ({
      'pgquorum.node': this.node.name,
      'pgquorum.origin': source.name,
      'pgquorum.keys': writes.keys.length,
    });
    return traced('wait for replica', about, async (span) => {
      // All requests that wait for this node share its queries.
      const arrived = await inSpan(undefined, () => this.#states.arrived(this.node, source, writes, patient));
      span?.note({ 'pgquorum.keys.arrived': arrived.size });
      return arrived;
    });
  }

  latencyFrom(source: Node): LogLatency {
    return this.#states.latencyOf(source, this.node);
  }

  recallWrites(
    query: RequestQuery,
    table: CollectionTable,
    ids: readonly string[],
  ): Promise<Recalled<RecordedKey>> {
    const asked = requestStatement(table, query.request.id, ids);
    return this.#lookups.ask(
      query,
      table,
      async (client) => (await runPrepared<RecordedKey>(client, asked)).rows,
    );
  }

  recallPatch(query: RequestQuery, table: CollectionTable, id: string): Promise<Recalled<PatchRecord>> {
    return this.#lookups.ask(query, table, (client) =>
      patchRecords(client, table, { request: query.request.id, key: id }),
    );
  }

  fenceTries(query: RequestQuery, fence: TryFence): Promise<readonly string[] | null> {
    return this.node.run(query.deadline, (client) => fenceTries(client, query, fence));
  }

  recallRecords(query: RequestQuery): Promise<Recalled<RequestRecord>> {
    const { id: request, bodyHash } = query.request;
    return this.#lookups.ask(query, null, (client) => recordsOn(client, { request, bodyHash: bodyHash! }));
  }

  createRecord(record: Omit<RequestRecord, 'atMs'>, deadline: Deadline): Promise<RequestRecord> {
    return this.node.run(deadline, async (client) => {
      const [, [stored]] = await awaitAll([
        insertRecords(client, [{ ...record, atMs: null }], { isOrigin: true }),
        readRecords(client, [record]),
      ]);
      return stored!;
    });
  }

  copyRecord(record: RequestRecord, deadline: Deadline): Promise<boolean> {
    return this.node.run(deadline, async (client) => {
      const [, kept] = await awaitAll([
        insertRecords(client, [record]),
        record.kind === 'plan' ? readRecords(client, [record]) : [],
      ]);
      return kept.every(({ content }) => content === record.content);
    });
  }

  confirmedNumber(deadline: Deadline): Promise<NodeNumber | null> {
    return this.#states.confirmedNumber(this.node, deadline);
  }

  async position(deadline: Deadline): Promise<TokenPosition> {
    const { rows } = await this.node.run(deadline, (client) =>
      client.query<TokenPosition>(
        `select n.number as origin, (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as position,
          ${edgesIndexSql} as index from pgquorum.node n`,
      ),
    );
    return rows[0]!;
  }

  findTableChange(collection: string, deadline: Deadline): Promise<PgquorumError | null> {
    return this.node.run(deadline, (client) => findChange(client, collection));
  }
}
