/**
 * Measures how well binary codes suit the vectors of a table. Some rows of a sample serve as query vectors. The errors
 * of the estimates for their nearest rows give the noise, from which each search computes how many rows it must rank.
 */
import type pg from 'pg';
import { tableNameOf } from '#core/tables/definition.ts';
import {
  codeSql,
  computedQuery,
  costSql,
  estimateSql,
  preparedSql,
  wholeDimensionMax,
  type Codebook,
} from '#core/tables/vector-index.ts';
import { quoteName, quoteTable } from '#core/postgres/identifier.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import type { Defined } from '#core/ddl/index.ts';

const sampledRows = 2000;
/** The sample is drawn from the pages of this many rows, because the rows of one page are often alike. */
const pooledRows = 40_000;
const queries = 40;
/** Up to `always` dimensions the codes are whole vectors. Up to `ifBetter`, they are if signs rank the rows badly. */
const wholeDimensions = { always: 63, ifBetter: 256 };
/** Signs rank badly if a search for ten rows has to rank more rows than this. */
const candidatesMax = 200;
/** Larger whole vectors might not fit into a gateway. They are chosen only if signs fail even within the sample. */
const affordableBytes = 64 * 2 ** 20;
/** The noise for vectors without any structure. */
const usualNoise = 0.6;
/** A centre is outdated if its squared distance from the mean is this share of that of the rows. */
const driftMax = 0.15;

export type Coding = Pick<Codebook, 'centre' | 'noise'>;

export interface Measured extends Defined, Pick<Codebook, 'vectors'> {
  /** About how many vectors the table has. */
  readonly rows: number;
}

interface Sampled {
  readonly mean: number[] | null;
  /** The noise for query vectors that are like the rows, and for those that have nothing to do with them. */
  readonly noise: number | null;
  readonly unrelatedNoise: number | null;
  readonly candidates: number | null;
  readonly drift: number | null;
}

/** Returns the best coding. Its centre is the very same value as that of `present`, unless new codes are worthwhile. */
export async function measureCodes(client: pg.Client, measured: Measured, present?: Coding): Promise<Coding> {
  const { vectorType, metric, dimension } = measured.vectors;
  const whole = { centre: null, noise: 0 };
  const mustBeBinary = measured.definition.quantization === 'binary' || dimension > wholeDimensionMax;
  if (vectorType === 'bit' || metric === 'l1' || (dimension <= wholeDimensions.always && !mustBeBinary))
    return whole;
  const found = await sample(client, measured, present?.centre ?? null);
  // The present kind is preferred, so that a table near the threshold does not change back and forth.
  const leeway = present === undefined ? 1 : present.centre === null ? 0.7 : 1.4;
  const ranksBadly = found.candidates === null || found.candidates > leeway * candidatesMax;
  if (ranksBadly && dimension <= wholeDimensions.ifBetter && !mustBeBinary) return whole;
  const kept = (found.drift ?? 0) <= driftMax ? present?.centre : null;
  return {
    centre: kept ?? found.mean ?? Array.from({ length: dimension }, () => 0),
    // Real query vectors may be less like the rows than the sample is.
    noise: Math.max(found.noise ?? 0, found.unrelatedNoise ?? usualNoise),
  };
}

/**
 * Only the part of a query vector that is perpendicular to a row causes an error. The noise is relative to that part,
 * so that it does not seem small merely because the table has near duplicates.
 */
async function sample(
  client: pg.Client,
  { table, vectors, rows }: Measured,
  centre: Coding['centre'],
): Promise<Sampled> {
  const column = `t.${quoteName(vectors.column)}`;
  const squareSql = (vector: string): string => `public.vector_l2_squared_distance(${vector}, centre)`;
  // The ten nearest rows of a table correspond to the nearest row of a tenth of it.
  const judgedRows =
    4 * vectors.dimension * rows <= affordableBytes ? Math.max(rows, sampledRows) : sampledRows;
  const matches = Math.ceil((10 * sampledRows) / judgedRows);
  const text = `with sample as materialized (
      select row_number() over () as place, vector from (select ${preparedSql(vectors, 'vector')} as vector from (
        select ${column} as vector from ${quoteTable(tableNameOf(table))} t tablesample system ($2)
        where ${column} is not null order by random() limit ${sampledRows}) t offset 0) t
      where public.vector_norm(vector) between 1e-12 and 1e12
    ), middle as materialized (
      select public.avg(vector) as mean, coalesce($1::real[]::public.vector, public.avg(vector)) as centre from sample
    ), entry as materialized (
      select place, vector, ${squareSql('vector')} as square, c.*
      from sample, middle, lateral (${codeSql(vectors, 'vector', 'centre')}) c
    ), pair as materialized (
      select p.* from (select * from sample where place <= ${queries}) s, middle,
        pgquorum.index_question(s.vector::real[], centre::real[], '${vectors.metric}', 0) q,
        lateral (select row_number() over w as rank, cost, estimate, scale,
            sqrt(greatest(q.square / 4,
              q.square - (q.shift + q.weight * base - cost) ^ 2 / nullif(e.square, 0))) as across,
            estimate < nth_value(cost, ${matches}) over w + scale * sqrt(q.square) as is_candidate
          from (select ${costSql(vectors, 'e.vector', 's.vector')} as cost, e.scale, e.base, e.square,
            ${estimateSql(vectors, { ...computedQuery, spread: '0' })} as estimate from entry e where e.place <> s.place
            order by cost limit ${5 * candidatesMax}) e window w as (order by cost)) p
    ) select mean::real[], ${squareSql('mean')} / (select nullif(avg(square), 0) from entry) as drift,
      (select percentile_cont(0.977) within group (order by (estimate - cost) / nullif(scale * across, 0)) / 2
        from pair where rank <= 20) as noise,
      (select avg(sqrt(greatest(0, 1 - square / (${vectors.dimension} * scale ^ 2))))
        from entry where scale > 0) as "unrelatedNoise",
      (select sum(is_candidate::integer)::float8 * 10 / ${matches * queries} from pair) as candidates
    from middle`;
  const settings = { work_mem: '64MB', max_parallel_workers_per_gather: 0 };
  return transactionWith(client, { access: 'read only', settings }, async () => {
    const found = await client.query<Sampled>(text, [
      centre,
      100 * Math.min(1, pooledRows / Math.max(1, rows)),
    ]);
    return found.rows[0]!;
  });
}
