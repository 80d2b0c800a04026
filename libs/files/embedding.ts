/** Parses embeddings in their common formats, from files and from the input fields of the console. Pure. */
import { isRawNumber, rawNumber } from '#core/platform/requests/lossless-json.ts';
import { givenFloats, type SparseEmbedding } from '../client/embedding.ts';
import type { CollectionDefinition, VectorType } from '../client/types.ts';
import { isObject } from './table.ts';

export type ReadEmbedding = Float32Array | SparseEmbedding | string;

/** A value cannot be used. The message says why, and what to do. */
export class ValueError extends Error {}

const notAnEmbedding = (): ValueError => new ValueError('is not an embedding; write it like [0.1, 0.2, 0.3]');

/** Returns null for a row without an embedding. Throws a `ValueError`. */
export function embeddingOf(value: unknown): ReadEmbedding | null {
  if (value === null || value === undefined) return null;
  if (value instanceof Float32Array) return finite(value);
  if (typeof value === 'string') return embeddingOfText(value.trim());
  // Models often return a single embedding inside an outer list.
  if (Array.isArray(value) && value.length === 1 && Array.isArray(value[0])) return embeddingOf(value[0]);
  if (Array.isArray(value)) return value.length === 0 ? null : floatsOf(value);
  if (!isObject(value)) throw notAnEmbedding();
  if (typeof value['base64'] === 'string' && /^([\w+/]{4})*([\w+/]{2}[\w+/=]=)?$/.test(value['base64']))
    return finite(givenFloats(value) as Float32Array);
  const { indices, values, dimension } = value;
  if (!Array.isArray(indices) || !Array.isArray(values)) throw notAnEmbedding();
  const sparse = { indices: indices.map(Number), values: [...floatsOf(values)] };
  return dimension == null ? sparse : { ...sparse, dimension: Number(dimension) };
}

function floatsOf(values: readonly unknown[]): Float32Array {
  const floats = new Float32Array(values.length);
  for (let at = 0; at < values.length; at++) {
    const value = values[at];
    if (typeof value === 'number') floats[at] = value;
    else if (typeof value === 'bigint' || typeof value === 'boolean') floats[at] = Number(value);
    else floats[at] = isRawNumber(value) ? rawNumber(value) : NaN;
  }
  return finite(floats);
}

function finite(floats: Float32Array): Float32Array {
  for (let at = 0; at < floats.length; at++)
    if (!Number.isFinite(floats[at]))
      throw new ValueError(`has no finite number at position ${at}; compute the embedding again`);
  return floats;
}

/** Reads what JSON, NumPy, PyTorch, Postgres and pgvector print. */
function embeddingOfText(text: string): ReadEmbedding | null {
  if (/^(|null|none|nan)$/i.test(text)) return null;
  if (/^[01]+$/.test(text)) return text;
  if (text.includes('...'))
    throw new ValueError(
      'was shortened with "..." when it was printed; save it with .tolist(), or as Parquet',
    );
  if (/^\{\s*"/.test(text)) return embeddingOf(parsed(text));
  const [, elements, dimension] = /^\{([^}]*)\}\/(\d+)$/.exec(text) ?? [];
  if (elements !== undefined) {
    const pairs = elements === '' ? [] : elements.split(',').map((pair) => pair.split(':').map(Number));
    // pgvector's text format counts indices from 1, and `indices` counts from 0.
    return embeddingOf({ indices: pairs.map(([at]) => at! - 1), values: pairs.map(([, v]) => v), dimension });
  }
  const list = /\[([^[\]]*)\][^[]*$/.exec(text)?.[1] ?? /^[{(]?([^[\]{}()]*)[})]?$/.exec(text)?.[1];
  if (list === undefined || /\][\s,]*\[/.test(text)) throw notAnEmbedding();
  const words = list.replaceAll(/np\.\w+\(|\)/g, '').match(/[^\s,]+/g) ?? [];
  if (!words.every((word) => /^[-+]?(\.?\d|nan$|inf)/i.test(word))) throw notAnEmbedding();
  return embeddingOf(words.map(Number));
}

function parsed(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    throw notAnEmbedding();
  }
}

/** The vector type and dimension that a collection needs for this embedding. A sparse vector may have no dimension. */
export function shapeOf(embedding: ReadEmbedding): { vectorType: VectorType; dimension: number | undefined } {
  if (typeof embedding === 'string') return { vectorType: 'bit', dimension: embedding.length };
  if (embedding instanceof Float32Array) return { vectorType: 'vector', dimension: embedding.length };
  return { vectorType: 'sparsevec', dimension: embedding.dimension };
}

export type Shape = Pick<CollectionDefinition, 'vectorType' | 'dimension'>;

/** Converts a list of numbers for a collection of sparse vectors or bits. The gateway refuses what does not fit. */
export function fitted(embedding: ReadEmbedding, { vectorType, dimension }: Shape): ReadEmbedding {
  if (!(embedding instanceof Float32Array)) return embedding;
  if (vectorType === 'sparsevec') {
    const indices = [...embedding.keys()].filter((at) => embedding[at] !== 0);
    return { indices, values: indices.map((at) => embedding[at]!), dimension: embedding.length };
  }
  if (vectorType !== 'bit') return embedding;
  // np.packbits puts eight bits into each number.
  const width = embedding.length * 8 === dimension ? 8 : 1;
  if (!embedding.every((value) => Number.isInteger(value) && value >= 0 && value < 2 ** width))
    throw new ValueError('is not made of bits; write 0 and 1, or the bytes of np.packbits');
  return Array.from(embedding, (value) => value.toString(2).padStart(width, '0')).join('');
}
