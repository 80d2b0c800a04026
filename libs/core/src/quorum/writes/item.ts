/**
 * Parses the items of a write. An invalid item carries its own error. An unknown field makes the whole request fail.
 */
import { withTenantField } from '../../tables/tenants.ts';
import type { CrdtFields } from '../../model/crdt/field.ts';
import { valuesProblem } from '../../model/crdt/operation.ts';
import { shardOf, type Partitioned } from '../../model/placement/partitioning.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError, isPgquorumError } from '../../platform/errors/error.ts';
import { mapInSlices } from '../../platform/event-loop/time-slices.ts';
import { checkFields, invalid, isObject } from '../../platform/requests/fields.ts';
import { isRawNumber } from '../../platform/requests/lossless-json.ts';
import { metadataBytesMax, type WriteItem } from '../replica/writes.ts';
import { embeddingBytes, VectorArena, type EmbeddingShape } from './embedding.ts';
import type { TextSource } from '../../tables/embedder.ts';

export const keyBytesMax = 512;
export const metadataLevelsMax = 64;

/** Returns the stored id for an id that a caller has sent. Throws if it is not a valid id of the collection. */
export type StoredIdOf = (id: unknown) => string;

export type ParsedItem<T> =
  | { readonly ok: true; readonly item: T }
  | { readonly ok: false; readonly id: string | null; readonly error: PgquorumError };

export interface ItemShape extends EmbeddingShape, Partitioned {
  /** Checks an id and converts it to the stored id. Default: any text is an id. */
  readonly storedIdOf?: StoredIdOf;
  /** The metadata field whose value must be the tenant to which the id belongs. */
  readonly tenantField?: string | undefined;
  /** The attached table has no column for metadata. */
  readonly withoutMetadata?: boolean;
  /** An upsert without metadata keeps the metadata of the row. */
  readonly keepsMetadata?: boolean;
  readonly crdt?: CrdtFields | undefined;
  readonly embedder?: TextSource | undefined;
  /**
   * For gRPC, which cannot tell a missing embedding from null: if true, the text of an item is embedded even when its
   * embedding is null.
   */
  readonly embedsNull?: boolean | undefined;
}

/** Converts an integer id to its text. Returns any other value unchanged. */
export function idText(id: unknown): unknown {
  if (isRawNumber(id)) return /^-?\d+$/.test(id.rawJSON) ? id.rawJSON : id;
  if (typeof id !== 'number' || !Number.isInteger(id)) return id;
  // `String` would write an exponent from 22 digits on.
  return Number.isSafeInteger(id) ? String(id) : id.toLocaleString('en', { useGrouping: false });
}

/** Returns why this is not a valid id, or null if it is. */
export function keyProblem(id: unknown): string | null {
  if (typeof id !== 'string') return 'id: must be a string or an integer';
  if (id === '') return 'id: must not be empty';
  if (Buffer.byteLength(id) > keyBytesMax) return `id: must have at most ${keyBytesMax} bytes`;
  if (id.includes('\0')) return 'id: contains the character NUL';
  return id.isWellFormed() ? null : 'id: contains an unpaired surrogate';
}

export function checkKey(rawId: unknown): string {
  const id = idText(rawId);
  const problem = keyProblem(id);
  if (problem !== null) throw new PgquorumError('invalid_key', problem);
  return id as string;
}

const laterFields = {
  crdt: 'to change CRDT fields, send PATCH for each vector',
};

export async function parseItems(values: unknown, shape: ItemShape): Promise<ParsedItem<WriteItem>[]> {
  if (!Array.isArray(values)) throw invalid('vectors: must be an array');
  values.forEach((value, at) => checkItemFields(value, `vectors.${at}`));
  const repeated = repeatedIds(values.map((value: { id?: unknown }) => value.id));
  const arena = new VectorArena(values.length);
  return mapInSlices(values as Record<string, unknown>[], (value) =>
    attempt(value['id'], () => itemOf(value, shape, repeated, arena)),
  );
}

/**
 * Parses an item that is not part of a batch, so an unknown field is an error of this item only. The item may have
 * values of CRDT fields, as exports write them.
 */
export function parseItem(value: unknown, shape: ItemShape): ParsedItem<WriteItem> {
  return attempt(isObject(value) ? value['id'] : null, () => {
    if (!isObject(value) || value['crdt'] === undefined) return aloneItem(value, shape);
    const { crdt, ...row } = value;
    return withValues(aloneItem(row, shape), crdt, shape);
  });
}

function aloneItem(value: unknown, shape: ItemShape): WriteItem {
  checkItemFields(value, '');
  return itemOf(value, shape, new Set());
}

function withValues(item: WriteItem, crdt: unknown, { crdt: fields = {} }: ItemShape): WriteItem {
  const problem = valuesProblem(crdt, fields);
  if (problem !== null) throw new PgquorumError(problem.code, problem.detail);
  return Object.keys(crdt as object).length === 0 ? item : { ...item, crdt: JSON.stringify(crdt) };
}

function checkItemFields(value: unknown, path: string): asserts value is Readonly<Record<string, unknown>> {
  if (!isObject(value) || isRawNumber(value))
    throw invalid(`${path === '' ? 'an item' : path}: must be an object`);
  checkFields(value, path, ['id', 'embedding', 'metadata'], laterFields);
  checkEmbeddingFields(value['embedding'], path === '' ? 'embedding' : `${path}.embedding`);
}

/** Unknown fields inside an embedding make the whole request fail, too. */
export function checkEmbeddingFields(embedding: unknown, path: string): void {
  if (isObject(embedding)) checkFields(embedding, path, ['base64', 'indices', 'values', 'dimension']);
}

/** Parses the ids of a read or a delete. */
export function parseIds(
  values: unknown,
  partitioned: Partitioned,
  storedIdOf?: StoredIdOf,
): ParsedItem<{ id: string; shard: ShardNumber }>[] {
  if (!Array.isArray(values)) throw invalid('ids: must be an array');
  const repeated = repeatedIds(values);
  return values.map((id) =>
    attempt(id, () => {
      const key = checkNew(id, repeated, storedIdOf);
      return { id: key, shard: shardOf(key, partitioned) };
    }),
  );
}

function attempt<T>(rawId: unknown, parse: () => T): ParsedItem<T> {
  try {
    return { ok: true, item: parse() };
  } catch (error) {
    if (!isPgquorumError(error)) throw error;
    const id = idText(rawId);
    return { ok: false, id: typeof id === 'string' ? id.slice(0, keyBytesMax).toWellFormed() : null, error };
  }
}

function repeatedIds(ids: readonly unknown[]): ReadonlySet<unknown> {
  const once = new Set<unknown>();
  const twice = new Set<unknown>();
  // Skip ids that are too long: they fail anyway, and make a `Set` slow.
  for (const id of ids.map(idText))
    if (typeof id === 'string' && id.length <= keyBytesMax) (once.has(id) ? twice : once).add(id);
  return twice;
}

/** If an id occurs twice in the batch, all items with this id fail, because their order is undefined. */
function checkNew(id: unknown, repeated: ReadonlySet<unknown>, storedIdOf?: StoredIdOf): string {
  const key = checkKey(id);
  const stored = storedIdOf?.(key) ?? key;
  if (repeated.has(key))
    throw new PgquorumError('invalid_request', 'the batch contains this id more than once');
  return stored;
}

function itemOf(
  value: Readonly<Record<string, unknown>>,
  shape: ItemShape,
  repeated: ReadonlySet<unknown>,
  arena?: VectorArena,
): WriteItem {
  const id = checkNew(value['id'], repeated, shape.storedIdOf);
  const { embedding = null } = value;
  const text = textOfItem(value, shape);
  if (shape.withoutMetadata === true && value['metadata'] !== undefined)
    throw new PgquorumError('invalid_metadata', 'metadata: the table has no metadata column');
  return {
    id,
    shard: shardOf(id, shape),
    embedding: embedding === null ? null : embeddingBytes(embedding, shape, arena),
    metadata:
      shape.keepsMetadata === true && value['metadata'] === undefined
        ? null
        : metadataText(withTenantField(value['metadata'], shape.tenantField, id)),
    ...(text !== null && { text }),
  };
}

/** The text to embed. Null if the item has an embedding, or if its text is empty. */
function textOfItem(
  { embedding, metadata }: Readonly<Record<string, unknown>>,
  { embedder, embedsNull }: ItemShape,
): string | null {
  if (embedding !== undefined)
    return (embedding === null && embedsNull && textIn(metadata, embedder)) || null;
  const text = textIn(metadata, embedder);
  if (text !== undefined) return text;
  const lacking =
    embedder === undefined
      ? 'for a vector without an embedding, send null'
      : embedder.field === undefined
        ? `the text is in the column ${embedder.column}, so write it by SQL`
        : `send it, or a text in metadata.${embedder.field}`;
  throw new PgquorumError('invalid_vector', `embedding: is missing; ${lacking}`);
}

/** The text that the embedder finds in this metadata. Null if it is empty, and undefined if the field is missing. */
export function textIn(metadata: unknown, embedder: TextSource | undefined): string | null | undefined {
  let value = embedder?.field === undefined ? undefined : metadata;
  for (const name of embedder?.field?.split('.') ?? [])
    value = isObject(value) && Object.hasOwn(value, name) ? value[name] : undefined;
  if (value == null) return value;
  if (typeof value === 'object' && !isRawNumber(value))
    throw new PgquorumError('invalid_metadata', `metadata.${embedder!.field}: must be a text`);
  const text = typeof value === 'string' ? value : JSON.stringify(value);
  return /[^ \t-\r]/.test(text) ? text : null;
}

/** Returns the JSON text of metadata. */
export function metadataText(metadata: unknown): string {
  if (metadata === undefined) return '{}';
  if (!isObject(metadata) || isRawNumber(metadata))
    throw new PgquorumError('invalid_metadata', 'metadata: must be an object');
  // `checkJson` counts the characters first, so that huge metadata is refused before `JSON.stringify` copies it.
  checkJson(metadata, 1, { characters: metadataBytesMax });
  const text = JSON.stringify(metadata);
  if (Buffer.byteLength(text) > metadataBytesMax) throw metadataTooLarge();
  return text;
}

const metadataTooLarge = () =>
  new PgquorumError('invalid_metadata', `metadata: is larger than ${metadataBytesMax} bytes`);

/** Rejects what jsonb cannot store: NUL, unpaired surrogates, and numbers beyond its range. */
export function checkJson(value: unknown, level: number, left = { characters: Infinity }): void {
  if (typeof value === 'string') checkJsonText(value, left);
  if (typeof value !== 'object' || value === null) return;
  if (isRawNumber(value)) return checkRange(value.rawJSON);
  if (level > metadataLevelsMax)
    throw new PgquorumError('invalid_metadata', `metadata: has more than ${metadataLevelsMax} levels`);
  if (Array.isArray(value)) for (const inner of value) checkJson(inner, level + 1, left);
  else
    for (const key of Object.keys(value)) {
      checkJsonText(key, left);
      checkJson((value as Record<string, unknown>)[key], level + 1, left);
    }
}

function checkJsonText(text: string, left: { characters: number }): void {
  left.characters -= text.length;
  if (left.characters < 0) throw metadataTooLarge();
  if (text.includes('\0'))
    throw new PgquorumError('invalid_metadata', 'metadata: contains the character NUL');
  if (!text.isWellFormed())
    throw new PgquorumError('invalid_metadata', 'metadata: contains an unpaired surrogate');
}

function checkRange(source: string): void {
  const exponent = /[eE]([+-]?\d+)$/.exec(source)?.[1];
  if (source.length > 1000 || (exponent !== undefined && Math.abs(Number(exponent)) > 1000))
    throw new PgquorumError('invalid_metadata', 'metadata: has a number with more than 1000 digits');
}
