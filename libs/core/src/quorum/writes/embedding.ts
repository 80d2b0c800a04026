/**
 * Converts embeddings between three forms: what users send and get, pgvector's binary format (for writing) and
 * pgvector's text format (for reading). Accepts only finite numbers of single precision. Pure.
 */
import pgvector from 'pgvector';
import type { IndexDefinition, Quantization, VectorType } from '../../tables/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { isObject, unknownField } from '../../platform/requests/fields.ts';
import { JsonText } from '../../platform/requests/json-text.ts';
import { isRawNumber, rawNumber } from '../../platform/requests/lossless-json.ts';
import {
  encodeSparse,
  parseSparse,
  sparseOfText,
  textOfSparse,
  valueLimit,
  type SparseVector,
  type SparseVectorJson,
} from './sparse-vector.ts';

export interface EmbeddingShape {
  readonly dimension: number;
  readonly vectorType: VectorType;
  readonly quantization?: Quantization | undefined;
  /**
   * The index of the table that will store the embedding. Not set for the query vector of a search, which is not
   * stored.
   */
  readonly index?: IndexDefinition;
}

/** A checked embedding. Bits are kept as their text. */
export type Embedding = Float32Array | SparseVector | string;

/** An embedding in answers: an array of numbers, a sparse vector, or a text of 0 and 1. */
export type EmbeddingView = readonly number[] | SparseVectorJson | string;

/** Half-precision numbers from this size on would round to infinity. */
const halfLimit = 65_520;
/** Half-precision numbers up to this size round to zero. */
const leastHalf = 2 ** -25;
/** Squares of smaller values may underflow in single precision, so a vector of them has no reliable direction. */
const leastSingle = 1e-18;

/** The head of pgvector's binary format: two bytes for the dimension, and two that are zero. */
const headBytes = 4;
const slabBytesMax = 1024 * 1024;

const invalidVector = (detail: string) => new PgquorumError('invalid_vector', detail);

/**
 * Memory for the dense vectors of a batch, each with room for the head of its binary format before it. Many vectors
 * share one allocation, and none is copied before it is sent. With an allocation for each vector, a full garbage
 * collection ran every few batches.
 */
export class VectorArena {
  readonly #vectors: number;
  #slab = new ArrayBuffer(0);
  #used = 0;

  constructor(vectors: number) {
    this.#vectors = vectors;
  }

  take(dimension: number): Float32Array {
    const bytes = headBytes + dimension * Float32Array.BYTES_PER_ELEMENT;
    if (this.#used + bytes > this.#slab.byteLength) {
      this.#slab = new ArrayBuffer(Math.max(bytes, Math.min(this.#vectors * bytes, slabBytesMax)));
      this.#used = 0;
    }
    const floats = new Float32Array(this.#slab, this.#used + headBytes, dimension);
    this.#used += bytes;
    return floats;
  }
}

export function parseEmbedding(
  value: unknown,
  shape: EmbeddingShape,
  arena: VectorArena = new VectorArena(1),
): Embedding {
  switch (shape.vectorType) {
    case 'vector':
    case 'halfvec':
      return parseDense(value, shape, arena);
    case 'sparsevec':
      if (!isObject(value) || 'base64' in value)
        throw invalidVector(
          'embedding: must be {"indices", "values"}, because the collection has sparse vectors',
        );
      return parseSparse(value, { dimension: shape.dimension, indexed: shape.index?.type === 'hnsw' });
    case 'bit':
      return parseBits(value, shape.dimension);
  }
}

/** Converts an embedding as users send it to the binary format of its type. */
export const embeddingBytes = (value: unknown, shape: EmbeddingShape, arena?: VectorArena): Buffer =>
  encodeEmbedding(parseEmbedding(value, shape, arena));

/**
 * Converts to the binary format. The memory of a dense embedding is reused, so `embedding` must not be used afterwards.
 */
export function encodeEmbedding(embedding: Embedding): Buffer {
  if (typeof embedding === 'string') return encodeBits(embedding);
  return embedding instanceof Float32Array ? encodeInPlace(embedding) : encodeSparse(embedding);
}

function parseDense(value: unknown, shape: EmbeddingShape, arena: VectorArena): Float32Array {
  if (Array.isArray(value)) return fromNumbers(value, shape, arena);
  if (value instanceof Float32Array) return fromBytes(bytesOf(value), shape, arena);
  if (value instanceof Uint8Array) return fromBytes(value, shape, arena);
  if (isObject(value) && 'base64' in value) {
    const other = Object.keys(value).find((field) => field !== 'base64');
    if (other !== undefined) throw unknownField(`embedding.${other}`);
    return fromBase64(value['base64'], shape, arena);
  }
  throw invalidVector('embedding: must be an array of numbers or {"base64"}');
}

function checkDimension(length: number, { dimension }: EmbeddingShape): void {
  if (length !== dimension)
    throw new PgquorumError(
      'dimension_mismatch',
      `embedding: has ${length} dimensions, but the collection has ${dimension}`,
    );
}

type Precision = Pick<EmbeddingShape, 'vectorType' | 'quantization'>;

/** Whether the table or its index stores half precision. */
const isHalf = ({ vectorType, quantization }: Precision): boolean =>
  vectorType === 'halfvec' || quantization === 'halfvec';

const limitOf = (shape: EmbeddingShape): number => (isHalf(shape) ? halfLimit : valueLimit);

function fromNumbers(numbers: readonly unknown[], shape: EmbeddingShape, arena: VectorArena): Float32Array {
  checkDimension(numbers.length, shape);
  const limit = limitOf(shape);
  const floats = arena.take(numbers.length);
  for (let at = 0; at < numbers.length; at++) {
    const element = numbers[at];
    const number = typeof element === 'object' && isRawNumber(element) ? rawNumber(element) : element;
    if (typeof number !== 'number') throw invalidVector(`embedding.${at}: is not a finite number`);
    floats[at] = number;
    // Checks the stored float, not the given number: 1e39 is finite until it is stored. The negation also rejects NaN.
    if (!(Math.abs(floats[at]!) < limit)) throw notWithinLimit(at, shape);
  }
  return floats;
}

function checkFloats(floats: Float32Array, shape: EmbeddingShape): Float32Array {
  const limit = limitOf(shape);
  // A plain loop: calling a function for each element took a tenth of a batch's time.
  for (let at = 0; at < floats.length; at += 1)
    if (!(Math.abs(floats[at]!) < limit)) throw notWithinLimit(at, shape);
  return floats;
}

const notWithinLimit = (at: number, shape: EmbeddingShape): PgquorumError =>
  invalidVector(
    isHalf(shape)
      ? `embedding.${at}: is not a finite number of half precision`
      : `embedding.${at}: must be a number below ${valueLimit}, because distances have single precision`,
  );

function fromBase64(text: unknown, shape: EmbeddingShape, arena: VectorArena): Float32Array {
  if (typeof text !== 'string' || text.length % 4 !== 0) throw notBase64();
  const padding = text.endsWith('==') ? 2 : text.endsWith('=') ? 1 : 0;
  const length = (text.length / 4) * 3 - padding;
  const fits = length === shape.dimension * Float32Array.BYTES_PER_ELEMENT;
  const floats = fits ? arena.take(shape.dimension) : new Float32Array(Math.ceil(length / 4));
  // Node's decoder skips characters that are not base64, so that fewer bytes come out. It also accepts the URL alphabet
  // (- and _), and takes other characters by their lowest byte. The checks below reject all of these.
  const written = bytesOf(floats).write(text, 'base64');
  if (
    written !== length ||
    text.includes('-') ||
    text.includes('_') ||
    Buffer.byteLength(text) !== text.length
  )
    throw notBase64();
  checkLength(length, shape);
  return checkFloats(floats, shape);
}

const notBase64 = (): PgquorumError => invalidVector('embedding.base64: must be valid base64');

/** The bytes are little-endian single-precision numbers. */
function fromBytes(bytes: Uint8Array, shape: EmbeddingShape, arena: VectorArena): Float32Array {
  checkLength(bytes.length, shape);
  const floats = arena.take(shape.dimension);
  bytesOf(floats).set(bytes);
  return checkFloats(floats, shape);
}

function checkLength(bytes: number, shape: EmbeddingShape): void {
  if (bytes % Float32Array.BYTES_PER_ELEMENT !== 0)
    throw invalidVector(`embedding: has ${bytes} bytes, which is not a multiple of 4`);
  checkDimension(bytes / Float32Array.BYTES_PER_ELEMENT, shape);
}

const bytesOf = ({ buffer, byteOffset, byteLength }: Float32Array): Buffer =>
  Buffer.from(buffer, byteOffset, byteLength);

/**
 * pgvector's binary format of `vector`: dimension, zero, big-endian floats. It is also sent for halfvec; the statement
 * casts it. Overwrites the floats and the head before them, without a copy.
 */
function encodeInPlace({ buffer, byteOffset, byteLength, length }: Float32Array): Buffer {
  const bytes = Buffer.from(buffer, byteOffset - headBytes, headBytes + byteLength);
  bytes.writeUInt16BE(length, 0);
  bytes.writeUInt16BE(0, 2);
  bytes.subarray(headBytes).swap32(); // all platforms that Node runs on are little-endian
  return bytes;
}

/** pgvector's text format. For a dense vector that is a JSON array. */
export function textOfEmbedding(embedding: Embedding | EmbeddingView): string {
  if (typeof embedding === 'string') return embedding;
  return 'indices' in embedding ? textOfSparse(embedding) : (pgvector.toSql([...embedding]) as string);
}

/** Parses pgvector's text format. The first character shows the type. */
export function embeddingOfText(text: string): EmbeddingView {
  if (text.startsWith('[')) return JSON.parse(text) as number[];
  return text.startsWith('{') ? sparseOfText(text) : text;
}

/** Converts pgvector's text format to JSON. For a dense vector they are the same. */
export const jsonOfEmbedding = (text: string): JsonText<EmbeddingView> =>
  new JsonText(text.startsWith('[') ? text : JSON.stringify(embeddingOfText(text)));

/**
 * Whether the embedding has a direction, so that its angle to other vectors is defined. False for the zero vector, and
 * for a vector so small that it is computed as zero.
 */
export function hasDirection(embedding: Embedding | EmbeddingView, precision: Precision): boolean {
  if (typeof embedding === 'string') return embedding.includes('1');
  const least = isHalf(precision) ? leastHalf : leastSingle;
  const values: Float32Array | readonly number[] = 'indices' in embedding ? embedding.values : embedding;
  return values.some((value: number) => Math.abs(value) > least);
}

/* Converts a vector of bits from the text of 0 and 1 that users send to Postgres's binary format of `bit`. */

export function parseBits(input: unknown, dimension: number): string {
  if (typeof input !== 'string' || !/^[01]*$/.test(input))
    throw new PgquorumError('invalid_vector', 'embedding: must be a string of 0 and 1');
  if (input.length !== dimension)
    throw new PgquorumError(
      'dimension_mismatch',
      `embedding: has ${input.length} dimensions, but the collection has ${dimension}`,
    );
  return input;
}

/** Format: the number of bits, then eight bits per byte, highest bit first. The last byte is padded with zeros. */
export function encodeBits(bits: string): Buffer {
  const buffer = Buffer.alloc(4 + Math.ceil(bits.length / 8));
  buffer.writeInt32BE(bits.length, 0);
  for (let at = 0; at < bits.length; at += 8)
    buffer[4 + at / 8] = Number.parseInt(bits.slice(at, at + 8).padEnd(8, '0'), 2);
  return buffer;
}

/**
 * The text form of a dense embedding, from its binary format. Nine digits represent a single-precision number without
 * loss.
 */
export function textOfBytes(bytes: Buffer): string {
  const at = (_: unknown, place: number): string => bytes.readFloatBE(headBytes + 4 * place).toPrecision(9);
  return `[${Array.from({ length: bytes.readUInt16BE(0) }, at).join()}]`;
}
