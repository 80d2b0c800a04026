/**
 * Projects embeddings to the plane in which they differ most (principal component analysis). It works on their dot
 * products with each other, so the same code serves dense vectors, sparse vectors and bits. Pure.
 */
import type { Embedding } from '../../../../../libs/client/index.ts';

export interface Projection {
  /** Both axes have the same scale. */
  readonly points: readonly (readonly [x: number, y: number])[];
  /** The share of the variance that the plane shows, from 0 to 1. */
  readonly shown: number;
}

const iterations = 150;

/** With `byAngle`, the length of a vector does not count, as in the cosine distance. */
export function project(
  embeddings: readonly Embedding[],
  { byAngle }: { readonly byAngle: boolean },
): Projection {
  const matrix = centered(dotProducts(embeddings, byAngle));
  const variance = matrix.reduce((sum, row, at) => sum + row[at]!, 0);
  const xs = takeAxis(matrix);
  const ys = takeAxis(matrix);
  const shown = variance > 1e-12 ? Math.min(1, (dot(xs, xs) + dot(ys, ys)) / variance) : 1;
  return { points: xs.map((x, at) => [x, ys[at]!]), shown };
}

function dot(a: readonly number[], b: readonly number[]): number {
  let sum = 0;
  for (let at = 0; at < a.length; at++) sum += a[at]! * b[at]!;
  return sum;
}

function dotProducts(embeddings: readonly Embedding[], byAngle: boolean): number[][] {
  const vectors = embeddings.map((embedding) => {
    const isSparse = typeof embedding === 'object' && 'indices' in embedding;
    const values = Array.from<string | number, number>(isSparse ? embedding.values : embedding, Number);
    const length = (byAngle && Math.sqrt(dot(values, values))) || 1;
    return {
      indices: isSparse ? embedding.indices : [...values.keys()],
      values: values.map((value) => value / length),
    };
  });
  const last = vectors.map(({ indices }) => indices.reduce((most, index) => Math.max(most, index), 0));
  const dense = new Float64Array(Math.max(0, ...last) + 1);
  const matrix = vectors.map(() => vectors.map(() => 0));
  for (const [i, vector] of vectors.entries()) {
    vector.indices.forEach((index, at) => (dense[index] = vector.values[at]!));
    for (let j = 0; j <= i; j++) {
      const { indices, values } = vectors[j]!;
      let sum = 0;
      for (let at = 0; at < indices.length; at++) sum += dense[indices[at]!]! * values[at]!;
      matrix[i]![j] = matrix[j]![i] = sum;
    }
    for (const index of vector.indices) dense[index] = 0;
  }
  return matrix;
}

/** The dot products that the vectors would have if their mean were zero. */
function centered(matrix: readonly (readonly number[])[]): number[][] {
  const mean = (values: readonly number[]): number =>
    values.reduce((sum, value) => sum + value, 0) / values.length;
  const means = matrix.map(mean);
  const all = mean(means);
  return matrix.map((row, i) => row.map((value, j) => value - means[i]! - means[j]! + all));
}

/** Finds the coordinates along the main axis by power iteration, and removes that axis from the matrix. */
function takeAxis(matrix: number[][]): number[] {
  // The start vector is fixed, not random, so that the same embeddings always give the same plot.
  let axis = matrix.map((_, at) => Math.sin(1 + at * at));
  let value = 0;
  for (let round = 0; round < iterations; round++) {
    const next = matrix.map((row) => dot(row, axis));
    value = Math.sqrt(dot(next, next));
    if (value < 1e-12) return matrix.map(() => 0);
    axis = next.map((component) => component / value);
  }
  const coordinates = axis.map((component) => component * Math.sqrt(value));
  for (const [i, row] of matrix.entries())
    for (const [j, other] of coordinates.entries()) row[j]! -= coordinates[i]! * other;
  return coordinates;
}
