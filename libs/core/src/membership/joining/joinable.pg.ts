/**
 * Checks whether a database can join, before any node knows of it: its server, whether it belongs to another node, and
 * the tables of the collections. Finds all problems at once, each with the statement that fixes it. It changes
 * nothing, except that a database which is otherwise fit gets the objects of the attached schemas.
 */
import type pg from 'pg';
import { dryRun } from '../../postgres/transaction.pg.ts';
import { listCollections, type CollectionRow } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { readTopology } from '../../topology/index.pg.ts';
import { schemaChangesOf } from '../../topology/index.ts';
import {
  dumpTable,
  inspectTable,
  migrationRoleIn,
  missingHere,
  tryTables,
  whyNoSchemaChanges,
} from '../../ddl/index.pg.ts';
import {
  keySequences,
  ownerSql,
  ownNumbersStatements,
  tableDifferences,
  whyNotCopied,
  type ExistingTable,
  type KeySequences,
  type NodeTable,
} from '../../ddl/index.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { isLogMoving, logIsMoving } from '../log-move/move.pg.ts';
import type { PreflightNeeds } from '../preflight/facts.ts';
import { preflight } from '../preflight/preflight.pg.ts';
import { countNodesEver, createAttachedSchemas, type SchemasOptions } from './attached-schemas.pg.ts';

export interface JoinableOptions extends SchemasOptions {
  readonly needs: PreflightNeeds;
  readonly allow: { readonly sequences: boolean };
  /**
   * True if an earlier attempt has registered the node. Any process may be creating its tables now, so they are not
   * created on trial (`trialProblems`).
   */
  readonly isRegistered?: boolean;
}

/** Throws `preflight_failed` with all problems. */
export async function checkJoinable(options: JoinableOptions): Promise<void> {
  const ofServer = await serverProblems(options);
  const found = [...ofServer, ...(await databaseProblems(options, ofServer.length === 0))];
  if (found.length > 0)
    throw new PgquorumError('preflight_failed', found.join('; and '), { extra: { found } });
}

/** Runs the preflight. Ignores problems that all existing nodes have too, because the cluster runs with them. */
async function serverProblems({ joiner, nodes, needs }: JoinableOptions): Promise<string[]> {
  const report = await preflight({ ...needs, nodes: [...nodes.map(({ address }) => address), joiner] });
  const errors = report.findings.filter(({ severity }) => severity === 'error');
  const everywhere = (check: string): boolean =>
    nodes.every(({ name }) => errors.some((error) => error.node === name && error.check === check));
  return errors
    .filter(({ node, check }) => node === joiner.name && !everywhere(check))
    .map(({ seen, why, fix }) => {
      if (fix === null) return `${seen}: ${why}`;
      const who = {
        superuser: 'as a superuser: ',
        administrator: 'as the administrator of the server: ',
        owner: 'as the owner of the database: ',
        role: '',
        manager: 'in the configuration of Patroni or CloudNativePG: ',
      }[fix.as];
      const restart = fix.restart ? ', then restart the server' : '';
      return `${seen}: ${why} (${who}${fix.statements.join('; ')}${restart})`;
    });
}

/** Returns nothing if the server cannot be reached, because serverProblems reports that. */
async function databaseProblems(options: JoinableOptions, isServerFit: boolean): Promise<string[]> {
  const connection = { application: 'pgquorum joining', answerWithinMs: 30_000, pipeline: true };
  await using joiner = new Sessions([options.joiner], connection);
  const client = await joiner.on(options.joiner.name).catch(() => null); // the preflight has reported the reason
  if (client === null) return [];
  const other = await otherNode(client, options);
  if (other !== null) return [other];
  if (options.isRegistered !== true && (await isLogMoving(options.nodes))) return [logIsMoving];
  const lacking = await createAttachedSchemas(options, isServerFit);
  if (lacking !== null) return lacking;
  await using sessions = new Sessions(options.nodes, connection);
  const members = await sessions.onAll();
  const here = { name: options.joiner.name, client };
  const found: string[] = [];
  const replicates = schemaChangesOf(await readTopology(members[0]!.client))?.schemas ?? [];
  if (replicates.length > 0) {
    const unfit = await whyNoSchemaChanges(client, here.name);
    if (unfit !== null)
      found.push(
        `${unfit.detail} (the migration role is ${await migrationRoleIn(members[0]!.client, replicates[0]!)})`,
      );
  }
  const own: CollectionRow[] = [];
  const collections = await listCollections(members[0]!.client);
  const nodesEver = await countNodesEver(members[0]!.client, here.name);
  const inspected = await awaitAll([...members, here].map((place) => inspectAll(place, collections)));
  for (const [at, collection] of collections.entries()) {
    const tables = inspected.map((ofNode) => ofNode[at]!);
    const isCopied = replicates.includes(collection.table.schema) && tables.at(-1)!.table !== null;
    const isOwn = collection.definition.attached === undefined && !isCopied;
    const problems = await tableProblems(collection, tables, { ...options, client, nodesEver, isOwn });
    found.push(...problems);
    if (isOwn && problems.length === 0) own.push(collection);
  }
  if (options.isRegistered === true) return found;
  return [...found, ...(await trialProblems(here, members[0]!.client, own))];
}

/** Tries to create the tables of pgquorum's own collections on the new node, and rolls back. */
function trialProblems(
  { name, client }: Place,
  like: pg.Client,
  collections: readonly CollectionRow[],
): Promise<string[]> {
  return dryRun(client, async () => {
    try {
      await client.query('create extension if not exists vector schema public');
    } catch {
      return []; // the preflight has reported this
    }
    const missing: CollectionRow[] = [];
    for (const collection of collections) {
      const { schema, table } = collection.table;
      const { rows } = await client.query('select where to_regclass($1) is null', [
        quoteTable({ schema, name: table }),
      ]);
      if (rows.length === 1) missing.push(collection);
    }
    const problems = await dryRun(like, () => tryTables(client, like, missing));
    return problems.map((problem) => `on ${name}, ${problem}`);
  });
}

/**
 * Returns a problem if the database belongs to another node. It may belong to the joining node itself, after an
 * interrupted registration.
 */
async function otherNode(client: pg.Client, { joiner, needs }: JoinableOptions): Promise<string | null> {
  const known = await client.query<{ known: boolean }>(
    `select to_regclass('pgquorum.node') is not null as known`,
  );
  if (!known.rows[0]!.known) return null;
  const { rows } = await client.query<{ cluster: string; name: string; retired: boolean }>(
    'select n.cluster, n.name, coalesce(m.retired, false) as retired from pgquorum.node n left join ' +
      'pgquorum.member m on m.number = n.number',
  );
  const node = rows[0];
  if (node === undefined || (node.cluster === needs.cluster && node.name === joiner.name && !node.retired))
    return null;
  return (
    `the database belongs to node ${node.name} of cluster ${node.cluster}: check the URL, or create another ` +
    `database. Only if ${node.name} is not part of any cluster that runs, remove pgquorum from this one (drop ` +
    'publication if exists pgquorum, pgquorum_thin; drop schema pgquorum cascade)'
  );
}

interface Place {
  readonly name: string;
  readonly client: pg.Client;
}

/** Inspects all tables at once, which saves round trips to a distant node. */
const inspectAll = ({ name, client }: Place, collections: readonly CollectionRow[]): Promise<NodeTable[]> =>
  dryRun(client, () =>
    awaitAll(collections.map(({ table }) => inspectTable(client, name, tableNameOf(table)))),
  );

/** Checks one table on the joining node. That node is the last of `inspected`, and `client` is connected to it. */
async function tableProblems(
  { table }: CollectionRow,
  inspected: readonly NodeTable[],
  options: JoinableOptions & { client: pg.Client; nodesEver: number; isOwn: boolean },
): Promise<string[]> {
  const { client, nodesEver, allow, isOwn } = options;
  const here = inspected.at(-1)!;
  const target = quoteTable({ schema: table.schema, name: table.table });
  if (isOwn && here.table !== null && here.table.collection !== table.collection)
    return [
      `${here.node} has a relation ${target}, but the cluster has a collection with this table: rename or drop ` +
        'the relation',
    ];
  if (isOwn) return [];
  const like = inspected[0]!.table;
  if (like === null) return [`${target} is missing on ${inspected[0]!.node}`];
  const sequences = keySequences(inspected, { nodesEver });
  if (here.table === null) {
    const { schema, others } = await missingFor(client, like);
    const first = others.map(
      (object) => `${here.node} has no ${object}, which ${target} needs: create it on ${here.node}`,
    );
    const before = schema ? `create schema ${quoteName(like.schema)}; ` : '';
    const statements = before + (await creation(like, sequences, options));
    return [...first, `${here.node} does not have the attached table ${target}: ${statements}`];
  }
  if (here.table.collection === table.collection) return []; // its registration was interrupted
  return [
    ...tableDifferences(like, here.table).map(
      (difference) =>
        `${target} on ${here.node} differs from the table on ${inspected[0]!.node}: ${difference}`,
    ),
    ...(here.table.hasRows
      ? [`${target} on ${here.node} has rows, but a joining node must have none (truncate ${target})`]
      : []),
    ...(allow.sequences ? [] : sequenceProblems(target, sequences)),
  ];
}

/**
 * Finds what must exist before the table can be created. The types of pgvector are left out, because the first start of
 * a node installs them.
 */
async function missingFor(
  client: pg.Client,
  like: ExistingTable,
): Promise<{ readonly schema: boolean; readonly others: readonly string[] }> {
  const { rows } = await client.query('select from pg_namespace where nspname = $1', [like.schema]);
  const types = like.columns.map(({ type }) => type);
  const sequences = like.columns.flatMap(({ sequence }) => (sequence?.tie === 'used' ? [sequence] : []));
  const tables = like.foreignKeys.map(({ to }) => to);
  return {
    schema: rows.length === 0,
    others: await missingHere(client, {
      types: types.filter((type) => !/^public\.(vector|halfvec|sparsevec)\b/.test(type)),
      tables: [...sequences, ...tables.filter((to) => to.schema !== like.schema || to.name !== like.name)],
    }),
  };
}

/** Returns the statements with which the owner can create the table. `like` is the table of the first node. */
async function creation(
  like: ExistingTable,
  sequences: KeySequences,
  options: JoinableOptions,
): Promise<string> {
  const byHand = (why: string): string =>
    `create it as it is elsewhere, without rows, with pg_dump --schema-only (${why})`;
  const why = whyNotCopied(like);
  if (why !== null) return byHand(why);
  const rights = like.rights
    .slice(1)
    .flatMap(({ object, owner, grants }) => [
      ...(owner === null ? [] : [ownerSql(object, owner)]),
      ...grants,
    ]);
  try {
    const { statements } = await dumpTable(options.nodes[0]!.address, like, options);
    return [...statements, ...ownNumbersStatements(like, sequences, options.joiner.name), ...rights].join(
      '; ',
    );
  } catch (cause) {
    // The join itself needs no pg_dump, and the other problems must be reported too.
    if (!hasCode(cause, 'pg_dump_missing')) throw cause;
    return byHand(cause.detail);
  }
}

function sequenceProblems(target: string, { statements }: KeySequences): string[] {
  return (statements ?? []).map(
    ({ node, statement }) =>
      `the sequences of several nodes would generate the same numbers for ${target}: on ${node} ${statement}, or ` +
      'allow it with {"allow": {"sequences": true}}',
  );
}
