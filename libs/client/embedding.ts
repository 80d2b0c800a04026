/**
 * Converts embeddings for requests and answers. Single-precision numbers are sent as base64, which is exact and a third
 * of the size of their JSON.
 */

export interface SparseEmbedding {
  readonly indices: readonly number[];
  readonly values: readonly number[];
  readonly dimension?: number;
}

/** An array of numbers, a sparse vector, or a text of 0 and 1, depending on the type of the collection. */
export type EmbeddingInput = readonly number[] | Float32Array | SparseEmbedding | string;
/** A dense embedding is a `Float32Array` if the client was created with `float32: true`, else `number[]`. */
export type Embedding = number[] | Float32Array | SparseEmbedding | string;

const chunk = 0x2000;

function base64(floats: Float32Array): string {
  const bytes = new Uint8Array(floats.length * 4);
  const view = new DataView(bytes.buffer);
  for (const [at, float] of floats.entries()) view.setFloat32(at * 4, float, true);
  let text = '';
  for (let at = 0; at < bytes.length; at += chunk)
    text += String.fromCharCode(...bytes.subarray(at, at + chunk));
  return btoa(text);
}

/** Converts the embedding of an item to the form that the gateway accepts. */
export const withEmbedding = <T extends { readonly embedding?: EmbeddingInput | null }>(item: T): object =>
  item.embedding instanceof Float32Array ? { ...item, embedding: { base64: base64(item.embedding) } } : item;

/** Converts an embedding to the form that the caller asked for. */
export const givenEmbedding = (embedding: unknown, float32: boolean): unknown =>
  float32 && Array.isArray(embedding) ? Float32Array.from(embedding as number[]) : embedding;

/** Decodes an embedding if it is base64. */
export function givenFloats(embedding: unknown): unknown {
  const { base64: text } = (embedding ?? {}) as { readonly base64?: string };
  if (text === undefined) return embedding;
  const bytes = Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
  const view = new DataView(bytes.buffer);
  return Float32Array.from({ length: bytes.length / 4 }, (_, at) => view.getFloat32(at * 4, true));
}
