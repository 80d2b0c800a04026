/** Turns definitions and rows into text, and the text of form fields back into values. Pure. */
import { parseLossless, repetitionIn } from '#core/platform/requests/lossless-json.ts';
import { embeddingOf, fitted } from '../../../../../libs/files/embedding.ts';
import { isObject, type Values } from '../../../../../libs/files/table.ts';
import type {
  CollectionDefinition,
  CollectionSize,
  Embedding,
  Match,
} from '../../../../../libs/client/index.ts';
import { countText } from '../../parts/format.ts';

export const rowsText = (size: CollectionSize | undefined): string =>
  `${size?.estimated ? '≈ ' : ''}${countText(size?.rows)}`;

export const hasMetadata = ({ attached }: CollectionDefinition): boolean => attached?.metadata !== null;

export const textNamesOf = (text: NonNullable<CollectionDefinition['textSearch']>): readonly string[] =>
  'fields' in text ? text.fields : ['field' in text ? text.field : text.column];

export function indexesOf({
  index,
  quantization,
  metadataIndex,
  rangeFields,
  textSearch: text,
}: CollectionDefinition) {
  const indexes: { name: string; about: string }[] = [];
  if (index.type === 'async')
    indexes.push({ name: 'Async', about: 'codes beside the table, which gateways compare in memory' });
  if (index.type === 'hnsw')
    indexes.push({ name: 'HNSW', about: `m ${index.m}, ef_construction ${index.efConstruction}` });
  if (quantization && index.type !== 'none')
    indexes.push({ name: 'Quantization', about: `${quantization}, ranked again by the whole vectors` });
  if (metadataIndex) indexes.push({ name: 'Metadata', about: 'GIN, for filters' });
  if (rangeFields) indexes.push({ name: 'Ranges', about: rangeFields.join(', ') });
  if (text) {
    const kind = 'fields' in text ? 'fields' : 'field' in text ? 'field' : 'column';
    indexes.push({ name: 'Text', about: `the ${kind} ${textNamesOf(text).join(', ')}, ${text.language}` });
  }
  return indexes;
}

export const fieldsOf = (metadata: unknown): Values => (isObject(metadata) ? metadata : {});

/** The names of the metadata fields in `rows`, the most frequent first. */
export function fieldNames(rows: readonly { readonly metadata?: unknown }[]): string[] {
  const uses = Map.groupBy(
    rows.flatMap(({ metadata }) => Object.keys(fieldsOf(metadata))),
    (name) => name,
  );
  return [...uses].toSorted(([, a], [, b]) => b.length - a.length).map(([name]) => name);
}

/** Reads only own properties, so that a field named `constructor` is not taken from the prototype. */
export const fieldOf = (metadata: unknown, name: string): unknown =>
  isObject(metadata) && Object.hasOwn(metadata, name) ? metadata[name] : undefined;

export const valueText = (value: unknown): string =>
  typeof value === 'string' ? value : (JSON.stringify(value) ?? '');

/** A caption for a row: its `title` or `name`, or else the longest text in its metadata. */
export const captionOf = (metadata: unknown): string => {
  const { title, name, ...others } = fieldsOf(metadata);
  const texts = Object.values(others).filter((value) => typeof value === 'string');
  return valueText(title ?? name ?? texts.toSorted((a, b) => b.length - a.length)[0]).slice(0, 300);
};

/** The metadata field or the column that a search by text reads. */
export const textSourceOf = ({
  embedder,
  textSearch,
}: CollectionDefinition): { field?: string; column?: string } =>
  embedder ??
  (textSearch && 'fields' in textSearch ? { field: textSearch.fields.at(-1) } : (textSearch ?? {}));

/** The text of a match. Empty if the collection or the row has none. */
export function passageOf(definition: CollectionDefinition, { metadata, columns }: Match): string {
  const { field, column = '' } = textSourceOf(definition);
  return valueText((field ? field.split('.').reduce(fieldOf, metadata) : fieldOf(columns, column)) ?? '');
}

export const embeddingText = (embedding: Embedding | null): string =>
  embedding === null ? '' : valueText(embedding).replaceAll(',', ', ');

/**
 * Parses the text of a form field as a JSON object. Numbers keep all their digits. An empty field is an empty object.
 */
export function readObject(label: string, text: string): Values {
  let value: unknown;
  try {
    value = parseLossless(text.trim() || '{}');
  } catch (cause) {
    throw new Error(`${label} is not valid JSON: ${(cause as Error).message}`, { cause });
  }
  if (!isObject(value)) throw new Error(`${label} must be a JSON object, such as {"year": 2024}.`);
  const repetition = repetitionIn(text);
  if (repetition !== null) throw new Error(`${label} cannot be used: ${repetition}.`);
  return value;
}

/** Returns undefined for an empty filter, because a table without metadata refuses every filter, even `{}`. */
export function readFilter(text: string): Values | undefined {
  const filter = readObject('The filter', text);
  return Object.keys(filter).length === 0 ? undefined : filter;
}

export function readEmbedding(text: string, definition: CollectionDefinition) {
  try {
    const embedding = embeddingOf(text);
    return embedding === null ? null : fitted(embedding, definition);
  } catch (cause) {
    throw new Error(`The vector ${(cause as Error).message}.`, { cause });
  }
}

export const exampleVector = ({ vectorType, dimension }: CollectionDefinition): string =>
  vectorType === 'bit'
    ? `0110… with ${dimension} bits`
    : vectorType === 'sparsevec'
      ? '{"indices": [0, 2], "values": [0.5, 1]}'
      : `[0.1, 0.2, …] with ${dimension} numbers`;

/** The JSON merge patch that turns `before` into `after`. It has only the fields that differ. */
export function mergePatch(before: Values, after: Values): Values {
  const removed = Object.keys(before).filter((name) => !Object.hasOwn(after, name));
  const changed = Object.entries(after).flatMap(([name, value]): [string, unknown][] => {
    const old = fieldOf(before, name);
    if (!isObject(old) || !isObject(value))
      return JSON.stringify(old) === JSON.stringify(value) ? [] : [[name, value]];
    const inner = mergePatch(old, value);
    return Object.keys(inner).length === 0 ? [] : [[name, inner]];
  });
  return Object.fromEntries([...removed.map((name): [string, unknown] => [name, null]), ...changed]);
}

/** A valid name of a collection, from the name of a file or a table. */
export const nameFor = (text: string): string =>
  text
    .toLowerCase()
    .replaceAll(/[^a-z0-9]+/g, '_')
    .replaceAll(/^[^a-z]+|_$/g, '')
    .slice(0, 48);
