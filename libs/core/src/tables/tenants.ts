/**
 * How the rows of a collection belong to tenants. Pure.
 *
 * Invariant: the beginning of a row's key alone decides to which tenant the row belongs. Nodes write concurrently, so
 * no check before a write could keep equal ids of two tenants apart. With the tenant in the key, the two rows have
 * different keys.
 *
 * The **stored id** is the text of the whole key: `acme/7`, or `["acme","7"]` in an attached table. A caller that acts
 * as a tenant sends and gets the **plain id**, `7`. Wherever `tenant` is null, the caller does not act as a tenant.
 */
import { tenantLengthMax, tenantNameRule, tenantNameSource } from '../platform/access/rights.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { isObject } from '../platform/requests/fields.ts';
import { isRawNumber } from '../platform/requests/lossless-json.ts';
import { quoteName, quoteText } from '../postgres/identifier.ts';
import type { CollectionDefinition, CollectionTable } from './definition.ts';
import { keyPartProblem } from './row-address.ts';

interface Collection {
  readonly table: CollectionTable;
  readonly definition: CollectionDefinition;
}

/** Throws unless the caller can use the collection. */
export function checkTenant({ table, definition }: Collection, tenant: string | null): void {
  if (tenant === null) return;
  const denied = (why: string) => new PgquorumError('permission_denied', `tenant ${tenant}: ${why}`);
  if (definition.tenant === undefined) throw denied(`collection ${table.collection} has no tenants`);
  // The tenant must be the canonical text of its key column. For an integer column, Postgres would read 07 as 7, and
  // give tenant 07 the rows of tenant 7.
  const problem = keyPartProblem(table.key[0]!, tenant);
  if (table.attached !== undefined && problem !== null) throw denied(problem);
}

/** The stored ids of the tenant begin with this text, and no others do. */
export const prefixOf = ({ attached }: CollectionTable, tenant: string): string =>
  attached === undefined ? `${tenant}/` : `["${tenant}",`;

/** Converts a plain id to a stored id. The caller must still validate the result, like any id. */
export function storedId(table: CollectionTable, tenant: string | null, plain: string): string {
  if (tenant === null) return plain;
  const prefix = prefixOf(table, tenant);
  if (table.key.length === 1) return prefix + plain;
  if (table.key.length === 2) return `${prefix}${JSON.stringify(plain)}]`;
  if (plain.startsWith('[')) return prefix + plain.slice(1);
  throw new PgquorumError('invalid_key', 'id: must be a JSON array of the key columns after the tenant');
}

export const isOfTenant = (tenant: string | null, stored: string): boolean =>
  tenant === null || stored.startsWith(`${tenant}/`) || stored.startsWith(`["${tenant}",`);

/**
 * Converts a stored id to a plain id, and throws if it belongs to another tenant. Every id that a tenant receives
 * passes through here, so a mistake elsewhere fails the request instead of leaking a row.
 */
export function plainId(tenant: string | null, stored: string): string {
  if (tenant === null) return stored;
  if (!isOfTenant(tenant, stored))
    throw new PgquorumError('internal', 'the answer was withheld; see the log of the gateway', {
      cause: new Error(`an answer for tenant ${tenant} has a row of another tenant`),
    });
  if (!stored.startsWith('[')) return stored.slice(tenant.length + 1);
  const rest = (JSON.parse(stored) as string[]).slice(1);
  return rest.length === 1 ? rest[0]! : JSON.stringify(rest);
}

/** The field of the metadata that repeats the tenant. Attached tables have none. */
export const tenantFieldOf = ({ tenant }: CollectionDefinition): string | undefined =>
  tenant !== undefined && 'field' in tenant ? tenant.field : undefined;

const storedPattern = new RegExp(`^(${tenantNameSource})/.`, 's');

/** For a collection with a tenant field. Throws if the id names no tenant. */
export function tenantOfId(stored: string): string {
  const tenant = storedPattern.exec(stored)?.[1];
  if (tenant !== undefined && tenant.length <= tenantLengthMax) return tenant;
  throw new PgquorumError(
    'invalid_key',
    'id: the collection has tenants, so send <tenant>/<id>, or act as a tenant with the header Pgquorum-Tenant; ' +
      tenantNameRule,
  );
}

/** Throws if the metadata, or a patch of it, sets the field to anything but this tenant. */
export function checkTenantField(metadata: unknown, field: string, tenant: string | null): void {
  if (!isObject(metadata) || !Object.hasOwn(metadata, field)) return;
  const value = metadata[field];
  if (tenant !== null && (Number.isSafeInteger(value) ? String(value) : value) === tenant) return;
  throw new PgquorumError(
    'invalid_metadata',
    `metadata.${field}: is the tenant of the row, and cannot be changed; leave it out` +
      (tenant === null ? '' : `, or send "${tenant}"`),
  );
}

/** Adds the tenant field to the metadata of a row. A value that is no object is left for the validation to refuse. */
export function withTenantField(metadata: unknown, field: string | undefined, stored: string): unknown {
  if (field === undefined) return metadata;
  const tenant = tenantOfId(stored);
  checkTenantField(metadata, field, tenant);
  if (metadata === undefined) return { [field]: tenant };
  return isObject(metadata) && !isRawNumber(metadata) ? { [field]: tenant, ...metadata } : metadata;
}

/**
 * Requires that the id begins with the tenant that the metadata names. As a check constraint, this holds for every
 * writer, including SQL clients and resolvers.
 */
export const tenantConstraintSql = (field: string): string =>
  `constraint "the id is <tenant>/<id>, and the metadata has the same tenant" check (
    id ~ ${quoteText(`^${tenantNameSource}/.`)} and strpos(id, '/') <= ${tenantLengthMax + 1}
    and (metadata ->> ${quoteText(field)}) is not distinct from split_part(id, '/', 1))`;

/** Condition: the row or the version `alias` belongs to the tenant. It can use the primary key's index. */
export function ofTenantSql(
  collection: Collection,
  tenant: string,
  { alias, bind }: { readonly alias: string; readonly bind: (value: unknown) => string },
): string {
  checkTenant(collection, tenant);
  const { attached, key } = collection.table;
  const column = `${alias}.${quoteName(key[0]!.name)}`;
  if (attached !== undefined) return `${column} = (${bind(tenant)}::text)::${key[0]!.type}`;
  // In ASCII, `0` follows `/`. So this range has exactly the ids that begin with `<tenant>/`.
  const id = `${column} collate "C"`;
  return `(${id} >= ${bind(`${tenant}/`)}::text and ${id} < ${bind(`${tenant}0`)}::text)`;
}
