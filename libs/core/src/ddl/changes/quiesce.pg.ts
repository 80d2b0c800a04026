/**
 * Closes all nodes but the schema node to writes, waits until their writes have arrived everywhere, and then allows
 * the schema changes that remove or restrict something. `pgquorum migrate` does so around a command, and a replicator
 * for the statements that ask for it (asks.pg.ts).
 *
 * The permit is a row in pgquorum.quiesce on the schema node. It is a lease: its holder renews it, and any process may
 * delete it once it has expired or the holder's session is gone. The permit is a row and not an entry of the Raft log,
 * because a schema change must lock it until its commit.
 *
 * Invariant: a node opens only after the permit is deleted, and after it has applied all that the schema node had
 * committed by then. If the holder is killed, the node's replicator opens the node.
 */
import type pg from 'pg';
import { cutover } from '../../nodes/index.ts';
import { nodeNamed, schemaChangesOf, schemaCutsOf, type Topology } from '../../topology/index.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import { mergesColumns } from '../../tables/conflict-rules.ts';
import { mergesSql } from '../../model/changes/conflict-record.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { every, retry, until } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { monotonicMs, randomId } from '../../platform/runtime.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { quoteText, type TableName } from '../../postgres/identifier.ts';
import { locks } from '../../postgres/locks.ts';
import type { Session, Sessions } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { sqlState } from '../../postgres/sqlstate.ts';
import { logsOf, reachedOn, readSchemaNumber, schemaNumberSql } from '../../replication/index.pg.ts';
import { drain, drainsOfMerges, type Lag } from '../../replication/index.ts';
import { commitBriefly, placeWaitTriggers } from './place.pg.ts';
import { getsLocks, lockOwnersSql, refused, SchemaCluster } from './cluster.pg.ts';
import { defaultSchemaNode, ensureSchemaNode } from './schema-node.pg.ts';
import { renewTriggers } from '../../tables/renew-triggers.pg.ts';

export interface QuiesceOptions {
  /** The node on which the work changes the schema. Default: the present schema node. */
  readonly node?: string | undefined;
  /** Nodes that may be down. Writes that only these nodes have may not fit the schema afterwards. */
  readonly without: readonly string[];
  /** The limit for each wait: for a backup, for writing transactions, for the drain, and for the nodes to catch up. */
  readonly waitMs: number;
  /**
   * Which rows stay if a table gets a primary key, and has rows on several nodes: `all`, or `only:<schema node>`.
   * Undefined: the statement is refused.
   */
  readonly merge?: string | undefined;
  /** Called when a step begins, and while something is in its way. The text continues "waiting for". */
  readonly onWait?: (what: string) => void;
}

export interface Quiesced {
  readonly schemaNode: string;
  readonly closed: readonly string[];
  /** Aborts if the permit could not be renewed. */
  readonly signal: AbortSignal;
  readonly remainingMs: number;
}

type Permit = Pick<Quiesced, 'signal' | 'remainingMs'>;

export interface KeylessTable extends TableName {
  /** `schema.table`, quoted where SQL needs it. */
  readonly table: string;
}

/** SQL: the tables without a primary key. Those partitioned by an expression are left out: they cannot have one. */
const keylessSql = `select n.nspname as schema, r.relname as name, format('%I.%I', n.nspname, r.relname) as "table"
  from pg_namespace n join pg_class r on r.relnamespace = n.oid
  where n.nspname = any ($1) and r.relkind in ('r', 'p') and r.relpersistence = 'p' and not r.relispartition
    and not exists (select from pg_partitioned_table p where p.partrelid = r.oid and p.partexprs is not null)
    and not exists (select from pg_index i where i.indrelid = r.oid and i.indisprimary) order by 1, 2`;

/** A replicator waits only this long for a node to catch up before it opens. Then it tries again later. */
const briefOpenMs = 2000;
const leaseMs = 30_000;
const expirySql = `clock_timestamp() + interval '${leaseMs} milliseconds'`;
const isAbandonedSql = `(q.expires_at < clock_timestamp()
  or not exists (select from pg_stat_activity a where a.pid = q.holder))`;

/**
 * Runs `work` while the cluster is quiesced. Returns its result, the new tables that have no primary key, and the nodes
 * that are still closed at the end. These nodes open by themselves when they have caught up.
 */
export async function whileQuiesced<T>(
  nodes: readonly NodeAddress[],
  options: QuiesceOptions,
  work: (quiesced: Quiesced) => Promise<T>,
): Promise<{ result: T; stillClosed: string[]; keyless: KeylessTable[] }> {
  const { without, merge, waitMs, onWait } = options;
  let step = '';
  const begin = (what: string): void => onWait?.((step = what));
  // After a colon, an obstacle has the advice for a refusal.
  const onObstacle = (text: string) => Promise.resolve(onWait?.(`${step}: ${text.split(': ')[0]}`));
  await using cluster = await SchemaCluster.open(nodes, { waiting: { withinMs: waitMs, onObstacle } });
  const node = options.node ?? defaultSchemaNode(cluster);
  if (![undefined, 'all', `only:${node}`].includes(merge))
    throw invalid(`merge: must be all, or only:${node}, because the migration runs on that node`);
  for (const name of without)
    if (nodeNamed(cluster.topology, name) === undefined)
      throw new PgquorumError('node_not_found', `node ${name}`);
  begin(`${node} to become the schema node`);
  await ensureSchemaNode(cluster, { node });
  begin('the other nodes to close');
  const run: Run = { ...(await takingPart(cluster, node, without)), isAsked: false, merge };
  await cluster.place([run.origin, ...run.peers]);
  const keylessOn = (origin: NodeSession) => readKeyless(origin, schemaChangesOf(cluster.topology)!.schemas);
  const before = new Set((await keylessOn(run.origin)).map(({ table }) => table));
  const closed = run.peers.map(({ name }) => name);
  let result: T;
  let stillClosed: string[];
  try {
    result = await quiesce(run, (permit) => work(Object.assign(permit, { schemaNode: node, closed })));
  } finally {
    begin('the other nodes to catch up and open');
    stillClosed = await endQuiesce(run, options);
  }
  const keyless = (await ifUp(cluster, run.origin, keylessOn)) ?? [];
  return { result, stillClosed, keyless: keyless.filter(({ table }) => !before.has(table)) };
}

/**
 * Holds the permit on `node` during `work`. A transaction there keeps it the schema node, and may have locked any table
 * or sequence of the application. So this touches none of them on that node.
 */
export async function quiesceForStatements(
  cluster: SchemaCluster,
  node: string,
  work: () => Promise<void>,
): Promise<void> {
  const run: Run = { ...(await takingPart(cluster, node, [])), isAsked: true };
  await cluster.place(run.peers);
  // Close nobody while a long transaction is in the way. One that asks for the schema node fails when its node closes.
  const writersSql = `${lockOwnersSql('pgquorum.open_gate', 'RowShareLock')}
    except ${lockOwnersSql('pgquorum_ddl.wants_role', 'ShareLock')}`;
  await awaitAll(run.peers.map((peer) => cluster.outwait(peer, writersSql, longWriter(peer))));
  try {
    await quiesce(run, work);
  } finally {
    await endQuiesce(run, { without: [], waitMs: briefOpenMs });
  }
}

interface Run {
  readonly cluster: SchemaCluster;
  readonly id: string;
  readonly origin: NodeSession;
  readonly peers: readonly NodeSession[];
  /** Whether statements have asked for the permit. Otherwise it belongs to a command. */
  readonly isAsked: boolean;
  readonly merge?: string | undefined;
}

/** The caller must call `endQuiesce` afterwards, also after an error. */
async function quiesce<T>(run: Run, work: (permit: Permit) => Promise<T>): Promise<T> {
  const { cluster, origin, peers, isAsked } = run;
  const { withinMs, stop, onObstacle } = cluster.waiting;
  const all = [origin, ...peers];
  const logs = logsOf(await reachedOn(all));
  // The topology may still lack a schema that was just created.
  const { rows: schemas } = await origin.client.query<{ name: string }>(
    'select s.name from pgquorum_ddl.replicated_schema s',
  );
  const collections = (await listCollections(origin.client)).filter(({ table }) =>
    schemas.some(({ name }) => name === table.schema),
  );
  const behind = ([lag]: readonly Lag[]): string =>
    `changes of ${lag!.origin} have not reached ${lag!.target}: pgquorum status says why`;
  return cutover({
    origins: logs,
    targets: logs,
    ...(isAsked && { catchUpMs: withinMs }),
    drainMs: withinMs,
    drains: collections.some(({ definition }) => mergesColumns(definition.conflicts)) ? drainsOfMerges : 1,
    signal: stop,
    onLags: (lags) => onObstacle?.(behind(lags)),
    refuse: (lags) => refused(behind(lags)),
    fence: (inside: (permit: Permit) => Promise<T>) =>
      withPermit(run, async (permit) => {
        await awaitAll(all.map((session) => excludeBackups(cluster, session)));
        await awaitAll(peers.map((peer) => close(run, peer)));
        return inside(permit);
      }),
    compare: async () => void (await awaitAll(all.map((session) => requireApplied(cluster, session)))),
    commit: (permit) => grant(run).then(() => work(permit)),
  });
}

async function grant(run: Run): Promise<void> {
  const { cluster, id, origin, peers, isAsked, merge } = run;
  await noteLocalRows(run);
  const absent = cluster.names.filter((name) => ![origin, ...peers].some((session) => session.name === name));
  const positions = await readPositions(isAsked ? peers : [origin, ...peers]);
  const { rowCount } = await origin.client.query(
    `with granted as (update pgquorum.quiesce set state = 'quiesced', absent = nullif($2, ''), merge = $3,
      positions = case when not is_asked then pgquorum.sequence_positions() end, highest = (${highestSql('$4')})
      where id = $1 returning is_asked)
    update pgquorum_ddl.answer set permit = case when g.is_asked then 'statements' else 'command' end from granted g`,
    [id, absent.join(', '), merge, JSON.stringify(positions)],
  );
  if (rowCount === 0) throw lost();
}

/** Ends the permit and opens the nodes. Returns those that are still closed. Their replicators open them later. */
async function endQuiesce(
  { cluster, id, peers, ...run }: Run,
  { without, waitMs }: QuiesceOptions,
): Promise<string[]> {
  const origin = await ifUp(cluster, run.origin, async (session) => {
    await endPermits(session.client, `q.id = ${quoteText(id)}`);
    return session;
  });
  if (origin === null) return peers.map(({ name }) => name);
  const opened = await awaitAll(
    peers.map((peer) => ifUp(cluster, peer, (session) => open(session, { id, origins: [origin], waitMs }))),
  );
  return peers.map(({ name }) => name).filter((name, at) => !(opened[at] ?? without.includes(name)));
}

/** Returns null if the node is down. Connects again if the session has ended, because the node may have restarted. */
async function ifUp<T>(
  { sessions }: SchemaCluster,
  session: NodeSession,
  work: (session: NodeSession) => Promise<T>,
): Promise<T | null> {
  try {
    return await retry(async () => work({ ...session, client: await sessions.on(session.name) }), {
      on: isUnreachable,
      onRetry: () => sessions.close(session.name),
      attempts: 2,
    });
  } catch (cause) {
    if (!isUnreachable(cause)) throw cause;
    return null;
  }
}

const readKeyless = async ({ client }: NodeSession, schemas: readonly string[]): Promise<KeylessTable[]> =>
  (await client.query<KeylessTable>(keylessSql, [schemas])).rows;

/** SQL: the tables of the schemas $1 that have rows and are not collections. */
const filledSql = `select format('%I.%I', n.nspname, r.relname) as "table"
  from pg_namespace n join pg_class r on r.relnamespace = n.oid
  where case when n.nspname = any ($1) and r.relkind in ('r', 'p') and not r.relispartition
    and not exists (select from pgquorum.collection c where c.relation = r.oid)
    and has_table_privilege(r.oid, 'select') and pg_has_role(r.relowner, 'usage') then pgquorum.has_rows(r.oid) end`;

/**
 * Records in pgquorum.keyless_table which peers have rows in tables that are not collections. A statement that adds a
 * primary key on the schema node needs this information, and cannot query the peers itself.
 */
async function noteLocalRows({ cluster, id, origin, peers }: Run): Promise<void> {
  const schemas = schemaChangesOf(cluster.topology)?.schemas;
  const filled = await awaitAll(
    peers.map(async ({ name, client }) =>
      (await client.query<{ table: string }>(filledSql, [schemas])).rows.map(({ table }) => ({
        table,
        node: name,
      })),
    ),
  );
  await origin.client.query(
    `insert into pgquorum.keyless_table
      select $1, to_regclass(f."table"), array_agg(f.node order by f.node)
      from json_to_recordset($2) f ("table" text, node text) where to_regclass(f."table") is not null group by 2`,
    [id, JSON.stringify(filled.flat())],
  );
}

/** Returns the position of each sequence on each of these nodes, also for tables that are not collections. */
async function readPositions(sessions: readonly NodeSession[]): Promise<unknown[]> {
  const sql = `select format('%I.%I', n.nspname, r.relname) as name, pgquorum.used_number(s)::text as used
    from pgquorum_ddl.replicated_schema p join pg_namespace n on n.nspname = p.name
    join pg_class r on r.relnamespace = n.oid and pg_has_role(r.relowner, 'usage')
    join pg_sequence s on s.seqrelid = r.oid`;
  return (await awaitAll(sessions.map(({ client }) => client.query(sql)))).flatMap(
    ({ rows }) => rows as unknown[],
  );
}

/** SQL: the value of pgquorum.quiesce.highest for a result of `readPositions`. */
const highestSql = (positions: string): string => `select jsonb_object_agg(h.relation, h.used) from (
    select to_regclass(p.name)::oid, max(p.used)
    from json_to_recordset(${positions}) p (name text, used numeric) group by 1
  ) h (relation, used) where h.relation is not null`;

const lost = (): PgquorumError => new PgquorumError('lease_lost', 'the permit of this migration has expired');

type NodeSession = Session<NodeAddress>;

async function takingPart(
  cluster: SchemaCluster,
  node: string,
  without: readonly string[],
): Promise<Omit<Run, 'isAsked'>> {
  const live = await cluster.sessions.onLive();
  const origin = live.find(({ name }) => name === node);
  if (origin === undefined) throw refused(`the schema node ${node} is down: start it, or remove it as lost`);
  const down = cluster.names.filter(
    (name) => !without.includes(name) && !live.some((session) => session.name === name),
  );
  if (down.length > 0)
    throw refused(
      `node ${down.join(', ')} is down, and may have writes that no other node has: start it, or use ` +
        `pgquorum migrate --without ${down.join(',')}; its writes that do not fit the new schema become dead letters`,
    );
  return { cluster, id: randomId(), origin, peers: live.filter((session) => session !== origin) };
}

/** The node stays the schema node until the permit is committed. A move that comes later finds the permit. */
const takePermitSql = `with here as (select pgquorum_ddl.keep_role() as is_kept), taken as (
    insert into pgquorum.quiesce (id, state, is_asked, holder, expires_at, last_change)
    select $1, 'closing', $2, pg_backend_pid(), ${expirySql}, ${schemaNumberSql} from here where is_kept
    on conflict do nothing returning id)
  select is_kept as "isSchemaNode", exists (table taken) as "isTaken",
    exists (select from pgquorum.quiesce q where not q.is_asked) as "isCommand" from here`;

/**
 * Runs `work` with the permit. A separate session renews the permit, so that waits in other sessions cannot delay the
 * renewal.
 */
const withPermit = <T>(
  { cluster, id, origin, isAsked }: Run,
  work: (permit: Permit) => Promise<T>,
): Promise<T> =>
  withConnection(origin.node, { application: 'pgquorum migration permit' }, async (client) => {
    // Keep nodes from joining. A node that joined during the migration would not be closed to writes.
    const noJoinSql = `select where pg_try_advisory_lock_shared(${locks.joining})
      and not exists (select from pgquorum.topology_node n where n.state = 'joining')`;
    if ((await client.query(noJoinSql)).rowCount === 0)
      throw refused('a node is joining: repeat this when it has joined');
    let renewedMs = 0;
    await cluster.wait(`another schema change on node ${origin.name} has the permit`, async () => {
      renewedMs = monotonicMs();
      await endPermits(client);
      const { rows } = await client.query<{ isSchemaNode: boolean; isTaken: boolean; isCommand: boolean }>(
        takePermitSql,
        [id, isAsked],
      );
      const { isSchemaNode, isTaken, isCommand } = rows[0]!;
      if (!isSchemaNode) throw refused(`node ${origin.name} is no longer the schema node: repeat this`);
      if (isCommand && !isAsked)
        throw refused('another pgquorum migrate is running: wait until it has ended');
      return isTaken;
    });
    const ended = new AbortController();
    const renewing = every({ everyMs: leaseMs / 10, signal: ended.signal }, async () => {
      const askedMs = monotonicMs();
      const renewed = await client.query(
        `update pgquorum.quiesce set expires_at = ${expirySql} where id = $1`,
        [id],
      );
      if (renewed.rowCount === 0) throw lost();
      renewedMs = askedMs;
    }).catch((cause: unknown) => ended.abort(cause));
    try {
      return await work({
        signal: ended.signal,
        get remainingMs() {
          return ended.signal.aborted ? 0 : Math.max(0, renewedMs + leaseMs - monotonicMs());
        },
      });
    } finally {
      ended.abort();
      await renewing;
    }
  });

/**
 * Waits for a running backup, and keeps new ones out. A node that is being dumped could not replay the schema changes,
 * and would stay closed until the backup has ended.
 */
const excludeBackups = (cluster: SchemaCluster, { name, client }: NodeSession): Promise<void> =>
  cluster.wait(
    `a backup is reading node ${name}: repeat this when it has ended, or cancel its job`,
    async () => (await client.query(`select where pg_try_advisory_lock(${locks.snapshots})`)).rowCount === 1,
  );

const lockQuiesceSql = 'lock table pgquorum.quiesce in share row exclusive mode';

const longWriter = ({ name }: NodeSession): string =>
  `a transaction on node ${name} has written and does not end: end it, and repeat this`;

async function close({ cluster, id, origin }: Run, peer: NodeSession): Promise<void> {
  const { client } = peer;
  await client.query(`insert into pgquorum.quiesce (id, state, closed_for) values ($1, 'closed', $2)`, [
    id,
    nodeNamed(cluster.topology, origin.name)!.member,
  ]);
  // The sequence pgquorum.closed closes the node, and a rollback does not undo `setval`. Replicators find a closed node
  // by the row above, so that row is committed first.
  const raiseTo = (level: 1 | 2): string => `${lockQuiesceSql};
    update pgquorum.quiesce set since = clock_timestamp() where id = ${quoteText(id)}
      returning setval('pgquorum.closed', greatest(${level}, pg_sequence_last_value('pgquorum.closed')))`;
  // At level 1, pgquorum.closed still admits transactions that already hold a writer's lock on open_gate. Any role can
  // get that lock by preparing a statement. So go on to level 2, which admits no writer at all.
  for (const step of [raiseTo(1), `lock table pgquorum.open_gate in exclusive mode; ${raiseTo(2)}`])
    await cluster.wait(longWriter(peer), () => getsLocks(commitBriefly(client, step)));
}

const inReplicatedSql = `in (select c.name from pgquorum.collection c
  join pgquorum_ddl.replicated_schema s on s.name = c.table_schema)`;

/**
 * SQL: whether a dead letter exists because the sum of a counter overflows its column. Such a dead letter must not
 * block a migration: only a migration can widen the column, and a replay then fetches the row.
 */
const isOverflowSql = `(sqlstate is not distinct from '${sqlState('numeric_value_out_of_range')}' and collection in (
  select c.name from pgquorum.collection c where ${mergesSql('c.definition')}))`;

/**
 * Returns the collections for which the node has received changes that it has not applied, or may have missed changes.
 */
async function unapplied({ client }: NodeSession, tables: readonly string[]): Promise<string[]> {
  const selects = tables.map(
    (table) => `select collection from pgquorum.${table} where collection ${inReplicatedSql}
      ${table === 'dead_letter' ? `and not ${isOverflowSql}` : ''}`,
  );
  const { rows } = await client.query<{ collection: string }>(
    `select distinct collection from (${selects.join(' union all ')}) found order by 1`,
  );
  return rows.map(({ collection }) => collection);
}

async function requireApplied(cluster: SchemaCluster, session: NodeSession): Promise<void> {
  let found: string[] = [];
  await cluster.wait(
    () => `node ${session.name} cannot apply changes of ${found.join(', ')} yet: pgquorum status says why`,
    async () => (found = await unapplied(session, ['parked', 'pause'])).length === 0,
  );
  found = await unapplied(session, ['dead_letter']);
  if (found.length > 0)
    throw refused(
      `node ${session.name} has dead letters of ${found.join(', ')}, which might not fit afterwards: ` +
        'pgquorum dead-letters list shows them; replay or discard them',
    );
}

/**
 * Opens a node to writes when it has caught up with the origins. Call this when the permit is gone. Returns false if
 * the node has not caught up in time.
 */
async function open(
  peer: NodeSession,
  { id, origins, waitMs }: { id: string; origins: readonly NodeSession[]; waitMs: number },
): Promise<boolean> {
  const { client } = peer;
  if ((await client.query('select from pgquorum.quiesce where id = $1', [id])).rowCount === 0) return true;
  const last = Math.max(0, ...(await awaitAll(origins.map((origin) => readSchemaNumber(origin.client)))));
  const [to, ...from] = logsOf(await reachedOn([peer, ...origins]));
  if ((await drain(from, [to!], { withinMs: waitMs })).length > 0) return false;
  const openSql = `${lockQuiesceSql}; delete from pgquorum.quiesce where id = ${quoteText(id)};
    select setval('pgquorum.closed', 0) where not exists (select from pgquorum.quiesce q where q.state = 'closed')`;
  const isOpened = async (): Promise<boolean> =>
    (await readSchemaNumber(client)) >= last && getsLocks(commitBriefly(client, openSql));
  if (!(await until(isOpened, { everyMs: 50, withinMs: waitMs }))) return false;
  // A table that has lost its primary key still has the trigger that closes it to writes. If the table is busy now, the
  // next schema change removes that trigger.
  await getsLocks(placeWaitTriggers(client));
  return true;
}

/** SQL: whether a migration has closed this node, or has left its permit here. */
export const hasQuiesceSql = `exists (select from pgquorum.quiesce q where q.state = 'closed' or ${isAbandonedSql})`;

/** For the replicator of a node: cleans up after a holder that was killed. `sessions` are those of its peers. */
export async function endAbandonedQuiesce(
  self: NodeSession,
  sessions: Sessions<NodeAddress>,
  topology: Topology,
): Promise<void> {
  await endPermits(self.client);
  // The holder has updated pgquorum_ddl.replicated_schema before it closed this node. The topology may be older.
  const { rows } = await self.client.query<{ id: string; member: number }>(
    `select q.id, q.closed_for as member from pgquorum.quiesce q where state = 'closed'`,
  );
  for (const { id, member } of rows) {
    const [placed] = (await self.client.query<{ node: string | null }>(placedSql)).rows;
    const closer = topology.nodes.get(String(member));
    if (closer === undefined) continue;
    let origins: NodeSession[] = [];
    const isCut = schemaCutsOf(topology).some(({ node }) => node === closer.name);
    if (isCut && placed?.node != null && placed.node !== closer.name) {
      // A failover has replaced the closer. Whatever it still commits is late, so only its successor counts.
      const client = await sessions.onIfUp(placed.node);
      if (client !== null) origins = [{ ...self, name: placed.node, client }];
      else if (placed.node !== self.name) continue;
    } else if (placed !== undefined) {
      const live = await sessions.onLive();
      const origin = closer.removed ? undefined : live.find(({ name }) => name === closer.name);
      if (origin !== undefined) {
        await endPermits(origin.client);
        if ((await origin.client.query('select from pgquorum.quiesce where id = $1', [id])).rowCount === 1)
          continue;
      }
      // That node may have committed its change. Stay closed, unless it was removed or has a successor.
      else if (!closer.removed && [null, closer.name].includes(placed.node)) continue;
      origins = origin === undefined ? live : [origin];
    }
    await open(self, { id, origins, waitMs: briefOpenMs });
  }
}

const placedSql = 'select s.schema_node as node from pgquorum_ddl.replicated_schema s limit 1';

/** Deletes the permits that meet a condition. By default, those that are abandoned and that no transaction uses. */
async function endPermits(client: pg.Client, condition?: string): Promise<void> {
  const unusedSql = `case when not ${isAbandonedSql} then false
    when q.is_asked then q.state = 'closing' or not exists (${lockOwnersSql('pgquorum_ddl.wants_permit', 'ShareLock')})
    when pg_try_advisory_xact_lock(${locks.collections})
    then exists (select from pgquorum.quiesce same where same.id = q.id for update skip locked) end`;
  const { rows } = await client.query<{ hasOldTriggers: boolean }>(
    `select pgquorum.end_permit(q.id) as "hasOldTriggers" from pgquorum.quiesce q
      where case when q.state <> 'closed' then ${condition ?? unusedSql} end`,
  );
  if (rows[0]?.hasOldTriggers === true) await renewTriggers(client);
}
