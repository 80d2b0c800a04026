/**
 * Sets up databases as nodes: gives each its identity and its topology, and creates the slots from which its peers
 * read. The first nodes initialize the cluster. Later ones are added by a decision of the cluster. The setup needs all
 * nodes. Any number of processes may run it at once, and it finishes what a killed process began.
 *
 * Invariant: the initial nodes have the slots of their first edges before a collection can exist. Later edges follow
 * the topology (topology/control/sources.pg.ts). A source (the row of pgquorum.source for an incoming edge) is
 * `creating` until its slot exists and its first position is stored. If a slot exists while its source is still
 * `creating`, nobody knows who created it. Then the slot is dropped and created again.
 */
import { addAbortListener } from 'node:events';
import type pg from 'pg';
import { createSlot, readPublicationsId, type SlotWait } from '../../changelog/index.pg.ts';
import {
  adoptMembers,
  adoptNumber,
  beginLog,
  beginTopology,
  reconcileSources,
  TopologyStore,
} from '../../topology/index.pg.ts';
import {
  newestOf,
  newNode,
  nodeAddresses,
  nodeNamed,
  noTopology,
  presentNodes,
  wantedVoters,
  withEdges,
  withVersion,
  withVoters,
  type AddedBy,
  type Command,
  type Topology,
  type WithoutShards,
} from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { lockBriefly } from '../../tables/catalog.pg.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { isConnectionError } from '../../postgres/classify.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { withWatchdog } from '../../postgres/watchdog.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { keepAliveSql } from '../../postgres/lock-session.pg.ts';
import { inLockOrder, locks } from '../../postgres/locks.ts';
import { Sessions, type Session } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { NodeNumber } from '../../model/clocks/dot.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { proposeOwnState } from '../../ddl/index.pg.ts';
import { noteOwn } from '../identity/identity.pg.ts';
import { edgeSlot, logSlot, publicationNames } from '../../model/names.ts';
import { joinNode } from './join.pg.ts';
import { storedAddress } from '../../topology/index.ts';
import { assignNumbers, type FoundNode } from '../../model/node-numbers.ts';
import {
  type SurveyOptions,
  survey,
  type Survey,
  readSurveyEntry,
  judged,
  updateSchema,
  type SurveyEntry,
} from './survey.pg.ts';
import { answerTimeoutMs } from '../../postgres/timeouts.ts';
import { cannotWrite, requireWritable } from '../../postgres/unwritable.pg.ts';
import { flushSql } from '../../postgres/flush.pg.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { programVersions } from '../../platform/config/versions.ts';
import { until } from '../../platform/loops.ts';

export interface InitOptions extends SurveyOptions {
  readonly signal?: AbortSignal;
  /** Options for the node that is being added (`SurveyOptions.adding`). */
  readonly added?: AddedBy & {
    /** Identifies this attempt to add the node, so that it can be cancelled (`cancel-join`). */
    readonly attempt?: string;
    readonly withoutShards?: WithoutShards | undefined;
    /** Called just before the node is registered. It throws if the node is no longer wanted. */
    readonly check?: () => Promise<void>;
  };
  /** Called if the creation of a slot takes long, with what it waits for. */
  readonly onWaiting?: SlotWait['onWaiting'];
}

/** How often the nodes of the cluster may change during an attempt before initialization gives up. */
const listsMax = 10;

/** Sets up all nodes of the cluster, and returns them. Throws if one of them cannot take part. */
export async function initCluster(options: InitOptions): Promise<ClusterNode[]> {
  const nodes = await until(async () => setUp(options, await survey(options)), {
    everyMs: 0,
    attempts: listsMax,
  });
  if (nodes !== null) return nodes;
  throw new PgquorumError('not_ready', 'the members of the cluster changed during every attempt: try again');
}

const answerWithinMs = 10_000;
/**
 * Turns on TCP keepalives. Without them, the server would keep the membership lock for hours after the machine of the
 * process has died.
 */
const keepAlive = (node: NodeAddress) => ({
  text: keepAliveSql,
  query_timeout: answerTimeoutMs(node, answerWithinMs),
});

type Open = Session<NodeAddress>;

/**
 * Runs `work` with the membership lock of each node, so that only one process at a time can set up nodes or begin a
 * Raft group. The signal ends the wait for the locks, which is long if many processes queue across regions.
 */
export async function withMembershipLocks<T>(
  nodes: readonly NodeAddress[],
  work: (open: readonly Open[]) => Promise<T>,
  signal: AbortSignal = new AbortController().signal,
): Promise<T> {
  // Closing the connections releases the locks.
  await using sessions = new Sessions(nodes, { application: 'pgquorum initialize' });
  const open = await sessions.onAll();
  for (const { node, client } of open) await client.query(keepAlive(node));
  await withWatchdog(open, async () => {
    using _listener = addAbortListener(signal, () => void sessions.close());
    for (const { client } of inLockOrder(open))
      await client.query(`select pg_advisory_lock(${locks.membership})`);
  });
  return await work(open);
}

/**
 * Decides a command that removes a voter. If the remaining nodes all answer and yet cannot decide, even under the
 * membership locks, the majority is lost. They then begin a new Raft group.
 */
export async function decideOrRegroup(
  remaining: readonly NodeAddress[],
  command: Command,
  { by, onRegroup }: { readonly by?: string | undefined; readonly onRegroup?: (cause: unknown) => void },
): Promise<void> {
  await withMembershipLocks(remaining, async (open) => {
    await using store = new TopologyStore(remaining);
    try {
      await store.decide(command, by);
    } catch (cause) {
      if (!hasCode(cause, 'replicas_unavailable')) throw cause;
      onRegroup?.(cause);
      for (const { client } of inLockOrder(open))
        await lockBriefly(client, () => client.query(`select pg_advisory_lock(${locks.collections})`));
      await store.decideWithoutMajority(command, by);
    }
  });
}

/**
 * Throws if commits hang on the node. The setup writes on every node without a timeout, so this tries a commit first.
 * There may be no replicator whose heartbeat would show the problem.
 */
function requireCommits(node: NodeAddress): Promise<void> {
  return withConnection(node, { application: 'pgquorum control', answerWithinMs }, async (client) => {
    await requireWritable(client, node.name);
    await client.query(flushSql).catch((cause: unknown) => {
      throw isConnectionError(cause) ? cannotWrite(node.name, 'commits_hang') : cause;
    });
  });
}

const sameNames = (a: readonly NodeAddress[], b: readonly NodeAddress[]): boolean =>
  a.length === b.length && a.every(({ name }) => b.some((other) => other.name === name));

/** Sets up the nodes that the survey has found. Returns null if the cluster's nodes have changed since the survey. */
export async function setUp(options: InitOptions, surveyed: Survey): Promise<ClusterNode[] | null> {
  for (const { problem } of surveyed.entries) if (problem !== null) throw problem;
  const addresses = surveyed.entries.map(({ address }) => address);
  await awaitAll(
    surveyed.entries.flatMap(({ address, isSetUp }) => (isSetUp ? requireCommits(address) : [])),
  );
  const work = async (open: readonly Open[]): Promise<ClusterNode[] | null> => {
    const found = await withWatchdog(open, () =>
      awaitAll(open.map(({ client, node }) => readSurveyEntry(client, node, options.cluster))),
    );
    const topology = newestOf(found.map((entry) => entry.topology));
    if (!sameNames(nodeAddresses(topology, options.nodes, options.adding), addresses)) return null;
    const places = open.map((session, at) => ({ ...session, ...judged(found[at]!, topology, options) }));
    for (const { problem } of places) if (problem !== null) throw problem;
    await withWatchdog(open, () =>
      awaitAll(
        places.map(async ({ identity, client, address }) => identity ?? updateSchema(client, address)),
      ),
    );
    return topology.index === 0 ? initFirstNodes(options, places) : admit(options, places, topology);
  };
  return withMembershipLocks(addresses, work, options.signal);
}

type Place = Open & SurveyEntry;

const describe = ({ address }: Place) => ({
  ...address,
  url: storedAddress(address.url, true),
  role: 'voter' as const,
});

/**
 * Initializes a new cluster. The topology is written last, so if any node has a topology, all initial nodes have their
 * slots.
 */
async function initFirstNodes(options: InitOptions, places: readonly Place[]): Promise<ClusterNode[]> {
  const numbers = assignNumbers(places.map(({ identity }) => identity));
  const initialNodes = places.map((place, at) => newNode(describe(place), numbers[at]!));
  const named: Topology = {
    ...noTopology,
    index: 1,
    nodes: new Map(initialNodes.map((node) => [String(node.member), node])),
  };
  const voters = wantedVoters(named).toSorted((a, b) => a - b);
  const topology = withEdges(withVersion(withVoters(named, voters), programVersions.newest), 0);
  return withWatchdog(places, async () => {
    // Forget the members that an interrupted attempt has stored, because it may have had another list of nodes.
    for (const { client, identity } of places)
      if (identity !== null)
        await client.query(
          'delete from pgquorum.member; update pgquorum.node set members_index = 0, edges_index = -1',
        );
    const nodes = await awaitAll(places.map((place) => writeIdentity(place, options, topology)));
    await makeEdges({ ...options, topology }, places, nodes);
    for (const [at, { client, name }] of places.entries()) {
      const { member } = initialNodes[at]!;
      await transaction(client, async () => {
        await beginTopology(client, topology, { cluster: options.cluster, name, member });
        await beginLog(client, topology, { member, term: 1, voters });
      });
    }
    return nodes;
  });
}

/**
 * Adds the listed nodes that are new. If a new node cannot be registered now, the registered nodes are still set up
 * before this throws.
 */
async function admit(
  options: InitOptions,
  listed: readonly Place[],
  known: Topology,
): Promise<ClusterNode[]> {
  await using store = new TopologyStore(listed.map(({ address }) => address));
  const { topology, refusal } = await register(store, listed, { ...options, known });
  const places = listed.filter(({ name }) => nodeNamed(topology, name) !== undefined);
  const nodes = await withWatchdog(places, async () => {
    const found: ClusterNode[] = [];
    // Set up new nodes first. A new node's database must say that it is joining before the other nodes know of it.
    for (const place of places.toSorted((a, b) => Number(a.isSetUp) - Number(b.isSetUp))) {
      const { client, name } = place;
      found[places.indexOf(place)] = await writeIdentity(place, options, topology);
      const { member } = nodeNamed(topology, name)!;
      await beginTopology(client, topology, { cluster: options.cluster, name, member });
    }
    // Store each node's current node number on all other nodes. The topology may not have a changed number yet.
    for (const { client, name } of places)
      for (const { identity } of places)
        if (identity !== null && identity.name !== name) await adoptNumber(client, identity);
    await makeEdges({ ...options, topology }, places, found);
    return found;
  });
  for (const { name, joining } of presentNodes(topology))
    if (joining === 'preparing') await store.decide({ kind: 'activate-node', name });
  if (refusal !== null) throw refusal;
  return nodes;
}

async function register(
  store: TopologyStore,
  places: readonly Place[],
  { known, adding, added }: InitOptions & { readonly known: Topology },
): Promise<{ topology: Topology; refusal: unknown }> {
  let topology = known;
  for (const {
    name,
    address: { zone },
  } of places)
    if (zone !== (nodeNamed(topology, name)?.zone ?? zone))
      topology = await store.propose({ kind: 'describe-node', name, zone });
  const fresh = places.filter(({ name }) => nodeNamed(topology, name) === undefined);
  if (fresh.length === 0) return { topology, refusal: null };
  const members = places.filter(({ isSetUp }) => isSetUp);
  // Update the topology first: a node may have finished joining a moment ago.
  for (const { client } of members) await proposeOwnState(store, client, topology);
  // Before the new node is registered, take the lock on the collections, which joining needs. Otherwise the node could
  // be registered and then be unable to join, and every process that starts would wait for it.
  const like = members.find(({ identity }) => !identity!.joining)?.client;
  if (like !== undefined)
    await lockBriefly(like, () => like.query(`select pg_advisory_lock(${locks.collections})`));
  for (const place of fresh) {
    if (place.identity !== null)
      throw new PgquorumError(
        'node_misfit',
        `node ${place.name} was set up with other nodes than those of this cluster`,
      );
    const {
      role = 'voter',
      by,
      attempt,
      check,
      withoutShards,
    } = (place.name === adding ? added : undefined) ?? {};
    try {
      await check?.();
      const node = { ...describe(place), ...(withoutShards && { withoutShards }) };
      topology = await store.propose({ ...node, kind: 'add-node', role, attempt }, by);
    } catch (refusal) {
      return { topology, refusal };
    }
  }
  return { topology, refusal: null };
}

/** Gives the database its node number if it has none, and stores the list of members in it. */
async function writeIdentity(
  { client, name, address, identity }: Place,
  { cluster, log }: InitOptions,
  topology: Topology,
): Promise<ClusterNode> {
  const self = nodeNamed(topology, name)!;
  const joining = identity?.joining ?? self.joining === 'copying';
  if (identity === null)
    await client.query(
      `with beat as (insert into pgquorum.heartbeat (number, at) values ($3, clock_timestamp()) on conflict do nothing)
       insert into pgquorum.node (cluster, name, number, spare, zone, log, joining_since, system_identifier, timeline,
         started)
       values ($1, $2, $3, $4, $5, $6, case when $7 then clock_timestamp() end,
         coalesce((select system_identifier::text from pg_control_system()), 'unknown'),
         substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), pg_postmaster_start_time())`,
      [cluster, name, self.number, self.spare, self.zone, log, joining],
    );
  await adoptMembers(client, topology, self);
  await noteOwn(client);
  const { number, spare } = identity ?? (self as FoundNode);
  return { name, number, spare, address, joining };
}

type EdgesOptions = InitOptions & { readonly topology: Topology };

async function makeEdges(
  options: EdgesOptions,
  places: readonly Place[],
  nodes: readonly ClusterNode[],
): Promise<void> {
  const clients = places.map(({ client }) => client);
  for (const at of nodes.keys()) await makeSources(clients, nodes, at, options);
  const like = clients.find((_, at) => nodes[at]!.joining !== true);
  for (const [at, joiner] of nodes.entries())
    if (joiner.joining === true)
      await joinNode({
        ...options,
        joiner,
        client: clients[at]!,
        like,
      });
}

/**
 * Creates the sources (incoming edges) of the node `numbered[at]`. With the WAL as change log, the node has one slot on
 * every peer. With Kafka, it has one slot on itself, which feeds its topic. An origin that has collections may have
 * rows already, so its edge is left to the replicator, which finds out what must be copied.
 */
async function makeSources(
  clients: readonly pg.Client[],
  numbered: readonly ClusterNode[],
  at: number,
  options: EdgesOptions,
): Promise<void> {
  const target = numbered[at]!;
  const client = clients[at]!;
  if (options.log === 'kafka') await makeCapture(client, target, options);
  if (target.joining === true) return; // its edges begin with a full resync (membership/startup/join.pg.ts)
  await reconcileSources(client, options.topology, target.name);
  const { rows } = await client.query<{ origin: number; log: string }>(
    `select s.origin, s.log from pgquorum.source s where s.state = 'creating' and s.log <> 'capture'`,
  );
  for (const [index, { number, address }] of numbered.entries()) {
    const origin = clients[index]!;
    const log = rows.find((row) => row.origin === number)?.log;
    if (log === undefined || (await hasCollections(origin))) continue;
    // Take the lock of the edge, which lasts until this connection closes. If a replicator holds the lock, that
    // replicator opens the edge.
    if (!(await NodeLock.tryOn(client, `edge ${log} ${number}`))) continue;
    const slot = edgeSlot(options.cluster, number, target.number);
    const wait = { ...options, node: address };
    if (log === 'wal') await makeSource({ target: client, origin, number, log: 'wal', slot, wait });
    else await client.query(`update pgquorum.source set state = 'ready' where origin = $1`, [number]);
  }
}

const hasCollections = async (client: pg.Client): Promise<boolean> =>
  (await client.query('select from pgquorum.collection limit 1')).rowCount === 1;

async function makeCapture(
  client: pg.Client,
  { number, address }: ClusterNode,
  options: InitOptions,
): Promise<void> {
  // While a node changes its number, its capture source moves to the new number (renumber.pg.ts). The feed then creates
  // the slot, as it does when the slot was lost.
  const slot = logSlot(options.cluster, number);
  const { rowCount } = await client.query(
    `insert into pgquorum.source as s (origin, log, state, slot, log_id)
      select $1, 'capture', 'creating', $2, '' from pgquorum.node n where n.former is null and n.log = 'kafka'
      on conflict (origin, log) do update set slot = s.slot where s.state = 'creating' and s.log_id = ''`,
    [number, slot],
  );
  const wait = { ...options, node: address };
  if (rowCount === 1)
    await makeSource({ target: client, origin: client, number, log: 'capture', slot, wait });
}

interface SourceOptions {
  readonly target: pg.Client;
  readonly origin: pg.Client;
  readonly number: NodeNumber;
  readonly log: 'wal' | 'capture';
  readonly slot: string;
  readonly wait: SlotWait;
}

/** For a source in state `creating`: creates its slot, and stores its first position. */
async function makeSource(options: SourceOptions): Promise<void> {
  const { target, origin, number, log, slot } = options;
  failpoint('source-announced');
  await origin.query(
    'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1 and not active and ' +
      'database = current_database()',
    [slot],
  );
  const made = await createSlot(origin, slot, options.wait);
  failpoint('source-slot-made');
  if (log === 'wal' && (await hasCollections(origin))) return;
  const publication = await readPublicationsId(origin);
  if (publication === null)
    throw new PgquorumError('node_misfit', `the publication ${publicationNames.join(' or ')} is missing`);
  await target.query(
    `with first as (
       insert into pgquorum.progress (origin, log, position) values ($1, $2, $5)
       on conflict (origin, log) do update set position = excluded.position
     )
     update pgquorum.source set state = 'ready', publication = $3, log_id = $4, problem = null,
     problem_since = null where origin = $1 and log = $2`,
    [number, log, publication, made.lsn, String(made.position)],
  );
}
