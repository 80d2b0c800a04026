/**
 * The recall of the index `async` on vectors that suit its codes or its cells badly. The judge is a plain `order by`.
 *
 * Vectors of 300 dimensions get binary codes, and are too few for cells. Those of 60 dimensions are their own codes,
 * and are enough for cells. So each kind shows the errors of one mechanism.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Prng } from '../../simulation/prng.ts';
import { buildIndex, searchCodesSql, searchUntilInMemory, untilInCells } from './vector-index.ts';

type Vector = readonly number[];
const k = 10;
const operators = { cosine: '<=>', l2: '<->', 'inner-product': '<#>' };

const times = <T>(count: number, make: (at: number) => T): T[] =>
  Array.from({ length: count }, (_, at) => make(at));
const scaled = (vector: Vector, factor: number): Vector => vector.map((value) => value * factor);
const sum = (a: Vector, b: Vector): Vector => a.map((value, at) => value + b[at]!);
const textOf = (vector: Vector): string => JSON.stringify(vector.map((value) => Math.round(value * 1000)));

/** Makes vectors of about the length 1, which lie in 60 common and 40 rare topics. */
class Space extends Prng {
  readonly #dimension: number;
  readonly #topics: readonly Vector[];

  constructor(dimension: number) {
    super(dimension);
    this.#dimension = dimension;
    this.#topics = times(100, () => this.unrelated());
  }

  normal(): number {
    const uniform = (): number => (this.below(2 ** 24) + 0.5) / 2 ** 24;
    return Math.sqrt(-2 * Math.log(uniform())) * Math.cos(2 * Math.PI * uniform());
  }

  unrelated(): Vector {
    return times(this.#dimension, () => this.normal() / Math.sqrt(this.#dimension));
  }

  common(): Vector {
    return this.#near(this.below(60));
  }

  rare(at: number): Vector {
    return this.#near(60 + (at % 40));
  }

  /** A twentieth of the elements are not 0. */
  sparse(): Vector {
    const vector = times(this.#dimension, () => 0);
    for (let left = this.#dimension / 20; left > 0; left -= 1)
      vector[this.below(this.#dimension)] = 0.05 + Math.abs(this.normal()) / 4;
    return vector;
  }

  #near(topic: number): Vector {
    return scaled(sum(this.#topics[topic]!, scaled(this.unrelated(), 0.7)), 0.82);
  }
}

interface Shape {
  readonly metric: keyof typeof operators;
  readonly row: (space: Space, at: number) => Vector;
  readonly question: (space: Space, at: number) => Vector;
}

const common = (space: Space): Vector => space.common();
const anyLength = (space: Space): Vector => scaled(space.common(), Math.exp(0.5 * space.normal()));
const shapes = {
  rare_topics: {
    metric: 'cosine',
    row: (space, at) => (at < 200 ? space.rare(at) : space.common()),
    question: (space, at) => sum(space.rare(at), scaled(space.common(), 0.7)),
  },
  rare_long_rows: {
    metric: 'inner-product',
    row: (space, at) => scaled(space.common(), at % 500 === 0 ? 5 : 1),
    question: common,
  },
  any_length: { metric: 'inner-product', row: anyLength, question: (space) => space.unrelated() },
  any_length_l2: { metric: 'l2', row: anyLength, question: anyLength },
  sparse_rows: { metric: 'cosine', row: (space) => space.sparse(), question: (space) => space.sparse() },
  unrelated_questions: { metric: 'cosine', row: common, question: (space) => space.unrelated() },
} satisfies Record<string, Shape>;
type ShapeName = keyof typeof shapes;
const shapeNames = Object.keys(shapes) as ShapeName[];

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Creates a collection, and returns a way to measure the recall of searches in it. */
async function create(
  shapeName: ShapeName,
  { name, dimension, rows }: { name: string; dimension: number; rows: number },
) {
  const { metric, row, question }: Shape = shapes[shapeName];
  const space = new Space(dimension);
  const api = cluster.client();
  await api.collections.put(name, { dimension, metric, metadataIndex: false });
  await cluster.query(
    0,
    `insert into ${name} select n, e::vector from string_to_table($1, ';') with ordinality u (e, n)`,
    [times(rows, (at) => textOf(row(space, at))).join(';')],
  );
  await buildIndex(cluster, name);
  await searchUntilInMemory(api, name, { id: '1' });

  const withAnswers = (vectors: readonly Vector[]) =>
    cluster.query<{ near: string; farthest: number }>(
      0,
      `select near::text, (select embedding ${operators[metric]} near from ${name} order by 1
         offset ${k - 1} limit 1) as farthest from unnest($1::text[]::vector[]) near`,
      [vectors.map(textOf)],
    );
  type Questions = Awaited<ReturnType<typeof withAnswers>>;

  /** A match counts if it is as near as the last row of the exact answer. */
  async function recallOf(
    questions: Questions,
    search: (near: string) => Promise<readonly { distance: number | null }[]>,
  ): Promise<number> {
    let hits = 0;
    for (const { near, farthest } of questions)
      hits += (await search(near)).filter(({ distance }) => distance! <= farthest).length;
    return hits / (k * questions.length);
  }

  async function inGateway(questions: Questions, asked: number) {
    const compared: number[] = [];
    const recall = await recallOf(questions, async (near) => {
      const search = { embedding: JSON.parse(near) as number[], recall: asked, include: [], explain: true };
      const { matches, explain } = await api.vectors.search(name, search);
      compared.push(explain![0]!.compared ?? rows);
      return matches;
    });
    return { recall, stoppedEarly: compared.filter((count) => count < rows).length };
  }

  const searchSql = `select distance from ${searchCodesSql(name, '$1', 10, '$2')}`;
  return {
    inGateway,
    inSql: (questions: Questions, asked: number) =>
      recallOf(questions, (near) => cluster.query<{ distance: number }>(0, searchSql, [near, asked])),
    questions: (count: number, make = question) => withAnswers(times(count, (at) => make(space, at))),
  };
}

describe.each(shapeNames)('%s', (shape) => {
  test('binary codes give the recall that was asked for, in the gateway and in SQL', async () => {
    const collection = await create(shape, { name: shape, dimension: 300, rows: 5000 });
    const questions = await collection.questions(100);
    const measured = {
      gateway: (await collection.inGateway(questions, 0.99)).recall,
      sql: await collection.inSql(questions, 0.99),
      gatewayWithMore: (await collection.inGateway(questions, 0.9999)).recall,
      sqlWithMore: await collection.inSql(questions, 0.9999),
    };
    process.stderr.write(`recall of ${shape}: ${JSON.stringify(measured)}\n`);
    expect(Math.min(measured.gateway, measured.sql)).toBeGreaterThanOrEqual(0.99);
    expect(Math.min(measured.gatewayWithMore, measured.sqlWithMore)).toBeGreaterThanOrEqual(0.999);
  });
});

describe('with cells', () => {
  async function createWithCells(shape: ShapeName, name: string = shape) {
    const collection = await create(shape, { name: `${name}_in_cells`, dimension: 60, rows: 32_000 });
    await untilInCells(cluster.client(), `${name}_in_cells`);
    return collection;
  }

  test.each(shapeNames)('%s have the recall that was asked for', async (shape) => {
    const collection = await createWithCells(shape);
    const questions = await collection.questions(160);
    const { recall } = await collection.inGateway(questions, 0.99);
    process.stderr.write(`recall of ${shape} with cells: ${recall}\n`);
    expect(recall).toBeGreaterThanOrEqual(0.99);
    expect(await collection.inGateway(questions.slice(0, 20), 0.9999)).toEqual({
      recall: 1,
      stoppedEarly: 0,
    });
  });

  test('searches leave out cells while that is harmless, and read all again when the questions change', async () => {
    const collection = await createWithCells('rare_topics', 'changing');
    const ask = async (count: number, make?: Shape['question']) =>
      collection.inGateway(await collection.questions(count, make), 0.99);
    expect(await ask(100, common)).toEqual({ recall: 1, stoppedEarly: 0 });
    expect((await ask(64, common)).stoppedEarly).toBe(62);
    // The cells come from a random sample, so it varies which questions lose matches, and how many do.
    const losing = await eventually('an early stop loses a match', async () => {
      for (const question of await collection.questions(10))
        if ((await collection.inGateway([question], 0.99)).recall < 1) return question;
      return undefined;
    });
    // Every 32nd search is a trial, and the last hundred trials may lose five matches.
    await collection.inGateway(
      times(6 * 32, () => losing),
      0.99,
    );
    expect(await ask(50)).toEqual({ recall: 1, stoppedEarly: 0 });
  });
});
