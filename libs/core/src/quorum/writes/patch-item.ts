/** Parses and checks a patch of one vector: the changes of the row, and the operations on its CRDT fields. Pure. */
import type { CollectionDefinition } from '../../tables/definition.ts';
import { checkTenantField, tenantFieldOf, tenantOfId } from '../../tables/tenants.ts';
import { parseOperations } from '../../model/crdt/operation.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { checkFields, invalid, isObject } from '../../platform/requests/fields.ts';
import type { PatchItem } from '../replica/writes.ts';
import { embeddingBytes } from './embedding.ts';
import { checkEmbeddingFields, metadataText, textIn } from './item.ts';

const fields = ['metadata', 'embedding', 'crdt'];

export function parsePatch(
  body: unknown,
  definition: CollectionDefinition,
  target: { readonly id: string; readonly ifMatch: string | null },
): PatchItem {
  if (!isObject(body)) throw invalid('the body must be an object');
  checkFields(body, '', fields);
  if (!fields.some((field) => body[field] !== undefined))
    throw invalid(`the body must have at least one of ${fields.join(', ')}`);
  const { metadata, embedding, crdt } = body;
  checkEmbeddingFields(embedding, 'embedding');
  const tenantField = tenantFieldOf(definition);
  if (tenantField !== undefined) checkTenantField(metadata, tenantField, tenantOfId(target.id));
  const text = embedding === undefined ? textIn(metadata, definition.embedder) : null;
  return {
    ...target,
    ...(text != null && { text }),
    shard: shardOf(target.id, definition),
    metadata: metadata === undefined ? null : metadataText(metadata),
    embedding: embedding === undefined ? undefined : parsedEmbedding(embedding, definition),
    operations: crdt === undefined ? null : operationsText(crdt, definition),
  };
}

const parsedEmbedding = (embedding: unknown, definition: CollectionDefinition): Buffer | null =>
  embedding === null ? null : embeddingBytes(embedding, definition);

function operationsText(crdt: unknown, { conflicts }: CollectionDefinition): string {
  const parsed = parseOperations(crdt, conflicts.crdt ?? {});
  if (!parsed.ok) throw new PgquorumError(parsed.problem.code, parsed.problem.detail);
  return JSON.stringify(parsed.operations);
}
