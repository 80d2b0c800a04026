/** The requests with which operators show and move the writer, and the writers of shards. */
import { peerConnection } from '../../tables/shard-map.pg.ts';
import {
  groupText,
  neededGroupsSetting,
  leaseOfShard,
  shardLeasesOf,
  writerLease,
  writerSetting,
} from '../../tables/writers.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { until } from '../../platform/loops.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import type { Querying } from '../../postgres/driver/statements.pg.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { TopologyStore } from '../../topology/index.pg.ts';
import {
  collectionNamed,
  lastSchemaNode,
  nodeNamed,
  schemaChangesOf,
  type Topology,
} from '../../topology/index.ts';
import type { LeaseReader } from '../../leases/index.ts';
import {
  followsWriter,
  isLeased,
  possibleGroups,
  replicasOf,
  desiredWritersName,
  desiredWritersOf,
  desiredWriterOf,
  type LeasedCollection,
} from '../rules/desired.ts';
import { writerSettingOf, type FailoverMode, type WriterSetting } from '../rules/terms.ts';

export interface WriterView {
  readonly shard: number;
  /** Null while nobody holds the lease of the shard. */
  readonly writer: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  /** False while the writer catches up, hands over, or cannot be reached. */
  readonly open: boolean;
  /** The writer that an operator has chosen for the shard. Null if there is none. */
  readonly desired: string | null;
}

type Place = Pick<ClusterNode, 'name' | 'address'>;

export interface WriterRequest {
  readonly nodes: readonly Place[];
  readonly reader: LeaseReader;
  readonly collection: string;
  /** How long to wait until the shards are open on the right nodes. */
  readonly waitMs: number;
  readonly signal?: AbortSignal | undefined;
}

export interface WritersView {
  readonly writers: readonly WriterView[];
  /** False if `waitMs` was over before the shards were open on the right nodes. */
  readonly isReached: boolean;
}

/**
 * Adds a lease group (`transactionGroup`) to the cluster setting that lists which groups need leases. Also removes the
 * groups of dropped collections from that setting.
 */
export async function requestLeases(nodes: readonly Place[], group: string): Promise<void> {
  await using store = new TopologyStore(nodes);
  const valueFor = (before: Topology): string[] => {
    const needed = (before.settings.get(neededGroupsSetting)?.value ?? []) as readonly string[];
    const possible = possibleGroups(before).filter(({ kind }) => kind === 'transactions');
    return [...new Set([...possible.map(groupText).filter((text) => needed.includes(text)), group])];
  };
  await store.set(neededGroupsSetting, valueFor, 'pgquorum');
}

/** A cluster has a writer from the first time that somebody needs one. This does not wait until it has. */
export async function requestWriter(nodes: readonly Place[]): Promise<void> {
  await using store = new TopologyStore(nodes);
  if (!(await store.read()).settings.has(writerSetting))
    await store.set(writerSetting, writerSettingOf, 'pgquorum');
}

const pollEveryMs = 30;
/** A migration that runs on the old writer keeps the schema role there until it has ended. */
const roleWithinMs = 5000;
const connection = { ...peerConnection, answerWithinMs: 2000 };

export interface ClusterWriterView {
  /** Null while nobody holds the writer lease. */
  readonly node: string | null;
  readonly epoch: string | null;
  readonly since: string | null;
  readonly open: boolean;
  /** Why the node has not opened, or why its hand-over has failed. */
  readonly waitsFor: string | null;
  /** The node to which an operator is moving the writer. */
  readonly movesTo: string | null;
  readonly order: readonly string[];
  readonly failover: FailoverMode;
}

type ClusterRequest = Pick<WriterRequest, 'nodes' | 'reader'>;

export async function readWriter({ nodes, reader }: ClusterRequest): Promise<ClusterWriterView> {
  await using store = new TopologyStore(nodes);
  await using sessions = new Sessions(nodes, connection);
  return await viewOf(writerSettingOf(await store.read()), reader, sessions);
}

/** Sets the order of preference for the next failure. The writer does not move. */
export async function orderWriters(
  request: ClusterRequest & { readonly order: readonly string[]; readonly by: string },
): Promise<ClusterWriterView> {
  const order = [...new Set(request.order)];
  await using store = new TopologyStore(request.nodes);
  const valueFor = (before: Topology): WriterSetting => {
    for (const name of order) checkWriter(before, name, 'order');
    return { ...writerSettingOf(before), order };
  };
  await store.set(writerSetting, valueFor, request.by);
  return await readWriter(request);
}

/** Chooses what the next writer does if it cannot read the log of the last one. A writer that waits now follows it. */
export async function setFailover(
  request: ClusterRequest & { readonly failover: FailoverMode; readonly by: string },
): Promise<ClusterWriterView> {
  await using store = new TopologyStore(request.nodes);
  const { failover, by } = request;
  await store.set(writerSetting, (before) => ({ ...writerSettingOf(before), failover }), by);
  return await readWriter(request);
}

/** Resolves when the node `to` is the open writer. After `waitMs`, it withdraws the request, and throws `timeout`. */
export async function moveWriter(
  request: Omit<WriterRequest, 'collection'> & { readonly to: string; readonly by: string },
): Promise<ClusterWriterView> {
  const { nodes, reader, to, by, waitMs, signal } = request;
  await using store = new TopologyStore(nodes);
  await using sessions = new Sessions(nodes, connection);
  const topology = await store.read();
  checkWriter(topology, to, 'to');
  let setting = writerSettingOf(topology);
  const setMove = async (moveFor: (before: WriterSetting) => WriterSetting['move']): Promise<void> => {
    const valueFor = (before: Topology) => ({
      ...writerSettingOf(before),
      move: moveFor(writerSettingOf(before)),
    });
    setting = (await store.set(writerSetting, valueFor, by)).value;
  };
  let view!: ClusterWriterView;
  let hasAsked = false;
  const isMoved = async (): Promise<boolean> => {
    view = await viewOf(setting, reader, sessions);
    if (view.open && view.waitsFor !== null && view.movesTo === to) {
      const { move, last } = writerSettingOf(await store.read());
      if (move === null && last?.epoch === Number(view.epoch))
        throw new PgquorumError('not_ready', `the move to ${to} was given up: ${view.waitsFor}`);
    }
    if (await awaitsLastWriter(view, sessions))
      throw new PgquorumError(
        'not_ready',
        `no node can open, because failover is set to wait: ${view.waitsFor}`,
      );
    const wanted = view.node === to ? null : to;
    if (view.movesTo === wanted) return view.node === to && view.open;
    // While no node can open, each further request would send the lease around again.
    if (hasAsked && !view.open) return false;
    hasAsked = true;
    await setMove(() => (wanted === null ? null : { node: to, epoch: Number(view.epoch) }));
    return false;
  };
  let isDone = false;
  try {
    isDone = await until(isMoved, { everyMs: pollEveryMs, withinMs: waitMs, stop: signal });
  } finally {
    if (!isDone && setting.move?.node === to) await setMove(({ move }) => (move?.node === to ? null : move));
  }
  // The new writer fetches the schema role by itself. The operator may stop the old one as soon as this returns.
  const from = writerSettingOf(topology).last?.node;
  const hasRoleLeft = async (): Promise<boolean> =>
    lastSchemaNode(schemaChangesOf(await store.read())) !== from;
  if (
    isDone &&
    from !== to &&
    schemaChangesOf(topology) !== null &&
    (await reader.get(writerLease))?.ceiling !== undefined
  )
    await until(hasRoleLeft, { everyMs: 100, withinMs: roleWithinMs, stop: signal });
  if (isDone) return view;
  const why = view.waitsFor ?? 'check that the node and its replicator are up';
  throw new PgquorumError('timeout', `${to} has not opened as the writer in time: ${why}`);
}

/** Asks the node what its triggers check. A process that does not hold the lease has no other way to know. */
export async function isOpenWriter(client: Querying): Promise<boolean> {
  const { rows } = await client.query(
    `select from pgquorum.lease l where l.resource = '${writerLease}'
      and case when not pg_is_in_recovery() then pgquorum.is_open_writer(l.epoch) end`,
  );
  return rows.length > 0;
}

const isOpenSql = `select pg_sequence_last_value('pgquorum.writer_open') is not distinct from $1 as open,
  (select w.problem from pgquorum.writer_note w where w.epoch = $1) as problem`;

const awaitedSql = 'select from pgquorum.writer_note w where w.epoch = $1 and w.awaited is not null';

/** Whether the holder stays closed only because the operator has chosen to wait for the last writer. */
async function awaitsLastWriter(
  { node, epoch, open, failover }: ClusterWriterView,
  sessions: Sessions<Place>,
): Promise<boolean> {
  if (node === null || open || failover !== 'wait') return false;
  return (await rowsOn(sessions, node, awaitedSql, [epoch])).length > 0;
}

async function viewOf(
  { order, move, failover }: WriterSetting,
  reader: LeaseReader,
  sessions: Sessions<Place>,
): Promise<ClusterWriterView> {
  const lease = await reader.get(writerLease);
  const movesTo = move?.epoch === (lease?.epoch ?? 0) ? move.node : null;
  if (lease === null)
    return { node: null, epoch: null, since: null, open: false, waitsFor: null, movesTo, order, failover };
  const { holder: node, epoch, since } = lease;
  const [found] = await rowsOn<{ open: boolean; problem: string | null }>(sessions, node, isOpenSql, [epoch]);
  const { open, problem } = found ?? { open: false, problem: `${node} does not answer` };
  const waitsFor = open && movesTo === null ? null : problem;
  return { node, epoch: String(epoch), since, open, waitsFor, movesTo, order, failover };
}

/** Waits until every shard is open on some node. */
export async function readWriters(request: WriterRequest): Promise<WritersView> {
  await using store = new TopologyStore(request.nodes);
  return await watch(request, await store.read(), ({ open }) => open);
}

export interface WriterTransfer extends WriterRequest {
  /** Default: all shards that the node `to` holds. In that case earlier choices for single shards are forgotten. */
  readonly shards?: readonly number[] | undefined;
  /** The desired writer. Null: the order of placement decides again. */
  readonly to: string | null;
  readonly by: string;
}

/** Records the desired writer, and waits until that node writes the shards. The choice stays even after a timeout. */
export async function transferWriter(transfer: WriterTransfer): Promise<WritersView> {
  const { shards, to } = transfer;
  await using store = new TopologyStore(transfer.nodes);
  const valueFor = (before: Topology) => {
    checkTransfer(before, transfer);
    const desiredWriters = desiredWritersOf(before, leasedIn(before, transfer.collection));
    if (shards === undefined) return { ...desiredWriters, all: to, shards: {} };
    return {
      ...desiredWriters,
      shards: { ...desiredWriters.shards, ...Object.fromEntries(shards.map((shard) => [shard, to])) },
    };
  };
  const { topology } = await store.set(desiredWritersName(transfer.collection), valueFor, transfer.by);
  const collection = leasedIn(topology, transfer.collection);
  const isMeant = (shard: number): boolean =>
    to !== null && (shards?.includes(shard) ?? replicasOf(topology, collection, shard).includes(to));
  return await watch(
    transfer,
    topology,
    ({ shard, writer, open }) => !isMeant(shard) || (open && writer === to),
  );
}

function leasedIn(topology: Topology, name: string): LeasedCollection {
  const collection = collectionNamed(topology, name);
  if (collection.live === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  if (!isLeased(collection))
    throw invalid(
      `every node writes collection ${name}: set writes to leased if each shard should have one writer`,
    );
  return collection;
}

function checkTransfer(topology: Topology, { collection: name, shards = [], to }: WriterTransfer): void {
  const collection = leasedIn(topology, name);
  if (followsWriter({ collection }))
    throw invalid(
      `every node holds collection ${name}, so it follows the writer of the cluster: use pgquorum writer move`,
    );
  const count = collection.live.definition.shards;
  if (shards.some((shard) => !Number.isInteger(shard) || shard < 0 || shard >= count))
    throw invalid(`shards: collection ${name} has the shards 0 to ${count - 1}`);
  if (to === null) return;
  checkWriter(topology, to, 'to');
  const foreign = shards.find((shard) => !replicasOf(topology, collection, shard).includes(to));
  if (foreign !== undefined)
    throw invalid(`to: ${to} does not hold shard ${foreign} of ${name}; move the shard first`);
}

function checkWriter(topology: Topology, to: string, field: string): void {
  const node = nodeNamed(topology, to);
  if (node === undefined) throw new PgquorumError('node_not_found', `node ${to}`);
  if (node.role === 'witness') throw invalid(`${field}: ${to} is a witness, and holds no rows`);
  if (node.role === 'learner')
    throw invalid(`${field}: ${to} is a learner, and takes no writes: promote it first`);
  if (node.joining !== null || node.change !== null)
    throw new PgquorumError('membership_busy', `node ${to} is joining or being removed`);
}

async function watch(
  request: WriterRequest,
  topology: Topology,
  isRight: (writer: WriterView) => boolean,
): Promise<WritersView> {
  const { nodes, reader, waitMs, signal } = request;
  const collection = leasedIn(topology, request.collection);
  const desiredWriters = desiredWritersOf(topology, collection);
  const limit = collection.live.definition.shards;
  await using sessions = new Sessions(nodes, connection);
  const prefix = followsWriter({ collection }) ? writerLease : shardLeasesOf(collection);
  let writers: WriterView[] = [];
  const poll = async (): Promise<boolean> => {
    const leases = await reader.list({ prefix, after: '', limit });
    const holders = [...new Set(leases.map(({ holder }) => holder))];
    const open = new Set(
      (await Promise.all(holders.map((name) => openOn(sessions, name, collection.name)))).flat(),
    );
    const byResource = new Map(leases.map((lease) => [lease.resource, lease]));
    writers = Array.from({ length: limit }, (_, shard) => {
      const lease = byResource.get(leaseOfShard({ ...collection, ...collection.live }, shard));
      const desired = desiredWriterOf(desiredWriters, shard);
      if (lease === undefined) return { shard, writer: null, epoch: null, since: null, open: false, desired };
      const { holder, epoch, since } = lease;
      return {
        shard,
        writer: holder,
        epoch: String(epoch),
        since,
        open: open.has(`${shard} ${epoch}`),
        desired,
      };
    });
    return writers.every(isRight);
  };
  const isReached = await until(poll, {
    everyMs: Math.max(pollEveryMs, limit / 4),
    withinMs: waitMs,
    signal,
  });
  return { writers, isReached };
}

/** Returns the shards that are open for writes on the node, each as the text `<shard> <lease epoch>`. */
async function openOn(sessions: Sessions<Place>, node: string, collection: string): Promise<string[]> {
  const sql = `select o.shard || ' ' || o.epoch as open from pgquorum.open_shard o where o.collection = $1`;
  return (await rowsOn<{ open: string }>(sessions, node, sql, [collection])).map(({ open }) => open);
}

/** Returns no rows if the node cannot be reached. */
async function rowsOn<R extends object>(
  sessions: Sessions<Place>,
  node: string,
  sql: string,
  values: unknown[],
) {
  try {
    return (await (await sessions.on(node)).query<R>(sql, values)).rows;
  } catch (cause) {
    if (!isUnreachable(cause)) throw cause;
    await sessions.close(node);
    return [];
  }
}
