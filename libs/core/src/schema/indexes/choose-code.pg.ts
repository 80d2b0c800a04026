/**
 * Chooses the code, which is the quantized form in which the asynchronous index stores each vector. It takes the
 * smallest code with which searches still find the nearest rows. That depends on the data, so it is measured: some rows
 * serve as query vectors, and all rows are sorted by the distance of their codes. The ranks of the truly nearest rows
 * in that order show how many candidates a search needs.
 */
import type pg from 'pg';
import {
  indexDimensionMax,
  quantizationsOf,
  tableNameOf,
  typeSql,
  type Quantization,
} from '../../collections/definition.ts';
import { indexedAs } from '../../collections/indexes.ts';
import {
  candidatesPower,
  codeOperator,
  codeSql,
  fetchedSql,
  type Edition,
} from '../../collections/vector-index.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import type { Defined } from './wanted.ts';

export interface Code {
  readonly quantization: Quantization;
  /** With binary quantization: how many candidates a search must read to find the ten nearest rows. */
  readonly candidates: number;
}

const questions = 24;
/** The most rows that are measured. A larger table is sampled, and the result is scaled. */
const rowsMax = 50_000;
/** The share of the nearest rows that must be among the candidates. */
const recall = 0.98;
/**
 * A safety factor for the number of candidates. The graph is approximate too, and the table grows until the next
 * measurement.
 */
const margin = 1.5;
/** All ranks above this count as equal. */
const rankMax = 1000;
/**
 * The minimum number of candidates: as many as real queries on text embeddings need (bench/vector-index.bench.ts). The
 * measurement alone would give too few, because a row of the table often has very near neighbours.
 */
const usualCandidates = (rows: number): number =>
  Math.ceil(Math.max(60, 150 * (rows / 10_000) ** candidatesPower));
/** The minimum dimension for a binary code. With fewer dimensions, such a code saves little. */
const binaryDimensionMin = 64;
/**
 * Half precision is good enough if the ten nearest rows are within this rank. The limit is above ten, because rounding
 * may change the order of a few rows.
 */
const halfRankMax = 14;

export interface Measured extends Defined {
  readonly vectors: Edition['vectors'];
  /** About how many vectors the table has. */
  readonly rows: number;
}

export async function chooseCode(client: pg.Client, measured: Measured): Promise<Code> {
  const { definition, vectors, rows } = measured;
  const known = quantizationsOf[vectors.vectorType];
  const fits = (candidate: Quantization): boolean =>
    vectors.dimension <= indexDimensionMax[indexedAs(vectors, candidate).vectorType];
  // Use the requested quantization only if it still fits: the column of an attached table may have changed since.
  const asked = known.filter((candidate) => candidate === definition.quantization && fits(candidate));
  const possible =
    asked.length > 0
      ? asked
      : known.filter(
          (candidate) =>
            fits(candidate) && (candidate !== 'binary' || vectors.dimension >= binaryDimensionMin),
        );
  const [mostPrecise] = possible;
  if (possible.includes('binary')) {
    const needed = Math.ceil(margin * (await rankOf(client, measured, 'binary')));
    const usual = usualCandidates(rows);
    // Limit the candidates to a tenth of the rows: in a small table, a few hundred candidates make any code look good.
    const affordable = Math.min(3 * usual, Math.max(usual, rows / 10));
    if (needed <= affordable || mostPrecise === 'binary')
      return { quantization: 'binary', candidates: Math.max(usual, needed) };
  }
  // Half precision fails only for values that are very large or very small, so it is always enough for the cosine
  // metric, whose codes are normalized.
  const isHalfEnough =
    possible.includes('halfvec') &&
    (mostPrecise === 'halfvec' ||
      vectors.metric === 'cosine' ||
      (await rankOf(client, measured, 'halfvec')) <= halfRankMax);
  return { quantization: isHalfEnough ? 'halfvec' : 'none', candidates: 0 };
}

/**
 * How many candidates, in the order of their codes, a search must read to find the ten nearest rows. Among rows whose
 * codes have the same distance, the worst order is assumed.
 */
async function rankOf(
  client: pg.Client,
  { table, vectors, rows }: Measured,
  quantization: Quantization,
): Promise<number> {
  const column = `t.${quoteName(vectors.column)}`;
  const share = Math.min(1, rowsMax / Math.max(1, rows));
  const sampleSql = (part: number): string =>
    `${quoteTable(tableNameOf(table))} t tablesample system (${100 * Math.min(1, part)}) where ${column} is not null`;
  const settings = { work_mem: '64MB', max_parallel_workers_per_gather: 0 };
  return transactionWith(client, { access: 'read only', settings }, async () => {
    const asked = await client.query<{ vector: string }>(
      `select q.vector::text from (select ${column} as vector from ${sampleSql(10_000 / Math.max(1, rows))}
        order by random() limit ${questions}) q`,
    );
    if (asked.rows.length === 0) return rankMax;
    const near = asked.rows.map((_, at) => `$${at + 1}::${typeSql[vectors.vectorType]}`);
    const exact = near.map((queryVector) => `vector ${codeOperator(vectors, 'none')} ${queryVector}`);
    const coded = near.map(
      (queryVector) =>
        `code ${codeOperator(vectors, quantization)} ${codeSql(vectors, quantization, queryVector)}`,
    );
    const { rows: found } = await client.query<{ rank: number | null }>(
      `with distances as materialized (
         select array[${exact.join(', ')}] as exact, array[${coded.join(', ')}] as coded
         from (select vector, ${codeSql(vectors, quantization, 'vector')} as code
           from (select ${fetchedSql(vectors, column)} as vector from ${sampleSql(share)} offset 0) t offset 0) t)
       select percentile_disc(${recall}) within group (order by width_bucket(n.coded, b.coded)) as rank
       from generate_series(1, ${near.length}) q,
         lateral (select array(select d.coded[q] from distances d order by 1 limit ${rankMax}) as coded
           offset 0) b,
         lateral (select d.coded[q] as coded from distances d order by d.exact[q] offset 1 limit 10) n`,
      asked.rows.map(({ vector }) => vector),
    );
    return (found[0]!.rank ?? 0) / (quantization === 'binary' ? share ** candidatesPower : 1);
  });
}
