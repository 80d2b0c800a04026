/**
 * Millions of different vectors of 768 dimensions, each of two real embeddings side by side. A vector is named by its
 * number. Questions are made of texts that are in no row. A distance is the sum of two parts, so the true neighbours
 * cost almost nothing.
 */
import type pg from 'pg';
import { embeddingDimension, realEmbeddings } from '#testing/real-embeddings.ts';

export const pairedDimension = 2 * embeddingDimension;
/** It has no factor in common with 10 or with `step`. So all pairs differ, and filters do not depend on the vector. */
const rowHalves = 5799;
const questionHalves = 200;
const step = 1013;

const firstOf = (vector: number): number => vector % rowHalves;
const secondOf = (vector: number): number =>
  (7 * firstOf(vector) + step * Math.floor(vector / rowHalves) + 1) % rowHalves;
const askedOf = (question: number): readonly [number, number] => [
  rowHalves + (question % questionHalves),
  rowHalves + ((question + questionHalves / 2 + Math.floor(question / questionHalves)) % questionHalves),
];

function dot(a: Float64Array, b: Float64Array): number {
  let sum = 0;
  for (let at = 0; at < a.length; at += 1) sum += a[at]! * b[at]!;
  return sum;
}

export class PairedEmbeddings {
  readonly #halves: readonly Float64Array[];
  readonly #texts: readonly string[];
  readonly #squares: readonly number[];
  readonly #products = new Map<number, readonly number[]>();

  private constructor(halves: readonly Float64Array[]) {
    this.#halves = halves;
    this.#texts = halves.map((half) => half.join());
    this.#squares = halves.map((half) => dot(half, half));
  }

  static async load(): Promise<PairedEmbeddings> {
    const real = await realEmbeddings();
    if (real.kind === 'unavailable') throw new Error(real.reason);
    const rows = await real.rows(rowHalves + questionHalves);
    return new PairedEmbeddings(
      rows.map(({ embedding }) => Float64Array.from(embedding, (value) => Number(value.toFixed(5)))),
    );
  }

  /** As JSON, which is also the text format of pgvector. */
  vector(vector: number): string {
    return `[${this.#texts[firstOf(vector)]},${this.#texts[secondOf(vector)]}]`;
  }

  /** As JSON. */
  question(question: number): string {
    const [first, second] = askedOf(question);
    return `[${this.#texts[first]},${this.#texts[second]}]`;
  }

  /** The ten nearest rows by cosine. `vectors` has the vector of each row. */
  nearest(
    question: number,
    vectors: readonly number[],
    passes: (row: number) => boolean = () => true,
  ): string[] {
    const [first, second] = askedOf(question).map((half) => this.#productsOf(half));
    const best: { readonly row: number; readonly score: number }[] = [];
    for (let row = 0; row < vectors.length; row += 1) {
      if (!passes(row)) continue;
      const a = firstOf(vectors[row]!);
      const b = secondOf(vectors[row]!);
      const score = (first![a]! + second![b]!) / Math.sqrt(this.#squares[a]! + this.#squares[b]!);
      if (score <= (best[9]?.score ?? -Infinity)) continue;
      best.push({ row, score });
      best.sort((x, y) => y.score - x.score).splice(10);
    }
    return best.map(({ row }) => String(row));
  }

  #productsOf(half: number): readonly number[] {
    const products = this.#products.get(half) ?? this.#halves.map((other) => dot(this.#halves[half]!, other));
    this.#products.set(half, products);
    return products;
  }

  /** Creates the table that `vectorSql` reads. */
  async store(client: pg.Client): Promise<void> {
    await client.query(
      `create table public.halves (number int primary key, half public.vector(${embeddingDimension}))`,
    );
    await client.query(
      `insert into public.halves select h.place - 1, ('[' || h.half || ']')::public.vector
       from unnest($1::text[]) with ordinality h(half, place)`,
      [this.#texts],
    );
  }
}

/** SQL: the vector whose number is this expression. */
export const vectorSql = (vector: string): string =>
  `(select h.half from public.halves h where h.number = ${vector} % ${rowHalves})
    || (select h.half from public.halves h
      where h.number = (7 * (${vector} % ${rowHalves}) + ${step} * (${vector} / ${rowHalves}) + 1) % ${rowHalves})`;
