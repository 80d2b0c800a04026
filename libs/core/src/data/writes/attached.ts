/** What the routes for vectors can do with an attached table. That depends on its columns. Pure. */
import {
  metadataColumn,
  type CollectionDefinition,
  type CollectionTable,
} from '../../collections/definition.ts';
import { checkId } from '../../collections/row-address.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { ItemShape } from './item.ts';

/** Reading and deleting by key always work. A patch works for the columns that the table has. */
export type TableVerb = 'upsert' | 'search' | 'siblings';

interface Collection {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly table: CollectionTable;
}

export function checkVerb({ name, definition: { attached, dimension } }: Collection, verb: TableVerb): void {
  if (attached === undefined) return;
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

/** A model belongs to an embedding, so a patch of either needs the column of vectors. */
export function checkPatched(collection: Collection, body: Readonly<Record<string, unknown>>): void {
  if (body['embedding'] !== undefined || body['model'] !== undefined) checkVerb(collection, 'upsert');
  if (body['metadata'] !== undefined && metadataColumn(collection.table) === null)
    throw new PgquorumError('invalid_metadata', 'metadata: the table has no metadata column');
}

/** Tables that pgquorum created take any text as an id. An attached table has key types of its own. */
export const idChecks = ({
  definition: { attached },
  table,
}: Collection): Pick<ItemShape, 'checkId' | 'withoutMetadata' | 'keepsMetadata'> =>
  attached === undefined
    ? {}
    : {
        checkId: (id) => checkId(table, id),
        withoutMetadata: attached.metadata === null,
        keepsMetadata: true,
      };

/** The rules that items of the collection must meet. */
export function shapeOf(collection: Collection): ItemShape {
  const { dimension, vectorType, index, shards, partitioning, conflicts } = collection.definition;
  return {
    dimension,
    vectorType,
    index,
    shards,
    partitioning,
    models: conflicts.models,
    crdt: conflicts.crdt,
    ...idChecks(collection),
  };
}
