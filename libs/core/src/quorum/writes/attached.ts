/** Decides which requests for vectors an attached table supports. That depends on the columns of the table. Pure. */
import { metadataColumn, type CollectionDefinition, type CollectionTable } from '../../tables/definition.ts';
import { checkId } from '../../tables/row-address.ts';
import { checkTenant, storedId, tenantFieldOf, tenantOfId } from '../../tables/tenants.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { checkKey, keyBytesMax, type ItemShape, type StoredIdOf } from './item.ts';

/**
 * Requests that an attached table may not support. Reading and deleting by key always work, and a patch works for the
 * columns that the table has.
 */
export type TableVerb = 'upsert' | 'search' | 'siblings';

interface Collection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly table: CollectionTable;
}

export function checkVerb({ name, definition }: Collection, verb: TableVerb): void {
  const { attached, dimension, textSearch } = definition;
  // A search by text alone needs no vectors.
  if (attached === undefined || (verb === 'search' && textSearch !== undefined)) return;
  const no = (why: string): PgquorumError =>
    new PgquorumError('not_supported', `collection ${name} is an attached table: ${why}`);
  switch (verb) {
    case 'siblings':
      throw no('GET /v1/conflicts shows the losing rows, with all their columns');
    case 'upsert':
    case 'search':
      if (attached.embedding === null) throw no('it has no vector column');
      if (dimension === 0) throw no('its vector column has no fixed dimension');
  }
}

/** Throws if the patch needs a column that the table lacks. */
export function checkPatched(collection: Collection, body: Readonly<Record<string, unknown>>): void {
  if (body['embedding'] !== undefined) checkVerb(collection, 'upsert');
  if (body['metadata'] !== undefined && metadataColumn(collection.table) === null)
    throw new PgquorumError('invalid_metadata', 'metadata: the table has no metadata column');
}

/**
 * Returns the function that checks each id that a caller sends, and converts it to the stored id. Tables that pgquorum
 * created take any text as an id, unless they have tenants. An attached table has key types of its own.
 */
export function storedIds(collection: Collection, tenant: string | null): StoredIdOf {
  const { table, definition } = collection;
  checkTenant(collection, tenant);
  return (rawId) => {
    const id = storedId(table, tenant, checkKey(rawId));
    if (tenant !== null && Buffer.byteLength(id) > keyBytesMax)
      throw new PgquorumError(
        'invalid_key',
        `id: must have at most ${keyBytesMax} bytes together with the tenant`,
      );
    if (definition.attached !== undefined) checkId(table, id);
    else if (definition.tenant !== undefined) tenantOfId(id);
    return id;
  };
}

/** The rules that items of the collection must meet. */
export function shapeOf(collection: Collection, tenant: string | null): ItemShape {
  const { dimension, vectorType, index, quantization, shards, partitioning, conflicts, attached } =
    collection.definition;
  return {
    dimension,
    vectorType,
    index,
    quantization,
    shards,
    partitioning,
    crdt: conflicts.crdt,
    embedder: collection.definition.embedder,
    storedIdOf: storedIds(collection, tenant),
    tenantField: tenantFieldOf(collection.definition),
    withoutMetadata: attached?.metadata === null,
    keepsMetadata: attached !== undefined,
  };
}
