/**
 * Converts sparse vectors from what users send, `{"indices", "values", "dimension"?}` with indices from 0, to
 * pgvector's binary and text formats. pgvector refuses unsorted indices and zero values. So elements are sorted, and
 * those that are zero in single precision are left out. Pure.
 */
import { indexedNonZeroMax } from '../../tables/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { checkFields } from '../../platform/requests/fields.ts';
import { isRawNumber, rawNumber } from '../../platform/requests/lossless-json.ts';

export interface SparseVector {
  readonly kind: 'sparse';
  readonly dimension: number;
  /** Ascending, from 0. */
  readonly indices: readonly number[];
  /** One for each index, none of them zero. */
  readonly values: readonly number[];
}

/** A sparse vector in requests and answers. */
export type SparseVectorJson = Omit<SparseVector, 'kind'>;

/** The most nonzero elements that pgvector allows in a sparse vector. */
export const nonZeroMax = 16_000;
/**
 * Distances are computed in single precision. With values below this limit, the sum of 16,000 squared differences does
 * not overflow.
 */
export const valueLimit = 1e16;

export interface SparseShape {
  readonly dimension: number;
  /** The vector must fit into an hnsw index. */
  readonly indexed: boolean;
}

const headerBytes = 12;
const invalidVector = (detail: string) => new PgquorumError('invalid_vector', detail);

export function parseSparse(input: Readonly<Record<string, unknown>>, shape: SparseShape): SparseVector {
  checkFields(input, 'embedding', ['indices', 'values', 'dimension']);
  const { indices, values, dimension } = input;
  if (!Array.isArray(indices)) throw invalidVector('embedding.indices: must be an array of whole numbers');
  if (!Array.isArray(values)) throw invalidVector('embedding.values: must be an array of numbers');
  if (indices.length !== values.length)
    throw invalidVector(`embedding: has ${indices.length} indices and ${values.length} values`);
  if (dimension !== undefined) checkDimension(dimension, shape.dimension);
  const seen = new Set<number>();
  const elements: { readonly index: number; readonly value: number }[] = [];
  for (let at = 0; at < indices.length; at++) {
    const index = indexOf(indices[at], at, shape.dimension);
    if (seen.has(index)) throw invalidVector(`embedding.indices.${at}: ${index} appears twice`);
    seen.add(index);
    const value = valueOf(values[at], at);
    if (value !== 0) elements.push({ index, value });
  }
  const max = shape.indexed ? indexedNonZeroMax : nonZeroMax;
  if (elements.length > max)
    throw invalidVector(
      `embedding: has ${elements.length} nonzero elements, but ${shape.indexed ? 'an hnsw index' : 'sparsevec'} ` +
        `supports at most ${max}`,
    );
  elements.sort((a, b) => a.index - b.index);
  return {
    kind: 'sparse',
    dimension: shape.dimension,
    indices: elements.map(({ index }) => index),
    values: elements.map(({ value }) => value),
  };
}

function checkDimension(claimed: unknown, dimension: number): void {
  if (typeof claimed !== 'number' || !Number.isInteger(claimed))
    throw invalidVector('embedding.dimension: must be a whole number');
  if (claimed !== dimension)
    throw new PgquorumError(
      'dimension_mismatch',
      `embedding: has ${claimed} dimensions, but the collection has ${dimension}`,
    );
}

function indexOf(index: unknown, at: number, dimension: number): number {
  if (typeof index !== 'number' || !Number.isInteger(index) || index < 0 || index >= dimension)
    throw invalidVector(`embedding.indices.${at}: must be a whole number from 0 to ${dimension - 1}`);
  return index;
}

function valueOf(value: unknown, at: number): number {
  const number = typeof value === 'object' && isRawNumber(value) ? rawNumber(value) : value;
  // Checks the stored float, not the given number: 1e39 is finite until it is stored.
  const float = typeof number === 'number' ? Math.fround(number) : Number.NaN;
  if (!(Math.abs(float) < valueLimit))
    throw invalidVector(
      `embedding.values.${at}: must be a number below ${valueLimit}, because distances have single precision`,
    );
  return float;
}

/** pgvector's binary format: dimension, count, zero, the indices from 0, the values. All are big-endian. */
export function encodeSparse({ dimension, indices, values }: SparseVectorJson): Buffer {
  const buffer = Buffer.allocUnsafe(headerBytes + indices.length * 8);
  buffer.writeInt32BE(dimension, 0);
  buffer.writeInt32BE(indices.length, 4);
  buffer.writeInt32BE(0, 8);
  const valuesAt = headerBytes + indices.length * 4;
  indices.forEach((index, at) => buffer.writeInt32BE(index, headerBytes + at * 4));
  values.forEach((value, at) => buffer.writeFloatBE(value, valuesAt + at * 4));
  return buffer;
}

/** In pgvector's text format, indices start at 1: `{1:0.5,3:2}/5`. */
export const textOfSparse = ({ dimension, indices, values }: SparseVectorJson): string =>
  `{${indices.map((index, at) => `${index + 1}:${values[at]!}`).join(',')}}/${dimension}`;

export function sparseOfText(text: string): SparseVectorJson {
  const end = text.lastIndexOf('}');
  const elements = end > 1 ? text.slice(1, end).split(',') : [];
  const pairs = elements.map((element) => element.split(':', 2) as [string, string]);
  return {
    indices: pairs.map(([index]) => Number(index) - 1),
    values: pairs.map(([, value]) => Number(value)),
    dimension: Number(text.slice(end + 2)),
  };
}
