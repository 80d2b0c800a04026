/**
 * What `pgquorum migrate` does around a command: closes all nodes but the schema node to writes, waits until their
 * writes have arrived everywhere, and then permits the schema changes that remove or restrict something.
 *
 * The permit is a row in pgquorum.quiesce on the schema node. It is a lease: the command renews it, and any process may
 * delete it once it has expired or the command's session is gone. The permit is a row and not an entry of the Raft log,
 * because a schema change must lock it until its commit.
 *
 * Invariant: a node opens only after the permit is deleted, and after it has applied all that the schema node had
 * committed by then. If the command is killed, the node's replicator opens the node.
 */
import type pg from 'pg';
import { cutover } from '../../cluster/edges/index.ts';
import { schemaChangesOf } from '../../cluster/topology/index.ts';
import { listCollections } from '../../collections/catalog.pg.ts';
import { mergesColumns } from '../../collections/conflict-rules.ts';
import { mergesSql } from '../../model/changes/conflict-record.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { every, until } from '../../platform/loops.ts';
import { invalid } from '../../platform/requests/fields.ts';
import { monotonicMs, randomId } from '../../platform/runtime.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { isLockConflict, isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { TableName } from '../../postgres/identifier.ts';
import { locks } from '../../postgres/locks.ts';
import type { Session, Sessions } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition, sqlState } from '../../postgres/sqlstate.ts';
import { logsOf, reachedOn, readSchemaNumber } from '../../replication/index.pg.ts';
import { transaction, transactionWith } from '../../postgres/transaction.pg.ts';
import { drain, drainsOfMerges } from '../../replication/index.ts';
import { placeWaitTriggers } from './place.pg.ts';
import { refused, SchemaCluster } from './switch.pg.ts';
import { renewTriggers } from '../../collections/renew-triggers.pg.ts';

export interface QuiesceOptions {
  /** Nodes that may be down. Writes that only these nodes have may not fit the schema afterwards. */
  readonly without: readonly string[];
  /** The limit for each wait: for a backup, for writing transactions, for the drain, and for the nodes to catch up. */
  readonly waitMs: number;
  /**
   * Which rows stay if a table gets a primary key, and has rows on several nodes: `all`, or `only:<schema node>`.
   * Undefined: the statement is refused.
   */
  readonly merge?: string | undefined;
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
  readonly partitionColumns: readonly string[];
}

/** SQL: the tables without a primary key. Those partitioned by an expression are left out: they cannot have one. */
const keylessSql = `select n.nspname as schema, r.relname as name, format('%I.%I', n.nspname, r.relname) as "table",
    array(select distinct a.name::text from pg_partitioned_table p join ${columnsFrom()} a on a.relation = p.partrelid
      and a.number = any (p.partattrs) where p.partrelid = any (pgquorum.tree_of(r.oid))) as "partitionColumns"
  from pg_namespace n join pg_class r on r.relnamespace = n.oid
  where n.nspname = any ($1) and r.relkind in ('r', 'p') and r.relpersistence = 'p' and not r.relispartition
    and not exists (select from pg_partitioned_table p where p.partrelid = r.oid and p.partexprs is not null)
    and not exists (select from pg_index i where i.indrelid = r.oid and i.indisprimary) order by 1, 2`;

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
  await using cluster = await SchemaCluster.open(nodes);
  const { origin, peers } = await takingPart(cluster, options);
  await cluster.place([origin, ...peers]);
  const { schemas } = schemaChangesOf(cluster.topology)!;
  const before = new Set((await readKeyless(origin, schemas)).map(({ table }) => table));
  const id = randomId();
  const permitted = async (permit: Permit): Promise<T> => {
    await noteLocalRows(id, { origin, peers, schemas });
    const absent = cluster.names.filter(
      (name) => ![origin, ...peers].some((session) => session.name === name),
    );
    const { rowCount } = await origin.client.query(
      `update pgquorum.quiesce set state = 'quiesced', absent = nullif($2, ''), merge = $3,
        positions = pgquorum.sequence_positions(), highest = (${highestSql('$4')}) where id = $1`,
      [id, absent.join(', '), options.merge, JSON.stringify(await readPositions([origin, ...peers]))],
    );
    if (rowCount === 0) throw lost();
    return work(Object.assign(permit, { schemaNode: origin.name, closed: peers.map(({ name }) => name) }));
  };
  let result: T;
  let end: { stillClosed: string[]; keyless: KeylessTable[] };
  try {
    const logs = logsOf(await reachedOn([origin, ...peers]));
    const collections = await listCollections(origin.client);
    result = await cutover({
      origins: logs,
      targets: logs,
      drainMs: options.waitMs,
      drains: collections.some(({ definition }) => mergesColumns(definition.conflicts)) ? drainsOfMerges : 1,
      refuse: ([lag]) =>
        refused(
          `changes of ${lag!.origin} have not reached ${lag!.target} in time: pgquorum status says why`,
        ),
      fence: (inside: (permit: Permit) => Promise<T>) =>
        withPermit(origin, id, async (permit) => {
          await awaitAll([origin, ...peers].map((session) => excludeBackups(session, options.waitMs)));
          await awaitAll(peers.map((peer) => close(peer, id, options.waitMs)));
          return inside(permit);
        }),
      compare: () => requireApplied([origin, ...peers], options.waitMs),
      commit: permitted,
    });
  } finally {
    end = await endQuiesce(cluster, { id, origin, peers, ...options });
  }
  return { result, ...end, keyless: end.keyless.filter(({ table }) => !before.has(table)) };
}

/**
 * Ends the permit and opens the nodes. Uses new connections, because a node may have been restarted while the command
 * ran. A node that is down now is opened later by its replicator.
 */
async function endQuiesce(
  { sessions, topology }: SchemaCluster,
  {
    id,
    peers,
    waitMs,
    without,
    ...options
  }: QuiesceOptions & { id: string; origin: NodeSession; peers: NodeSession[] },
): Promise<{ stillClosed: string[]; keyless: KeylessTable[] }> {
  const ifUp = async <T>(
    session: NodeSession,
    work: (anew: NodeSession) => Promise<T>,
  ): Promise<T | null> => {
    await sessions.close(session.name);
    try {
      return await work({ ...session, client: await sessions.on(session.name) });
    } catch (cause) {
      if (!isUnreachable(cause)) throw cause;
      return null;
    }
  };
  const ended = await ifUp(options.origin, async (origin) => {
    await origin.client.query('select pgquorum.end_permit($1)', [id]);
    await renewTriggers(origin.client); // the migration may have called pgquorum.set_merge
    return { origin, keyless: await readKeyless(origin, schemaChangesOf(topology)!.schemas) };
  });
  if (ended === null) return { stillClosed: peers.map(({ name }) => name), keyless: [] };
  const stillClosed: string[] = [];
  for (const peer of peers) {
    const isOpen = await ifUp(peer, (anew) => open(anew, { id, origin: ended.origin, waitMs }));
    if (!(isOpen ?? without.includes(peer.name))) stillClosed.push(peer.name);
  }
  return { stillClosed, keyless: ended.keyless };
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
async function noteLocalRows(
  id: string,
  { origin, peers, schemas }: { origin: NodeSession; peers: NodeSession[]; schemas: readonly string[] },
): Promise<void> {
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
  { topology, sessions, names }: SchemaCluster,
  { without, merge }: QuiesceOptions,
): Promise<{ origin: NodeSession; peers: NodeSession[] }> {
  const node = schemaChangesOf(topology)?.node;
  if (node === undefined)
    throw refused('schema changes are not replicated: run pgquorum schema-changes on <schema>');
  if (node === null) throw refused('no node is the schema node: run pgquorum schema-changes move <node>');
  if (![undefined, 'all', `only:${node}`].includes(merge))
    throw invalid(`merge: must be all, or only:${node}, because migrations run on that node`);
  for (const name of without)
    if (!names.includes(name)) throw new PgquorumError('node_not_found', `node ${name}`);
  const live = await sessions.onLive();
  const origin = live.find(({ name }) => name === node);
  if (origin === undefined) throw refused(`the schema node ${node} is down: start it, or move the role`);
  const down = names.filter(
    (name) => !without.includes(name) && !live.some((session) => session.name === name),
  );
  if (down.length > 0)
    throw refused(
      `node ${down.join(', ')} is down, and may have writes that no other node has: start it, or go on with ` +
        `--without ${down.join(',')}; those of its writes that do not fit the new schema then become dead letters`,
    );
  return { origin, peers: live.filter((session) => session !== origin) };
}

/**
 * Runs `work` with the permit. A separate session renews the permit, so that waits in other sessions cannot delay the
 * renewal.
 */
const withPermit = <T>(origin: NodeSession, id: string, work: (permit: Permit) => Promise<T>): Promise<T> =>
  withConnection(origin.node, { application: 'pgquorum migration permit' }, async (client) => {
    // Keep nodes from joining. A node that joined during the migration would not be closed to writes.
    const noJoinSql = `select where pg_try_advisory_lock_shared(${locks.joining})
      and not exists (select from pgquorum.topology_node n where n.state = 'joining')`;
    if ((await client.query(noJoinSql)).rowCount === 0)
      throw refused('a node is joining: repeat the command when it has joined');
    let renewedMs = monotonicMs();
    await endPermits(client);
    await client.query(`delete from pgquorum.quiesce q where q.state = 'closed'`);
    const taken = await client.query(
      `insert into pgquorum.quiesce (id, state, holder, expires_at)
        values ($1, 'closing', pg_backend_pid(), ${expirySql})
        on conflict do nothing`,
      [id],
    );
    if (taken.rowCount === 0) throw refused('another pgquorum migrate is running: wait until it has ended');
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
async function excludeBackups({ name, client }: NodeSession, withinMs: number): Promise<void> {
  const isTaken = async (): Promise<boolean> =>
    (await client.query(`select where pg_try_advisory_lock(${locks.snapshots})`)).rowCount === 1;
  if (!(await until(isTaken, { everyMs: 200, withinMs })))
    throw refused(
      `a backup is reading node ${name}: repeat the command when it has ended, or cancel its job`,
    );
}

const lockQuiesceSql = 'lock table pgquorum.quiesce in share row exclusive mode';

async function close({ name, client }: NodeSession, id: string, waitMs: number): Promise<void> {
  await client.query(`insert into pgquorum.quiesce (id, state) values ($1, 'closed')`, [id]);
  // The sequence pgquorum.closed closes the node, and a rollback does not undo `setval`. Replicators find a closed node
  // by the row above, so that row is committed first.
  const raiseTo = async (level: 1 | 2): Promise<void> => {
    await client.query(lockQuiesceSql);
    await client.query(
      `update pgquorum.quiesce set since = clock_timestamp() where id = $1
        returning setval('pgquorum.closed', greatest(${level}, pg_sequence_last_value('pgquorum.closed')))`,
      [id],
    );
  };
  await transaction(client, () => raiseTo(1));
  try {
    await transactionWith(client, { settings: { lock_timeout: waitMs } }, async () => {
      await client.query('lock table pgquorum.open_gate in exclusive mode');
      // At level 1, pgquorum.closed still admits transactions that already hold a writer's lock on open_gate. Any role
      // can get that lock by preparing a statement. So go on to level 2, which admits no writer at all.
      await raiseTo(2);
    });
  } catch (cause) {
    if (!hasCondition(cause, 'lock_not_available')) throw cause;
    throw refused(
      `a transaction on node ${name} has written and does not end: end it, and repeat the command`,
    );
  }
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

async function requireApplied(sessions: readonly NodeSession[], withinMs: number): Promise<void> {
  for (const session of sessions) {
    let found: string[] = [];
    const isApplied = async (): Promise<boolean> =>
      (found = await unapplied(session, ['parked', 'pause'])).length === 0;
    if (!(await until(isApplied, { everyMs: 50, withinMs })))
      throw refused(
        `node ${session.name} cannot apply changes of ${found.join(', ')} yet: pgquorum status says why`,
      );
    found = await unapplied(session, ['dead_letter']);
    if (found.length > 0)
      throw refused(
        `node ${session.name} has dead letters of ${found.join(', ')}, which might not fit afterwards: ` +
          'pgquorum dead-letters list shows them; replay or discard them',
      );
  }
}

/** Opens a node to writes. Call this when the permit is gone. Returns false if the node has not caught up in time. */
async function open(
  peer: NodeSession,
  { id, origin, waitMs }: { id: string; origin: NodeSession | null; waitMs: number },
): Promise<boolean> {
  const { client } = peer;
  if ((await client.query('select from pgquorum.quiesce where id = $1', [id])).rowCount === 0) return true;
  if (origin !== null) {
    const last = await readSchemaNumber(origin.client);
    const [from, to] = logsOf(await reachedOn([origin, peer]));
    if ((await drain([from!], [to!], { withinMs: waitMs })).length > 0) return false;
    if (
      !(await until(async () => (await readSchemaNumber(client)) >= last, { everyMs: 50, withinMs: waitMs }))
    )
      return false;
  }
  await transaction(client, async () => {
    await client.query(lockQuiesceSql);
    await client.query('delete from pgquorum.quiesce where id = $1', [id]);
    await client.query(
      `select setval('pgquorum.closed', 0) where not exists (select from pgquorum.quiesce q where q.state = 'closed')`,
    );
  });
  // A table that has lost its primary key still has the trigger that closes it to writes. If the table is busy now, the
  // next schema change removes that trigger.
  await placeWaitTriggers(client).catch((cause: unknown) => {
    if (!isLockConflict(cause)) throw cause;
  });
  return true;
}

/** SQL: whether a migration has closed this node, or has left its permit here. */
export const hasQuiesceSql = `exists (select from pgquorum.quiesce q where q.state = 'closed' or ${isAbandonedSql})`;

/** For the replicator of a node: cleans up after a killed `pgquorum migrate`. `sessions` are those of its peers. */
export async function endAbandonedQuiesce(self: NodeSession, sessions: Sessions<NodeAddress>): Promise<void> {
  await endPermits(self.client);
  const { rows } = await self.client.query<{ id: string }>(
    `select q.id from pgquorum.quiesce q where state = 'closed'`,
  );
  if (rows.length === 0) return;
  // Read the name of the schema node from pgquorum_ddl.replicated_schema, which `pgquorum migrate` has updated. The
  // node's topology may be older.
  const placed = await self.client.query<{ node: string | null }>(
    'select s.schema_node as node from pgquorum_ddl.replicated_schema s limit 1',
  );
  const [changes] = placed.rows;
  const origin = (await sessions.onLive()).find(({ name }) => name === changes?.node) ?? null;
  // Stay closed while the schema node is down. If the schema node is lost, another node takes over. If this node is the
  // schema node now, it has all schema changes and may open.
  if (origin === null && changes !== undefined && changes.node !== self.name) return;
  if (origin !== null) await endPermits(origin.client);
  for (const { id } of rows) {
    const permit = await origin?.client.query('select from pgquorum.quiesce where id = $1', [id]);
    if (permit?.rowCount !== 1) await open(self, { id, origin, waitMs: 2000 });
  }
}

/** Deletes abandoned permits, unless a schema change is still running. */
async function endPermits(client: pg.Client): Promise<void> {
  const { rowCount } = await client.query(
    `select pgquorum.end_permit(q.id) from pgquorum.quiesce q where case when q.state <> 'closed' and ${isAbandonedSql}
      then pg_try_advisory_xact_lock(${locks.collections}) end`,
  );
  // The migration may have called pgquorum.set_merge.
  if (rowCount !== 0) await renewTriggers(client);
}
