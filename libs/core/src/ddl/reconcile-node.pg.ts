/**
 * The loop `topology` of a replicator. It brings its node up to date with decisions that the proposers could not apply
 * there: because the node was down, a table was locked, or the proposer died. Each collection has its own transaction.
 * If a collection cannot be changed now, the loop records the reason, and continues with the others.
 *
 * The loop also proposes what only the node knows: that it has joined or has taken another node number, and what schema
 * changes have done to its collections.
 */
import type pg from 'pg';
import { isUnreachable } from '../postgres/classify.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { type Schedule, every, until } from '../platform/loops.ts';
import { WorkChecks } from '../postgres/work-checks.pg.ts';
import { withConnection } from '../postgres/connect.pg.ts';
import { withWatchdog } from '../postgres/watchdog.pg.ts';
import type { Logger } from '../platform/observability/logger.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import {
  newestTopology,
  readMemberStatus,
  readTopology,
  reconcileConnection,
  reconcilePlacement,
  TopologyStore,
} from '../topology/index.pg.ts';
import {
  countedNodes,
  followedNumber,
  followedSetting,
  isLearner,
  nodeNamed,
  schemaChangesRevision,
  schemaCutsOf,
  type DecidedCollection,
  type FollowCommand,
  type Topology,
} from '../topology/index.ts';
import { readSchemaNumber } from '../replication/index.pg.ts';
import type { NodeAddress } from '../platform/config/settings.ts';
import { Sessions } from '../postgres/sessions.pg.ts';
import { peerConnection } from '../tables/shard-map.pg.ts';
import { transactionWith } from '../postgres/transaction.pg.ts';
import { lockCollections, readCollection } from '../tables/catalog.pg.ts';
import { isPgquorumError } from '../platform/errors/error.ts';
import { monotonicMs } from '../platform/runtime.ts';
import { spreadTimeoutMs } from '../postgres/timeouts.ts';
import { hasOldTemplatesSql, placeSchemaChanges } from './changes/place.pg.ts';
import { endAbandonedQuiesce, hasQuiesceSql } from './changes/quiesce.pg.ts';
import { failedOn } from './jobs/nodes.pg.ts';
import { takesCollections, readReconciled, reconcileCollection } from './create/reconcile-collection.pg.ts';
import { hasOldShapeSql, renewTriggers } from '../tables/renew-triggers.pg.ts';

export interface NodeReconcilerOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  /** Whether other nodes have a newer topology than this one. */
  readonly isBehind: () => boolean;
  /** Closes the node to writes, because it has a late schema change. It is called again and again. */
  readonly close: (client: pg.Client) => Promise<void>;
  readonly logger: Logger;
}

/** SQL: whether the node has joined or taken another node number, and the topology does not record that yet. */
const isOwnStateNewSql = `exists (select from pgquorum.node n, pgquorum.topology t, pgquorum.topology_part p
  where p.kind = 'nodes' and p.name = t.member::text and not (p.value ->> 'removed')::boolean and n.former is null
  and n.started = pg_postmaster_start_time()
  and ((p.value ->> 'number')::smallint <> n.number or p.value ->> 'joining' = 'copying' and n.joining_since is null))`;
/** SQL: whether the topology lacks a schema change. The node that made it gets a few seconds to propose it first. */
const isSchemaAheadSql = `exists (select from pgquorum.schema_change s, pgquorum.node n
  where s.number = 1 + coalesce((select (p.value ->> 'value')::bigint from pgquorum.topology_part p
    where p.kind = 'settings' and p.name = '${followedSetting}'), 0)
  and (s.node = n.name or abs(extract(epoch from clock_timestamp() - s.made_at)) > 5))`;
const workSql = (): string => `(exists (select from pgquorum.topology t where t.reconciled < t.index)
  or ${isOwnStateNewSql} or ${isSchemaAheadSql} or ${hasQuiesceSql} or ${hasOldTemplatesSql()} or ${hasOldShapeSql})`;

/** The most schema changes that one command records in the topology. */
const followedMax = 200;
/** How long one round waits for other nodes to run these changes. */
const followPatience = { everyMs: 30, withinMs: 1000 };

/** The pause while a collection cannot be brought up to date. */
const afterProblemMs = 2000;

/** Runs until the signal aborts or an error occurs. */
export async function runNodeReconciler(options: NodeReconcilerOptions, schedule: Schedule): Promise<void> {
  const { node, isBehind } = options;
  await using checks = WorkChecks.on(node.address);
  const retryAt = new Map<string, number>();
  const hasWorkSql = workSql();
  await every(schedule, async () => {
    if (!isBehind() && !(await checks.isAny(hasWorkSql))) return;
    // Do not use the time limits of `reconcileConnection`, because a detach may have to save many losing rows.
    const connection = { application: reconcileConnection.application, signal: schedule.signal };
    const isDone = await withConnection(node.address, connection, (client) =>
      withWatchdog([{ node: node.address, client }], () => reconcileOnce(client, options, retryAt)),
    );
    if (isDone) retryAt.clear();
    return isDone ? schedule.everyMs : afterProblemMs;
  });
}

async function reconcileOnce(
  client: pg.Client,
  { node, nodes, isBehind, close, logger }: NodeReconcilerOptions,
  retryAt: Map<string, number>,
): Promise<boolean> {
  const topology = isBehind() ? await newestTopology(nodes) : await readTopology(client);
  const peers = nodes.filter(({ name }) => name !== node.name).map(({ address }) => address);
  // The topology describes other tables than such a node has, so it follows nothing, and proposes nothing.
  const closeIfLate = async (): Promise<boolean> => {
    if (schemaCutsOf(topology).length === 0) return false;
    const isLate = (await client.query('select where pgquorum.has_late_change()')).rowCount === 1;
    if (isLate) await close(client);
    return isLate;
  };
  if (await closeIfLate()) return false;
  if (schemaChangesRevision(topology) > 0) {
    await using sessions = new Sessions(peers, peerConnection);
    await endAbandonedQuiesce({ name: node.name, node: node.address, client }, sessions, topology);
  }
  const isDone = await reconcileNode(client, topology, { peers, logger, retryAt });
  // placeSchemaNode has waited for the last schema change of this node.
  if (await closeIfLate()) return false;
  if (isDone)
    await client.query('update pgquorum.topology set reconciled = $1 where reconciled < $1', [
      topology.index,
    ]);
  const { rows } = await client.query<{ isNew: boolean; isAhead: boolean; isAltered: boolean }>(
    `select ${isOwnStateNewSql} as "isNew", ${isSchemaAheadSql} as "isAhead", ${hasOldShapeSql} as "isAltered"`,
  );
  if (rows[0]!.isAltered) await renewTriggers(client, { waits: false });
  // A learner's copy does not make a schema change last, so the full nodes propose it.
  if (rows[0]!.isAhead && !isLearner(topology, node.name)) {
    const { rows: changes } = await client.query<FollowCommand['changes'][number]>(
      `select s.number::float8, s.collections, s.schemas from pgquorum.schema_change s
        where s.number > $1 and s.number <= $2 order by s.number limit ${followedMax}`,
      [followedNumber(topology), await lastLastingChange(client, topology, peers)],
    );
    await using store = new TopologyStore(nodes);
    if (changes.length > 0) await store.decide({ kind: 'follow-schema', changes });
  }
  if (rows[0]!.isNew) {
    await using store = new TopologyStore(nodes);
    await proposeOwnState(store, client, await store.read());
  }
  return isDone;
}

/**
 * Returns the last schema change of this node that no failover can make late. If its node may be the writer, a majority
 * of the nodes must have it: the next writer hears of all changes that half of the nodes have.
 */
async function lastLastingChange(
  client: pg.Client,
  topology: Topology,
  peers: readonly NodeAddress[],
): Promise<number> {
  const { rows } = await client.query<{ number: number; signature: string; mayBeCut: boolean }>(
    `select s.number::float8, s.signature, pgquorum.writer_setting() #>> array['terms', s.node, 'epoch'] is not null
        and (t.lease_ceiling > 0 or pgquorum.writer_setting() ->> 'failover' = 'wait') as "mayBeCut"
      from pgquorum.schema_change s, pgquorum.topology t where s.number > $1 order by s.number limit ${followedMax}`,
    [followedNumber(topology)],
  );
  if (!rows.some(({ mayBeCut }) => mayBeCut)) return rows.at(-1)?.number ?? 0;
  const counted = countedNodes(topology).map(({ name }) => name);
  const asked = peers.filter(({ name }) => counted.includes(name));
  const hasSql = `select max(s.number)::float8 as number from pgquorum.schema_change s
    join unnest($1::bigint[], $2::text[]) o (number, signature) using (number, signature)`;
  const values = [rows.map(({ number }) => number), rows.map(({ signature }) => signature)];
  const had = new Map<string, number>();
  const ofMajority = (): number =>
    [rows.at(-1)!.number, ...had.values()].toSorted((a, b) => b - a)[Math.floor(counted.length / 2)] ?? 0;
  // Each peer is asked by itself, so that one that is silent delays nothing.
  const enough = new AbortController();
  const ask = (peer: NodeAddress): Promise<unknown> =>
    withConnection(peer, { ...peerConnection, signal: enough.signal }, (there) =>
      until(
        async () => {
          had.set(
            peer.name,
            (await there.query<{ number: number | null }>(hasSql, values)).rows[0]!.number ?? 0,
          );
          if (ofMajority() === rows.at(-1)!.number) enough.abort();
          return false;
        },
        { ...followPatience, stop: enough.signal },
      ),
    ).catch((cause: unknown) => {
      if (!enough.signal.aborted && !isUnreachable(cause)) throw cause;
    });
  await awaitAll(asked.map(ask));
  return ofMajority();
}

/** Returns false if something has to wait. For a collection, the reason is in pgquorum.reconciled. */
export async function reconcileNode(
  client: pg.Client,
  topology: Topology,
  options: Omit<ReconcileNodeOptions, 'node'>,
): Promise<boolean> {
  const status = await readMemberStatus(client);
  const self = topology.nodes.get(String(status?.member));
  if (self === undefined || self.removed) return true;
  const isPlaced = await reconcilePlacement(client, topology, self.member).then(
    () => true,
    (cause: unknown) => {
      if (!hasCondition(cause, 'lock_not_available')) throw cause;
      return false;
    },
  );
  const hasCollections = await reconcileCollections(client, topology, { ...options, node: self.name });
  const hasSchemaNode = await placeSchemaChanges(client, topology, self.name).then(
    () => true,
    (cause: unknown) => {
      if (isUnreachable(cause)) throw cause;
      options.logger.warn({ err: cause }, 'this node cannot follow the settings for schema changes yet');
      return false;
    },
  );
  return hasCollections && hasSchemaNode && isPlaced;
}

export interface ReconcileNodeOptions {
  /** The name of the node. */
  readonly node: string;
  readonly peers: readonly NodeAddress[];
  readonly logger: Logger;
  /** For a caller that reconciles repeatedly: the earliest time of the next attempt, by collection and revision. */
  readonly retryAt?: Map<string, number> | undefined;
}

/** The lock timeout is short, because users queue behind a waiting lock request. */
const briefWaitMs = 1000;

/**
 * The pause before a retry is the duration of the failed attempt times this factor. So an attempt that locks its table
 * for long is repeated rarely.
 */
const backoffFactor = 10;

/** Returns false if a collection is still behind. */
async function reconcileCollections(
  client: pg.Client,
  topology: Topology,
  options: ReconcileNodeOptions,
): Promise<boolean> {
  const { rows } = await client.query<{ collection: string; revision: number }>(
    'select c.collection, c.revision from pgquorum.reconciled c',
  );
  const done = new Map(rows.map(({ collection, revision }) => [collection, revision]));
  const behind = [...topology.collections.values()].filter(
    ({ name, revision }) => revision > (done.get(name) ?? 0),
  );
  if (behind.length === 0) return true;
  if (!(await takesCollections(client))) return false;
  await using peers = new Sessions(options.peers, peerConnection);
  let isDone = true;
  for (const decided of behind) {
    const attempt = `${decided.name} ${decided.revision}`;
    const beganMs = monotonicMs();
    // If this revision records a schema change that the node has not run yet, wait until replication brings that
    // change. If it never arrives, health reports a problem with the edge.
    const isEarly =
      decided.followed !== undefined && decided.followed.number > (await readSchemaNumber(client));
    if (isEarly || beganMs < (options.retryAt?.get(attempt) ?? 0)) {
      isDone = false;
      continue;
    }
    try {
      if (!(await markFollowed(client, decided)))
        await reconcileLate(client, decided, { ...options, sessions: peers });
    } catch (cause) {
      if (isUnreachable(cause)) throw cause;
      options.retryAt?.set(attempt, beganMs + backoffFactor * (monotonicMs() - beganMs));
      await recordProblem(client, decided, cause, options);
      isDone = false;
    }
  }
  return isDone;
}

/**
 * Marks a revision as reconciled if it only records what schema changes have already done on this node. This needs no
 * collections lock, which a migration holds for long. Returns false if work is left: for example, a node that has just
 * joined may have the table and still lack the collection.
 */
async function markFollowed(client: pg.Client, decided: DecidedCollection): Promise<boolean> {
  const { name, epoch, revision, live, followed } = decided;
  if (followed === undefined) return false;
  const { rowCount } = await client.query(
    `update pgquorum.reconciled o set revision = greatest(o.revision, $2), problem = null, problem_since = null
      where o.collection = $1 and o.revision >= $3 and o.epoch = $4
      and exists (select from pgquorum.collection c where c.name = $1) = $5`,
    [name, revision, followed.after, epoch, live !== null],
  );
  return rowCount === 1;
}

async function reconcileLate(
  client: pg.Client,
  decided: DecidedCollection,
  { node, peers, logger, sessions }: ReconcileNodeOptions & { readonly sessions: Sessions<NodeAddress> },
): Promise<void> {
  const settings = { lock_timeout: spreadTimeoutMs(peers, 'decision', briefWaitMs) };
  await transactionWith(client, { settings }, async () => {
    // The process that proposed the change holds this lock until it has committed. Usually nothing is left to do then.
    await lockCollections(client);
    const done = await readReconciled(client, decided.name);
    if (done.revision >= decided.revision) return;
    await client.query(`set local lock_timeout = ${briefWaitMs}`);
    const isNew =
      decided.live !== null &&
      (done.epoch < decided.epoch || (await readCollection(client, decided.name)) === null);
    const like = isNew ? await upToDatePeer(sessions, decided) : undefined;
    const reconcile = (): Promise<void> =>
      reconcileCollection(client, decided, { node, when: 'late', like, logger });
    // Read the peer in one snapshot, so that its table matches its definition.
    await (like === undefined
      ? reconcile()
      : transactionWith(like, { isolation: 'repeatable read' }, reconcile));
    logger.info(
      { collection: decided.name },
      'brought a collection up to date that was changed without this node',
    );
  });
}

async function upToDatePeer(
  sessions: Sessions<NodeAddress>,
  decided: DecidedCollection,
): Promise<pg.Client | undefined> {
  for (const { client } of await sessions.onLive())
    if ((await readReconciled(client, decided.name)).revision === decided.revision) return client;
  return undefined;
}

async function recordProblem(
  client: pg.Client,
  { name: collection, revision }: DecidedCollection,
  cause: unknown,
  { node, logger }: ReconcileNodeOptions,
): Promise<void> {
  const problem = isPgquorumError(cause) ? cause.detail : failedOn(node, cause);
  const { rowCount } = await client.query(
    `insert into pgquorum.reconciled as c (collection, problem, problem_since) values ($1, $2, clock_timestamp())
     on conflict (collection) do update set problem = $2, problem_since = coalesce(c.problem_since, clock_timestamp())
     where c.revision < $3 and c.problem is distinct from $2`,
    [collection, problem, revision],
  );
  if (rowCount === 1)
    logger.warn(
      { collection, problem },
      'a collection cannot be brought up to date yet, and will be retried',
    );
}

/** Proposes what the topology does not know yet about the node of `client`. */
export async function proposeOwnState(
  store: TopologyStore,
  client: pg.Client,
  topology: Topology,
): Promise<void> {
  const { rows } = await client.query<{ name: string; number: number; former: number[]; joined: boolean }>(
    `select n.name, n.number, n.joining_since is null as joined,
      array(select m.number from pgquorum.member m where m.name = n.name and m.retired and m.change is null) as former
    from pgquorum.node n where n.former is null and n.started = pg_postmaster_start_time()`,
  );
  if (rows[0] === undefined) return;
  const { name, number, former, joined } = rows[0];
  const known = nodeNamed(topology, name);
  if (known === undefined) return;
  if (known.number !== number && !known.former.includes(number))
    await store.decide({ kind: 'renumber-node', name, number, former });
  if (known.joining === 'copying' && joined) await store.decide({ kind: 'activate-node', name });
}
