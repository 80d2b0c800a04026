import { definitionRequest, parseDefinition } from '#core/data/collections/definition-request.ts';
import type { CollectionDefinition } from '#core/collections/definition.ts';

/** What a user gets who asks for three dimensions and eight shards. */
export const testDefinition: CollectionDefinition = parseDefinition(
  { ...definitionRequest.parse({ dimension: 3 }), embedder: undefined },
  { shards: 8, strategy: 'lww' },
);
