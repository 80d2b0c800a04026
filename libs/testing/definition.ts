import { definitionRequest, parseDefinition } from '#core/ddl/directory/definition-request.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';

/** The default definition of the product, with three dimensions and eight shards. */
export const testDefinition: CollectionDefinition = parseDefinition(
  { ...definitionRequest.parse({ dimension: 3 }), embedder: undefined },
  { shards: 8, strategy: 'lww' },
);
