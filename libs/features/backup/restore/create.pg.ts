/**
 * Restores collections that the cluster does not have, with their versions, conflicts, CRDT fields and requests.
 *
 * Each node loads all these collections in one transaction, before the tables are published. So no row travels between
 * the nodes, and a failure leaves nothing. When all nodes have committed, the cluster decides to create each
 * collection, and the nodes adopt the loaded tables (ddl/create/loaded.pg.ts). A node that is down copies the rows
 * when it returns.
 */
import type pg from 'pg';
import { collectionNamed, nextNumber, presentNodes, type Topology } from '#core/topology/index.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { definedInTable, ownTable, tableNameOf, type CollectionTable } from '#core/tables/definition.ts';
import { versionEpoch } from '#core/tables/epoch.ts';
import { isBuiltSeparately } from '#core/tables/indexes.ts';
import { createVersionsSql, versionIndexStatements } from '#core/tables/install.ts';
import { inVersions, keyColumnsSql, versionKeyName } from '#core/tables/key-sql.ts';
import { isKeyedSql, keyTextSql, versionTable } from '#core/tables/trigger.ts';
import { jobWaits, type JobNode } from '#core/jobs/job.ts';
import { conflictColumns } from '#core/model/changes/conflict-record.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { quoteName } from '#core/postgres/identifier.ts';
import type { Session } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { attempt } from '#core/postgres/transaction.pg.ts';
import {
  changing,
  dropLoaded,
  failedOn,
  giveRights,
  inspectTable,
  markLoaded,
  migrationRoleIn,
  readLoaded,
  reconcileIndexes,
  runAll,
} from '#core/ddl/index.pg.ts';
import { keySequences, wantedIndexes, type ObjectRights } from '#core/ddl/index.ts';
import type { BackupCollection } from '../format/manifest.ts';
import type { Stage } from './merge-stages.pg.ts';
import type { PlannedCollection } from './restore-job.ts';
import { advanceSequences, openRanges, usedNumbers } from './sequences.pg.ts';
import {
  hasReplay,
  runIfRowsAllow,
  loadStages,
  tableSql,
  tocOf,
  type StageSource,
  type Wanted,
} from './stage.pg.ts';
import { copyScript, originalScript, type TableScript } from './table-script.ts';

export interface Creation extends NonNullable<PlannedCollection['created']> {
  readonly name: string;
  readonly source: BackupCollection;
  readonly table: CollectionTable;
  readonly epoch: number;
}

export function creationOf(
  { name, created }: PlannedCollection,
  source: BackupCollection,
  topology: Topology,
): Creation {
  const { definition } = created!;
  const { schema, table, key } = source.table;
  const attached = { collection: name, schema, table: name === source.name ? table : name, key };
  return {
    ...created!,
    name,
    source,
    table:
      definition.attached === undefined
        ? ownTable(name, definition)
        : { ...attached, ...definedInTable(definition) },
    epoch: collectionNamed(topology, name).epoch,
  };
}

export async function isLoaded(
  client: pg.Client,
  { name, epoch }: Creation,
  restore: string,
): Promise<boolean> {
  const loaded = await readLoaded(client, name);
  return loaded?.restore === restore && loaded.epoch === epoch;
}

/** Throws if the node has a table of that name. Changes nothing. */
export async function checkFree(
  { name: node, client }: Session<JobNode>,
  { name, table }: Creation,
): Promise<void> {
  if ((await readCollection(client, name)) !== null)
    throw jobWaits(`node ${node} has not dropped the earlier collection ${name} yet`);
  const { rows } = await client.query(
    `select from pg_class c join pg_namespace n on n.oid = c.relnamespace where n.nspname = $1 and c.relname = $2`,
    [table.schema, table.table],
  );
  if (rows.length > 0 && (await readLoaded(client, name)) === null)
    throw new PgquorumError(
      'name_taken',
      `node ${node} has a relation ${tableSql(table)} that is not a collection. Attach it, and the restore ` +
        'overwrites its rows. Or drop it, or restore under another name',
    );
}

/** Must run in a transaction with `loadSettings`. Returns the number of rows of each shard, by collection. */
export async function loadOnNode(
  { name: node, client }: Session<JobNode>,
  creations: readonly Creation[],
  from: StageSource,
): Promise<Map<string, number[]>> {
  const scripts: TableScript[] = [];
  const wanted: Wanted[] = [];
  const rights: ObjectRights[] = [];
  for (const creation of creations) {
    const { name, source, table, replicas, epoch } = creation;
    const left = await readLoaded(client, name);
    if (left !== null) await dropLoaded(client, name, left);
    const script = await scriptOf(creation, from);
    if (name === source.name) rights.push(...(await missingOf(client, source.rights ?? [])));
    await asOwnerOf(client, creation, () => runAll(client, script.before));
    await client.query(createVersionsSql(table, epoch));
    const key =
      script.primaryKey ?? `alter table ${tableSql(table)} add primary key (${keyColumnsSql(table)})`;
    const into = {
      rows: tableSql(table),
      versions: versionTable(table),
      keys: [key, versionIndexStatements(table)[0]],
    };
    const shards = replicas.flatMap((names, shard) => (names.includes(node) ? [shard] : []));
    scripts.push(script);
    wanted.push({ collection: source, into, shards: replicas.length === 0 ? undefined : shards });
  }
  const stages = await loadStages(client, from, wanted);
  const counts = new Map<string, number[]>();
  for (const [at, creation] of creations.entries()) {
    counts.set(creation.name, await takeEpoch(client, creation, stages[at]!));
    await keepRecords(client, creation, stages[at]!, from);
    await asOwnerOf(client, creation, () => runIfRowsAllow(client, scripts[at]!.after, from));
    await completeTable(client, creation);
  }
  for (const warning of await giveRights({ node, client }, rights)) from.warn(warning);
  for (const creation of creations)
    if (creation.name === creation.source.name) await addReferences(client, creation, { ...from, node });
  return counts;
}

/** Returns the objects that the node lacks. A schema, type or function that it has keeps its owner and its grants. */
async function missingOf(client: pg.Client, objects: readonly ObjectRights[]): Promise<ObjectRights[]> {
  const missing: ObjectRights[] = [];
  for (const rights of objects) {
    // `comment` is the one statement that finds an object of any kind by its name.
    const trial = `savepoint trial; comment on ${rights.object} is null; rollback to savepoint trial`;
    const failure = await attempt(client, () => client.query(trial));
    if (
      hasCondition(
        failure,
        'invalid_schema_name',
        'undefined_table',
        'undefined_object',
        'undefined_function',
      )
    )
      missing.push(rights);
  }
  return missing;
}

/**
 * Runs `create` as the migration role if the schema is replicated. So migrations can change the new objects, even if
 * this cluster lacks their former owner.
 */
async function asOwnerOf(
  client: pg.Client,
  creation: Creation,
  create: () => Promise<unknown>,
): Promise<void> {
  const role =
    creation.definition.attached === undefined ? null : await migrationRoleIn(client, creation.table.schema);
  if (role !== null) await client.query(`set local role ${quoteName(role)}`);
  await create();
  if (role !== null) await client.query('set local role none');
}

async function scriptOf({ name, source, table }: Creation, from: StageSource): Promise<TableScript> {
  const toc = await tocOf(from, source);
  // Leave out the indexes that come from the collection's definition. `completeTable` builds these indexes for the rows
  // of this node, and the dump may lack them.
  const ofDefinition = toc.entries
    .map(({ tag }) => tag)
    .filter((tag) => source.definition.attached === undefined && isBuiltSeparately(source.table, tag));
  return name === source.name
    ? originalScript(toc, ofDefinition)
    : copyScript(toc, tableSql(table), ofDefinition);
}

/**
 * Gives all versions the epoch that the collection has in this cluster. A version that won a conflict only by its epoch
 * gets a later timestamp than its losers, so that it still wins. Returns the number of rows of each shard.
 */
async function takeEpoch(client: pg.Client, { table, epoch }: Creation, stage: Stage): Promise<number[]> {
  const wanted = versionEpoch(epoch);
  const { rows } = await client.query<{ shard: number; rows: number; differs: boolean }>(
    `select v.shard, (count(*) filter (where not v.deleted))::float8 as rows, bool_or(v.epoch <> ${wanted}) as differs
     from ${stage.versions} v group by v.shard`,
  );
  if (rows.some(({ differs }) => differs))
    await runAll(client, [
      `update ${stage.versions} v set hlc = l.hlc + 1 from (select c.key, max(c.loser_hlc) as hlc
         from ${stage.conflicts} c where c.state = 'open' group by c.key) l
       where l.key = ${keyTextSql(inVersions(table), 'v.')} and l.hlc >= v.hlc
       and exists (select from ${stage.conflicts} c
         where c.key = l.key and c.state = 'open' and c.loser_epoch < v.epoch and c.loser_hlc >= v.hlc)`,
      // Rewrite the table with `alter table`, because an update of all rows would double its size.
      `alter table ${stage.versions} alter column epoch type bigint using ${wanted}`,
    ]);
  await client.query(`update ${stage.conflicts} set loser_epoch = ${wanted} where loser_epoch <> ${wanted}`);
  const byShard = Array.from({ length: table.shards }, () => 0);
  for (const row of rows) byShard[row.shard] = row.rows;
  return byShard;
}

/** The SQL form of `conflictId`, for the record `c` in the given collection. */
const conflictIdSql = (collection: string): string =>
  String.raw`encode(substr(sha256(convert_to(${collection}, 'UTF8') || '\x00'::bytea ||
  convert_to(c.key, 'UTF8') || '\x00'::bytea || convert_to(c.loser_origin || '.' || c.loser_counter, 'UTF8')),
  1, 16), 'hex')::uuid`;

/** SQL: the id of the record `c` in the collection $1. Several records of one version (`lossId`) must stay distinct. */
const restoredIdSql = `case when c.collection = $1::text then c.id
  when c.id = ${conflictIdSql('c.collection')} then ${conflictIdSql('$1::text')}
  else encode(substr(sha256(convert_to($1::text || c.id, 'UTF8')), 1, 16), 'hex')::uuid end`;

/**
 * Copies the collection's conflicts, requests and unfolded keys from the stage into the tables that all collections
 * share. Conflicts get `applied` set, so that they are not replicated.
 */
async function keepRecords(
  client: pg.Client,
  creation: Creation,
  stage: Stage,
  from: StageSource,
): Promise<void> {
  const { name, table, definition, source } = creation;
  const columns = conflictColumns.filter((column) => column !== 'id' && column !== 'collection').join(', ');
  const statements = [
    `insert into pgquorum.conflict (id, collection, ${columns}, applied, found_at, lost)
     select ${restoredIdSql}, $1, ${columns}, true, c.found_at, c.lost from ${stage.conflicts} c`,
    `insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock, at)
     select $1, r.key, r.request, r.origin, r.counter, r.hlc, r.clock, r.at from ${stage.requests} r`,
    `insert into pgquorum.unfolded (collection, key) select $1, u.key from ${stage.unfolded} u`,
  ];
  // The archive has no rows of pgquorum.request. Rebuild them from the versions: each version has the request id of its
  // key's last write.
  if (hasReplay(from, source)) {
    const hasFields = definition.conflicts.strategy === 'crdt';
    const { startedAt } = from.manifest.earlier?.find(({ id }) => id === source.dumpedIn) ?? from.manifest;
    const sinceMs = Date.parse(startedAt) - 3_600_000;
    statements.push(`insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
      select $1, ${keyTextSql(inVersions(table), 'v.')}, v.request, v.origin, v.counter, v.hlc,
      ${hasFields ? 'v.clock' : 'null'} from ${stage.versions} v where v.hlc >> 16 > ${sinceMs}
      and ${hasFields ? 'v.request is not null' : isKeyedSql('v.request')}`);
  }
  for (const statement of statements) await client.query(`${statement} on conflict do nothing`, [name]);
}

async function completeTable(client: pg.Client, creation: Creation): Promise<void> {
  const { source, table } = creation;
  const name = tableNameOf(table);
  await client.query(versionIndexStatements(table)[1]);
  await reconcileIndexes(client, name, wantedIndexes(creation), { inTransaction: true });
  await openRanges(client, name);
  // Include the keys of tombstones, so that a sequence does not give out the key of a deleted row again.
  const used = await usedNumbers(client, name, [
    { name: tableSql(table), columns: source.dumps[0]!.rows.columns },
    { name: versionTable(table), columns: table.key.map((column) => column.name), nameOf: versionKeyName },
  ]);
  await advanceSequences(client, used, 0);
}

/**
 * Adds foreign keys, grants, policies and rules, which need other tables or roles. A failure is only a warning, because
 * the rows matter more. The rows may violate a foreign key, since each node checks only its own writes. The foreign key
 * is then added as `not valid`.
 */
async function addReferences(
  client: pg.Client,
  { name, source }: Creation,
  { node, warn }: StageSource & { readonly node: string },
): Promise<void> {
  for (const statement of source.additions) {
    const failure = await attempt(client, () => client.query(statement));
    if (failure === null) continue;
    const unchecked = statement.replace(/;$/, ' NOT VALID');
    const isAdded =
      statement.includes(' FOREIGN KEY (') && (await attempt(client, () => client.query(unchecked))) === null;
    const what = isAdded ? 'a foreign key was added as NOT VALID' : 'run this statement by hand';
    warn(`${name}: ${what}: ${statement.replaceAll(/\s+/g, ' ')} ${failedOn(node, failure)}`);
  }
}

/** Finishes the load, while each node still has its transaction open. Each node gets its own share of the sequences. */
export async function finishLoading(
  open: readonly Session<JobNode>[],
  creation: Creation,
  restore: string,
): Promise<void> {
  const { table, epoch } = creation;
  const inspected = await awaitAll(
    open.map(({ name, client }) => inspectTable(client, name, tableNameOf(table))),
  );
  for (const { node, statement } of keySequences(inspected, { wasCollection: true }).statements ?? [])
    await open.find(({ name }) => name === node)!.client.query(statement);
  for (const { client } of open) await markLoaded(client, table, { restore, epoch });
}

/**
 * Creates the collection in the cluster's topology, after `nodes` have loaded its tables. The other nodes catch up
 * later, as if they had been down.
 */
export async function decideCreation(
  nodes: readonly JobNode[],
  { name, table, definition, replicas, epoch }: Creation,
  restore: string,
): Promise<void> {
  await changing(
    { nodes: nodes.map(({ address }) => address), name, by: `restore ${restore}` },
    async (change) => {
      if (change.decided.live !== null || change.decided.epoch !== epoch)
        throw new PgquorumError(
          'collection_exists',
          `somebody created collection ${name} during the restore`,
        );
      await change.make({ kind: 'create-collection', table, definition, replicas, restore });
    },
  );
}

/**
 * Raises the purge horizons so that they cover all writes under the node numbers of the old cluster (the cluster that
 * made the backup). Purging tracks only the numbers of this cluster, so it would otherwise never remove a tombstone
 * that has seen a write of the old cluster. Raising the horizons is safe when every node has the restored states,
 * because no more writes under the old numbers can arrive.
 */
export async function closeOldNumbers(
  client: pg.Client,
  { name, table }: Creation,
  { topology, numbers }: { readonly topology: Topology; readonly numbers: readonly number[] },
): Promise<void> {
  const usable = presentNodes(topology).flatMap(({ number, spare, highest }) => [number, spare, highest]);
  const closed = numbers.filter((number) => number < nextNumber(topology) && !usable.includes(number));
  if (closed.length === 0) return;
  await client.query(
    `insert into pgquorum.horizon as h (collection, shard, hlc, clock)
     select $1, s.shard, 0, $3::jsonb from generate_series(0, $2 - 1) s(shard)
     on conflict (collection, shard) do update set clock = pgquorum.clock_join(h.clock, excluded.clock)`,
    [
      name,
      table.shards,
      JSON.stringify(Object.fromEntries(closed.map((number) => [number, Number.MAX_SAFE_INTEGER]))),
    ],
  );
}
