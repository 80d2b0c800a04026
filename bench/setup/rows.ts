/**
 * Generates rows. All vectors are different, because pgvector stores equal vectors as one element of an HNSW index. All
 * values are in binary format.
 */
import type pg from 'pg';
import { arrayOf, jsonbArray, textArray } from '#core/postgres/binary-array.ts';

export const dimension = 768;

/** The parameters of one upsert of many rows. */
export type Batch = readonly [ids: Buffer, embeddings: Buffer, metadata: Buffer];

/**
 * A simple random number generator for floats in [-1, 1). Its period of 2^32 is enough for millions of different
 * vectors.
 */
class Floats {
  #state: number;

  constructor(seed: number) {
    this.#state = seed | 1;
  }

  vector(): Buffer {
    const floats = new Float32Array(dimension);
    let state = this.#state;
    for (let at = 0; at < dimension; at += 1) {
      state ^= state << 13;
      state ^= state >>> 17;
      state ^= state << 5;
      floats[at] = state / 0x8000_0000;
    }
    this.#state = state;
    return vectorValue(Buffer.from(floats.buffer));
  }
}

/**
 * Converts floats in the machine's byte order to a vector in Postgres's binary format. This swaps the bytes of `floats`
 * in place.
 */
export function vectorValue(floats: Buffer): Buffer {
  const value = Buffer.allocUnsafe(4 + floats.length);
  value.writeUInt16BE(floats.length / 4, 0);
  value.writeUInt16BE(0, 2);
  floats.swap32().copy(value, 4);
  return value;
}

/** The text of a vector in Postgres's binary format, with the digits that single precision has. It is also JSON. */
export const vectorText = (value: Buffer): string =>
  `[${Array.from({ length: value.length / 4 - 1 }, (_, at) => value.readFloatBE(4 + 4 * at).toPrecision(7)).join()}]`;

export class RowSource {
  readonly #floats: Floats;
  readonly #vectorOid: number;

  private constructor(vectorOid: number, seed: number) {
    this.#vectorOid = vectorOid;
    this.#floats = new Floats(seed);
  }

  static async of(client: pg.Client): Promise<RowSource> {
    const found = await client.query<{ oid: string }>(`select 'public.vector'::regtype::oid::text as oid`);
    return new RowSource(Number(found.rows[0]!.oid), Date.now());
  }

  vector(): Buffer {
    return this.#floats.vector();
  }

  batch(ids: readonly string[]): Batch {
    const vectors = ids.map(() => this.#floats.vector());
    return [
      textArray(ids),
      arrayOf(this.#vectorOid, vectors),
      jsonbArray(ids.map((id) => JSON.stringify({ source: id }))),
    ];
  }

  /** A generator, so that a large number of rows is never in memory at once. */
  *batches(prefix: string, count: number, size: number): Generator<Batch> {
    for (let at = 0; at < count; at += size) {
      yield this.batch(
        Array.from({ length: Math.min(size, count - at) }, (_, row) => rowId(prefix, at + row)),
      );
    }
  }
}

export const rowId = (prefix: string, at: number): string => `${prefix}-${String(at).padStart(8, '0')}`;

const conflict =
  'on conflict (id) do update set embedding = excluded.embedding, metadata = excluded.metadata';

export function upsertMany(client: Pick<pg.Client, 'query'>, table: string, batch: Batch): Promise<unknown> {
  return client.query({
    name: `many ${table}`,
    text: `insert into public.${table} (id, embedding, metadata) select u.id, u.embedding, u.metadata
      from unnest($1::text[], $2::public.vector[], $3::jsonb[]) u(id, embedding, metadata) ${conflict}`,
    values: [...batch],
  });
}

export function upsertOne(client: pg.Client, table: string, id: string, vector: Buffer): Promise<unknown> {
  return client.query({
    name: `one ${table}`,
    text: `insert into public.${table} (id, embedding, metadata)
      values ($1, $2::public.vector, '{"source": "bench"}') ${conflict}`,
    values: [id, vector],
  });
}
