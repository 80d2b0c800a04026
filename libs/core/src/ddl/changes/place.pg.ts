/**
 * Gives one node what its event triggers need from the topology: the replicated schemas, the schema node, and the
 * templates. The triggers run as a superuser, and must not read the tables of pgquorum's role (script.ts).
 */
import { createHash } from 'node:crypto';
import type pg from 'pg';
import {
  followedNumber,
  nodeNamed,
  schemaChangesOf,
  schemaChangesRevision,
  schemasAfter,
  type MadeSchemas,
  type Topology,
} from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { mayBeReplica, sessionRole } from '../../postgres/rights.pg.ts';
import { transaction, transactionWith } from '../../postgres/transaction.pg.ts';
import { hasScriptSql } from './script.ts';
import { installTemplates } from './templates.ts';

let version: string | undefined;
const templateVersion = (): string =>
  (version ??= createHash('sha256')
    .update(JSON.stringify(installTemplates('')))
    .digest('hex'));

/** SQL: whether another version of pgquorum has written the templates. */
export const hasOldTemplatesSql = (): string =>
  `exists (select from pgquorum.install_template t where t.key_types = '{}' and t.version <> '${templateVersion()}')`;

/** Whether the administrator has run the script in this database. */
export const hasScript = async (client: pg.Client): Promise<boolean> =>
  (await client.query(hasScriptSql)).rowCount === 1;

/** Null unless the changes of this schema are replicated. */
export async function migrationRoleIn(client: pg.Client, schema: string): Promise<string | null> {
  if (!(await hasScript(client))) return null;
  const { rows } = await client.query<{ role: string | null }>(
    `select pgquorum_ddl.role_of('as_migration_role')::text as role from pgquorum_ddl.replicated_schema s
      where s.name = $1`,
    [schema],
  );
  return rows[0]?.role ?? null;
}

export const lacksScript = (node: string): PgquorumError =>
  new PgquorumError(
    'schema_change_refused',
    `node ${node} lacks the event triggers for schema changes: a superuser must run the output of ` +
      '"pgquorum schema-changes script --role <migration role>" there',
  );

/** Returns why the node cannot replicate schema changes, or null. Call this outside a transaction. */
export async function whyNoSchemaChanges(client: pg.Client, node: string): Promise<PgquorumError | null> {
  if (!(await hasScript(client))) return lacksScript(node);
  if (await transaction(client, () => mayBeReplica(client))) return null;
  return new PgquorumError(
    'schema_change_refused',
    `the role of pgquorum may not set session_replication_role on node ${node}, which schema changes need: ` +
      'grant set on parameter session_replication_role to it, or on a managed server see docs/operating/deploying.md',
  );
}

/** The lock timeout is short, because users queue behind a waiting lock request. */
const lockWithinMs = 1000;

/** Runs statements as one transaction, in one round trip. Throws `lock_not_available` if they must wait for long. */
export const commitBriefly = (client: pg.Client, statements: string): Promise<unknown> =>
  client.query(
    `set transaction isolation level read committed; set local lock_timeout = ${lockWithinMs}; ${statements}`,
  );

/** Throws `lock_not_available` while a schema change or a long write is in the way. */
export async function placeSchemaChanges(client: pg.Client, topology: Topology, node: string): Promise<void> {
  await placeSchemaNode(client, topology, node);
  if (schemaChangesRevision(topology) > 0) await placeWaitTriggers(client);
}

/** Like `placeSchemaChanges`, but locks no table of the application. */
export async function placeSchemaNode(client: pg.Client, topology: Topology, node: string): Promise<void> {
  const revision = schemaChangesRevision(topology);
  if (revision === 0 || nodeNamed(topology, node)?.role === 'witness') return;
  const wanted = schemaChangesOf(topology);
  if (!(await hasScript(client))) {
    if (wanted === null) return;
    throw lacksScript(node);
  }
  const settings = { lock_timeout: lockWithinMs };
  await writeTemplates(client);
  const isOlder = async (): Promise<boolean> => {
    const { rows } = await client.query<{ revision: number | null }>(
      'select max(s.revision) as revision from pgquorum_ddl.replicated_schema s',
    );
    return rows[0]!.revision === null ? wanted !== null : rows[0]!.revision < revision;
  };
  if (await isOlder())
    await transactionWith(client, { settings }, async () => {
      // This waits for all transactions that have changed the schema.
      await client.query('lock table pgquorum_ddl.replicated_schema in exclusive mode');
      if (!(await isOlder())) return;
      // The last schema changes may have changed the list of schemas, and may not be recorded in the topology yet.
      const { rows } = await client.query<{ schemas: MadeSchemas }>(
        `select s.schemas from pgquorum.schema_change s where s.number > $1 and s.schemas is not null
          order by s.number`,
        [followedNumber(topology)],
      );
      const schemas =
        wanted && rows.reduce((before, row) => schemasAfter(before, row.schemas), wanted.schemas);
      await client.query('delete from pgquorum_ddl.replicated_schema');
      await client.query(
        `insert into pgquorum_ddl.replicated_schema (name, schema_node, is_here, revision)
          select unnest($1::text[]), $2, $3, $4`,
        [schemas ?? [], wanted?.node ?? null, wanted?.node === node, revision],
      );
    });
}

/** Throws `lock_not_available` while a table is busy. */
export async function placeWaitTriggers(client: pg.Client): Promise<void> {
  await commitBriefly(
    client,
    `select pgquorum.place_wait_triggers(), pgquorum.place_local_triggers()
      where to_regnamespace('pgquorum_ddl') is not null`,
  );
}

async function writeTemplates(client: pg.Client): Promise<void> {
  const current = await client.query(`select from pgquorum.install_template t where t.version = $1 limit 1`, [
    templateVersion(),
  ]);
  if (current.rowCount === 1) return;
  const templates = installTemplates(await sessionRole(client));
  await client.query(
    `insert into pgquorum.install_template select * from jsonb_populate_recordset(null::pgquorum.install_template, $1)
      on conflict (key_types) do update set version = excluded.version, definition = excluded.definition,
      statements = excluded.statements, stamp = excluded.stamp`,
    [JSON.stringify(templates.map((template) => ({ ...template, version: templateVersion() })))],
  );
}
