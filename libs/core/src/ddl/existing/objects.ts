/**
 * Finds the objects of some schemas that a node lacks, and who can create them. The statements for the objects, and
 * their order, come from pg_dump. An object that the node has already is never changed. Pure.
 */
import { isSameStatement } from '../../postgres/expressions.ts';
import type { TocEntry } from '../../postgres/dump-toc.ts';
import { quoteName, quoteTable, type TableName } from '../../postgres/identifier.ts';
import type { Refusal } from './attach-refusals.ts';

export interface Role {
  readonly name: string;
  /** Quoted as pg_dump does it. */
  readonly quoted: string;
  readonly isSuper: boolean;
  /** Whether the role is a superuser, or can become one. */
  readonly reachesSuper: boolean;
  readonly canLogIn: boolean;
  /** Whether pgquorum's role has the rights of this role. */
  readonly isOurs: boolean;
  /** Whether the role is a member of pgquorum's role, as the administrator of a managed server is. */
  readonly isOurMember: boolean;
  /** Whether the role owns a relation in the schemas, or has a privilege on one. */
  readonly isUsed: boolean;
  /** Whether the role owns a table of the schemas. */
  readonly ownsTables: boolean;
}

export interface Database {
  readonly node: string;
  readonly name: string;
  /** The role of pgquorum. */
  readonly role: string;
  readonly roles: readonly Role[];
  /**
   * `creators` may use the schema and create objects in it. With `mayGrant`, pgquorum can grant these privileges to
   * other roles.
   */
  readonly schemas: readonly {
    readonly name: string;
    readonly creators: string[];
    readonly mayGrant: boolean;
  }[];
  /** The extensions that the server can install. */
  readonly extensions: readonly string[];
  /** The tables that pg_dump could not read. */
  readonly hidden: readonly TableName[];
  readonly entries: readonly TocEntry[];
}

export interface Missing extends TocEntry {
  /** The role that creates the object on the target node. Null if a superuser owns the original. */
  readonly maker: string | null;
}

export interface Lack {
  readonly node: string;
  /** In an order in which they can be created. */
  readonly missing: readonly Missing[];
  /**
   * The grants that the owners need to create their objects. A grant is revoked afterwards, unless the source node has
   * it too (`stays`).
   */
  readonly grants: readonly { readonly role: string; readonly schema: string; readonly stays: boolean }[];
  /** Statements for a superuser. */
  readonly script: readonly string[];
  readonly refusals: readonly Refusal[];
  readonly notes: readonly string[];
}

const keyOf = ({ kind, schema, tag, drop }: TocEntry): string => JSON.stringify([kind, schema, tag, drop]);
const nameOf = ({ kind, schema, tag }: TocEntry): string =>
  `${kind.toLowerCase()} ${tag}${schema === null ? '' : ` in schema ${schema}`}`;
export const tableOf = ({ schema, tag }: TocEntry): TableName => ({ schema: schema!, name: tag });

export const isOurs = ({ kind, create }: TocEntry): boolean =>
  kind === 'TRIGGER' && / EXECUTE FUNCTION pgquorum(_ddl)?\./.test(create!);
const isAbout = (kind: string, entry: TocEntry): boolean =>
  ['ACL', 'COMMENT'].includes(entry.kind) && entry.tag.startsWith(`${kind} `);

/** Returns the entries of the schemas with their dependencies, and the ids of the entries that others depend on. */
function chosen({ entries }: Database, schemas: readonly string[]) {
  const usable = entries.filter((entry) => entry.create && !isOurs(entry) && !isAbout('EXTENSION', entry));
  const byId = new Map(usable.map((entry) => [entry.id, entry]));
  const ids = new Set<number>();
  for (const { id, kind, schema, tag } of usable)
    if (schemas.includes(kind === 'SCHEMA' ? tag : (schema ?? ''))) ids.add(id);
  // Take all extensions of these schemas, because Postgres does not record which extensions the body of a function
  // uses.
  const homes = [...schemas, 'public', 'pg_catalog'].flatMap((name) => [name, quoteName(name)]);
  const needed = new Set<number>();
  for (const { id, kind, create } of usable)
    if (kind === 'EXTENSION' && homes.some((name) => create!.endsWith(` WITH SCHEMA ${name};\n`)))
      ids.add(id);
  for (const { id, kind, needs } of usable)
    if (kind === 'CAST' && needs.some((need) => ids.has(need))) ids.add(id);
  for (const id of ids)
    for (const need of byId.get(id)!.needs.filter((neededId) => byId.has(neededId))) {
      ids.add(need);
      needed.add(need);
    }
  const describes = ({ kind, needs }: TocEntry): boolean =>
    ['ACL', 'COMMENT'].includes(kind) && needs.length > 0 && needs.every((need) => ids.has(need));
  return { wanted: usable.filter((entry) => ids.has(entry.id) || describes(entry)), needed };
}

/** Returns the entries that the target lacks, and those that it has with another definition. */
function compare(wanted: readonly TocEntry[], target: Database) {
  const there = new Map(target.entries.map((entry) => [keyOf(entry), entry]));
  const has = (schema: string): boolean => target.schemas.some(({ name }) => name === schema);
  const newSchemas = wanted.filter(({ kind, tag }) => kind === 'SCHEMA' && !has(tag));
  // A schema that exists keeps its owner and its privileges.
  const compared = wanted.filter((entry) =>
    entry.kind === 'SCHEMA' || isAbout('SCHEMA', entry)
      ? newSchemas.some(({ id }) => id === entry.id || entry.needs.includes(id))
      : true,
  );
  // Sequences are not compared, because each node has its own start value and range.
  const differs = (entry: TocEntry): boolean =>
    entry.kind !== 'SEQUENCE' &&
    !isSameStatement(there.get(keyOf(entry))?.create ?? entry.create!, entry.create!);
  return {
    absent: compared.filter((entry) => !there.has(keyOf(entry))),
    different: compared.filter(differs),
  };
}

function makerOf(entry: TocEntry, source: Database, target: Database): string | null {
  if (entry.kind === 'EXTENSION') return target.role;
  // A cast has no owner. The owner of its function or type creates it.
  const owner =
    entry.owner ||
    source.entries.find((candidate) => entry.needs.includes(candidate.id) && candidate.owner)?.owner;
  if (!owner || owner === source.role) return target.role;
  // pgquorum's role stands in for pg_database_owner only as the owner of a schema. A function or a view that
  // pgquorum's role owned would run with the rights of pgquorum.
  if (owner === 'pg_database_owner' && (entry.kind === 'SCHEMA' || isAbout('SCHEMA', entry)))
    return target.role;
  return source.roles.find(({ name }) => name === owner)?.isSuper === true ? null : owner;
}

/** `mayInstall` are the extensions that pgquorum's role may create on the target. */
export function lackOf(
  source: Database,
  target: Database,
  { schemas, mayInstall }: { readonly schemas: readonly string[]; readonly mayInstall: readonly string[] },
): Lack {
  const { node } = target;
  const { wanted, needed } = chosen(source, schemas);
  const { absent, different } = compare(wanted, target);
  const isBeyond = ({ kind, tag }: TocEntry): boolean => kind === 'EXTENSION' && !mayInstall.includes(tag);
  const left = absent.filter((entry) => isBeyond(entry) && !needed.has(entry.id));
  const missing = absent
    .filter((entry) => !left.includes(entry) && !left.some(({ id }) => entry.needs.includes(id)))
    .map((entry) => ({ ...entry, maker: isBeyond(entry) ? null : makerOf(entry, source, target) }));
  const forSuperuser = superusersPart(missing, target);
  const roles = rolesPart(missing, source, target, schemas);
  const { grants, script } = schemasPart(missing, source, target);
  const outside = missing
    .filter(({ kind, schema }) => kind === 'TABLE' && !schemas.includes(schema!))
    .map((entry) => ({
      node,
      reason: `the attached objects need ${quoteTable(tableOf(entry))}, which this node lacks`,
      wayOut: `attach schema ${entry.schema} in the same request, and exclude the tables that are to stay local`,
    }));
  return {
    node,
    missing,
    grants,
    script: [...roles.script, ...script, ...forSuperuser.script],
    refusals: [...roles.refusals, ...forSuperuser.refusals, ...outside],
    notes: [
      ...left.map(({ tag }) => `${node} does not get the extension ${tag}: create it there if you need it`),
      ...different.map(
        (entry) => `${nameOf(entry)} differs on ${node} from that on ${source.node}, and stays so`,
      ),
    ],
  };
}

const createSchemaSql = ({ tag, maker }: Missing): string =>
  `create schema ${quoteName(tag)}${maker === null ? '' : ` authorization ${quoteName(maker)}`}`;

export const dumpedSql = ({ create }: TocEntry): string => create!.trim().replace(/;$/, '');

export const statementOf = (object: Missing): string =>
  object.kind === 'SCHEMA' ? createSchemaSql(object) : dumpedSql(object);

/**
 * Returns the script for the objects that only a superuser can create. The script runs before the job, so these objects
 * must not depend on anything that the job creates, except schemas.
 */
function superusersPart(missing: readonly Missing[], { node, extensions }: Database) {
  const byId = new Map(missing.map((object) => [object.id, object]));
  const scripted = new Set<Missing>();
  const refusals: Refusal[] = [];
  for (const object of missing.filter(({ maker }) => maker === null)) {
    const needs = object.needs.flatMap((id) => byId.get(id) ?? []);
    if (object.kind === 'EXTENSION' && !extensions.includes(object.tag))
      refusals.push({
        node,
        reason: `the server lacks the extension ${object.tag}`,
        wayOut: 'install its package',
      });
    else if (needs.every((need) => need.kind === 'SCHEMA' || scripted.has(need)))
      for (const next of [...needs, object]) scripted.add(next);
    else if (!needs.some((need) => need.maker === null && !scripted.has(need)))
      refusals.push({
        node: null,
        reason: `${nameOf(object)} belongs to the superuser ${object.owner}, and needs objects that others own`,
        wayOut: `give it to the role of the application: alter ${object.kind.toLowerCase()} … owner to …`,
      });
  }
  const settings = ['set search_path = pg_catalog', 'set check_function_bodies = off'];
  return { script: scripted.size === 0 ? [] : [...settings, ...[...scripted].map(statementOf)], refusals };
}

function rolesPart(
  missing: readonly Missing[],
  source: Database,
  target: Database,
  schemas: readonly string[],
) {
  const makers = new Set(missing.flatMap(({ maker }) => maker ?? []));
  const granting = missing.filter(({ kind }) => ['ACL', 'DEFAULT ACL', 'POLICY'].includes(kind));
  const isNamed = ({ quoted }: Role): boolean =>
    granting.some(({ create }) => new RegExp(`(TO|FROM|,) ${escaped(quoted)}[ ,;]`).test(create!));
  // The dump lacks the tables that pgquorum may not read yet. Include the roles that own or use those tables, so that
  // the superuser has to run only one script.
  const isBlind = source.hidden.some(({ schema }) => schemas.includes(schema));
  const script: string[] = [];
  const refusals: Refusal[] = [];
  for (const role of source.roles) {
    const isOwner = makers.has(role.name) || (isBlind && role.ownsTables && !role.isSuper);
    if (role.name === target.role || !(isOwner || isNamed(role) || (isBlind && role.isUsed))) continue;
    const name = quoteName(role.name);
    const there = target.roles.find((candidate) => candidate.name === role.name);
    if (there === undefined) script.push(`create role ${name}${role.canLogIn ? ' login' : ''}`);
    if (isOwner && there?.isSuper === true)
      refusals.push({
        node: target.node,
        reason: `role ${name} is a superuser here, but not on ${source.node}`,
        wayOut: `alter role ${name} nosuperuser`,
      });
    else if (!isOwner || there?.isOurs === true) continue;
    else if (there !== undefined && !isGrantable(there)) refusals.push(notGrantable(target.node, there));
    else script.push(`grant ${name} to ${quoteName(target.role)}`);
  }
  return { script, refusals };
}

export const isGrantable = (role: Role): boolean => !role.reachesSuper && !role.isOurMember;

export const notGrantable = (node: string, { name, reachesSuper }: Role): Refusal => ({
  node,
  reason: reachesSuper
    ? `role ${quoteName(name)} can become a superuser, so pgquorum must not have its rights`
    : `role ${quoteName(name)} is a member of pgquorum's role, so it cannot be granted to that role`,
  wayOut: 'revoke that membership from it, or give its objects to another role',
});

const escaped = (text: string): string => text.replaceAll(/[.*+?^${}()|[\]\\]/g, String.raw`\$&`);

function schemasPart(missing: readonly Missing[], source: Database, target: Database) {
  const grants: Lack['grants'][number][] = [];
  const script: string[] = [];
  const made = missing.filter(({ schema, maker }) => schema !== null && maker !== null);
  const pairs = new Map(made.map((object) => [JSON.stringify([object.schema, object.maker]), object]));
  for (const { schema, maker, owner } of pairs.values()) {
    const on = ({ schemas }: Database) => schemas.find(({ name }) => name === schema);
    const created = missing.find(({ kind, tag }) => kind === 'SCHEMA' && tag === schema);
    if (created?.maker === maker || on(target)?.creators.includes(maker!) === true) continue;
    const grant = { role: maker!, schema: schema!, stays: on(source)!.creators.includes(owner ?? '') };
    if (on(target)?.mayGrant === false) script.push(grantSql(grant));
    else grants.push(grant);
  }
  return { grants, script };
}

export const grantSql = ({ role, schema }: Lack['grants'][number]): string =>
  `grant usage, create on schema ${quoteName(schema)} to ${quoteName(role)}`;

/** Returns the script for psql, or null if there are no statements. */
export function scriptOf({ name }: Database, statements: readonly string[]): string | null {
  if (statements.length === 0) return null;
  const lines = [...new Set(statements)].map((statement) => `${statement};`);
  return ['\\set ON_ERROR_STOP on', `\\connect ${quoteName(name)}`, ...lines].join('\n');
}
