/**
 * Compares searches with a plain evaluation in the test: random filters and vectors, while random requests change the
 * rows. The evaluation follows docs/guides/search.md and shares no code with the product.
 *
 * PGQUORUM_TEST_SEED repeats a run.
 */
import { isDeepStrictEqual } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { histories } from '#testing/histories.ts';
import { Prng } from '../simulation/prng.ts';
import { freshGateway, type TestGateway } from '../support/gateway-fixture.ts';

type Json = null | boolean | number | string | readonly Json[] | Fields;
type Fields = { readonly [name: string]: Json };

interface Row {
  readonly embedding: readonly number[] | null;
  readonly metadata: Fields;
}

const seed = Number(process.env['PGQUORUM_TEST_SEED'] ?? Math.floor(Math.random() * 2 ** 31));
const rounds = histories(20);
const searchesPerRound = 40;
const keys = 600;

/** Few names and values, so that filters often match. Sorted by UTF-16 units, the last two texts change places. */
const names = ['a', 'b', '0'];
const ordered: readonly Json[] = [-1, 0, 1, 1.5, 10, '', '1', 'B', 'a', 'é', '\uff5e', '😀'];
const scalars: readonly Json[] = [null, true, false, ...ordered];

class Choices extends Prng {
  of<T>(values: readonly T[]): T {
    return values[this.below(values.length)]!;
  }

  some<T>(most: number, make: () => T): T[] {
    return Array.from({ length: this.between(0, most) }, make);
  }

  value(depth: number): Json {
    if (depth === 0 || this.chance(50)) return this.of(scalars);
    return this.chance(50) ? this.some(3, () => this.value(depth - 1)) : this.fields(depth - 1);
  }

  fields(depth: number): Fields {
    return Object.fromEntries(this.some(4, () => [this.of(names), this.value(depth)]));
  }

  /** Whole numbers, so that Postgres and the test compute the same distances. */
  vector(): number[] {
    return Array.from({ length: 4 }, () => this.between(-50, 50));
  }

  row(): Row {
    return { embedding: this.chance(3) ? null : this.vector(), metadata: this.fields(2) };
  }

  filter(depth: number): Fields {
    const kind = depth === 0 ? 'field' : this.of(['field', 'field', 'field', '$and', '$or', '$not', 'two']);
    if (kind === '$not') return { $not: this.filter(depth - 1) };
    if (kind === 'two') return { ...this.filter(depth - 1), ...this.filter(depth - 1) };
    if (kind !== 'field') return { [kind]: [this.filter(depth - 1), this.filter(depth - 1)] };
    const path = [this.of(names), ...(this.chance(40) ? [this.of([...names, '1'])] : [])];
    return { [path.join('.')]: this.chance(20) ? this.value(1) : this.condition() };
  }

  condition(): Fields {
    const operator = this.of(['$eq', '$ne', '$gt', '$gte', '$lt', '$lte', '$in', '$exists', '$contains']);
    if (operator === '$exists') return { $exists: this.chance(50) };
    if (operator === '$in') return { $in: this.some(6, () => this.value(this.chance(20) ? 1 : 0)) };
    return { [operator]: /^\$[gl]t/.test(operator) ? this.of(ordered) : this.value(1) };
  }
}

const isFields = (value: Json | undefined): value is Fields =>
  typeof value === 'object' && value !== null && !Array.isArray(value);

function passes(metadata: Fields, filter: Fields): boolean {
  return Object.entries(filter).every(([name, operand]) => {
    if (name === '$and') return (operand as Fields[]).every((one) => passes(metadata, one));
    if (name === '$or') return (operand as Fields[]).some((one) => passes(metadata, one));
    if (name === '$not') return !passes(metadata, operand as Fields);
    const value = name
      .split('.')
      .reduce<Json | undefined>(
        (inner, step) => (typeof inner === 'object' && inner !== null ? (inner as Fields)[step] : undefined),
        metadata,
      );
    const isCondition = isFields(operand) && Object.keys(operand).some((key) => key.startsWith('$'));
    return Object.entries(isCondition ? operand : { $eq: operand }).every((one) => holds(value, ...one));
  });
}

function holds(value: Json | undefined, operator: string, operand: Json): boolean {
  // Objects of the test's realm and of Node's have different prototypes.
  const same = (one: Json | undefined, other: Json) =>
    one !== undefined && isDeepStrictEqual(structuredClone(one), structuredClone(other));
  if (operator === '$eq') return same(value, operand);
  if (operator === '$ne') return !same(value, operand);
  if (operator === '$in') return (operand as Json[]).some((one) => same(value, one));
  if (operator === '$exists') return (value !== undefined) === operand;
  if (operator === '$contains') return Array.isArray(value) && value.some((one: Json) => same(one, operand));
  if (typeof value !== typeof operand) return false;
  const order =
    typeof value === 'string'
      ? Buffer.compare(Buffer.from(value), Buffer.from(operand as string))
      : (value as number) - (operand as number);
  return { $gt: order > 0, $gte: order >= 0, $lt: order < 0, $lte: order <= 0 }[operator]!;
}

interface Match {
  readonly id: string;
  readonly distance: number;
}

/** All rows that pass, the nearest first. */
const evaluate = (rows: ReadonlyMap<string, Row>, near: readonly number[], filter: Fields): Match[] =>
  [...rows]
    .filter(([, { embedding, metadata }]) => embedding !== null && passes(metadata, filter))
    .map(([id, { embedding }]) => ({
      id,
      distance: embedding!.reduce((sum, value, at) => sum + Math.abs(value - near[at]!), 0),
    }))
    .toSorted((a, b) => a.distance - b.distance || (a.id < b.id ? -1 : 1));

let gateway: TestGateway;

beforeAll(async () => {
  process.stderr.write(`search: PGQUORUM_TEST_SEED=${seed}\n`);
  gateway = await freshGateway({ count: 2, env: { PGQUORUM_CONSISTENCY_LEVEL: 'all' } });
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

async function post(path: string, body: object): Promise<unknown> {
  const answer = await gateway.send('POST', `/v1/collections/${path}`, { body });
  expect(answer).toMatchObject({ status: 200 });
  return answer.body;
}

/** Writes and deletes random rows, in the collection and in `rows`. */
async function change(name: string, rows: Map<string, Row>, choices: Choices): Promise<void> {
  const ids = Array.from({ length: keys }, (_, at) => `row ${at}`);
  const share = rows.size === 0 ? 100 : 10;
  const vectors = ids.filter(() => choices.chance(share)).map((id) => ({ id, ...choices.row() }));
  await post(`${name}/vectors`, { vectors });
  for (const { id, ...row } of vectors) rows.set(id, row);
  const deleted = [...rows.keys()].filter((_, at) => at === 0 || choices.chance(5));
  await post(`${name}/vectors/delete`, { ids: deleted });
  for (const id of deleted) rows.delete(id);
}

test.each([
  ['plain', {}],
  ['indexed', { metadataIndex: true }],
  ['in_parts', { metadataIndex: true, replicationFactor: 1 }],
])('searches in the collection %s find what a plain evaluation finds', async (name, definition) => {
  const body = { dimension: 4, metric: 'l1', ...definition };
  expect((await gateway.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
  const choices = new Choices(seed);
  const rows = new Map<string, Row>();
  const counts = { wanted: 0, found: 0 };
  for (let round = 0; round < rounds; round += 1) {
    await change(name, rows, choices);
    for (let at = 0; at < searchesPerRound; at += 1) {
      const search = {
        embedding: choices.vector(),
        filter: choices.filter(2),
        k: choices.of([1, 3, 10, keys]),
        exact: choices.chance(30),
      };
      const { matches } = (await post(`${name}/search`, search)) as { matches: Match[] };
      const found = matches.map(({ id, distance }) => ({ id, distance }));
      const passing = evaluate(rows, search.embedding, search.filter);
      const nearest = passing.slice(0, search.k);
      // An index may miss a near row. But it gives as many rows as there are, and only rows that pass.
      const ids = new Set(found.map(({ id }) => id));
      const expected = search.exact ? nearest : passing.filter(({ id }) => ids.has(id));
      expect({ search, found, count: found.length }).toEqual({
        search,
        found: expected,
        count: nearest.length,
      });
      if (search.exact || search.k === keys) continue;
      counts.wanted += nearest.length;
      counts.found += found.filter(({ distance }) => distance <= nearest.at(-1)!.distance).length;
    }
  }
  expect(counts.wanted).toBeGreaterThan(rounds * 10);
  expect(counts.found / counts.wanted).toBeGreaterThanOrEqual(0.95);
});
