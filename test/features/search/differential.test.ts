/**
 * Compares searches with a plain evaluation in the test: random filters and vectors, while random requests change the
 * rows. The evaluation follows MongoDB's rules for queries, and shares no code with the product.
 * Lists, counts, exports, deletes and patches by filter must choose the same rows.
 *
 * PGQUORUM_TEST_SEED repeats a run.
 */
import { isDeepStrictEqual } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { histories, seedOr, isLong } from '#testing/variables.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Prng } from '../../simulation/prng.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { buildIndex } from './vector-index.ts';

type Json = null | boolean | number | string | readonly Json[] | Fields;
type Fields = { readonly [name: string]: Json };

interface Row {
  readonly embedding: readonly number[] | null;
  readonly metadata: Fields;
}

const seed = seedOr();
const rounds = histories(isLong ? 15 : 6);
const searchesPerRound = 40;
/** Few enough that a write by filter does not become a background job. */
const keys = 500;

/** Few names and values, so that filters often match. The last two texts sort differently in UTF-16 and UTF-8. */
const names = ['a', 'b', '0'];
const texts = ['', '1', 'B', 'a', '"\\\n', 'é', '\uff5e', '😀'];
/** A range index cannot distinguish these values from similar ones. */
const extremes = [1e-40, 2e-40, 1e40, 2e40, -1e40, `${'a'.repeat(100)}x`, `${'a'.repeat(100)}y`];
const ordered: readonly Json[] = [-1, 0, 1, 1.5, 10, ...texts, ...extremes];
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
    return { embedding: this.chance(3) ? null : this.vector(), metadata: this.fields(3) };
  }

  filter(depth: number): Fields {
    const kind = depth === 0 ? 'field' : this.of(['field', 'field', 'field', '$and', '$or', '$not', 'two']);
    if (kind === '$not') return { $not: this.filter(depth - 1) };
    if (kind === 'two') return { ...this.filter(depth - 1), ...this.filter(depth - 1) };
    if (kind !== 'field') return { [kind]: [this.filter(depth - 1), this.filter(depth - 1)] };
    if (this.chance(8)) return { $id: this.idCondition() };
    const path = [this.of(names), ...this.some(this.of([0, 1, 2]), () => this.of([...names, 'a', '1']))];
    return { [path.join('.')]: this.chance(20) ? this.value(1) : this.condition() };
  }

  idCondition(): Fields {
    const id = () => (this.chance(50) ? this.below(keys) : String(this.below(keys)));
    const operator = this.of(['$eq', '$ne', '$in', '$nin', '$gt', '$lte']);
    if (operator.endsWith('in')) return { [operator]: this.some(40, id) };
    return { [operator]: /^\$[gl]t/.test(operator) ? String(id()) : id() };
  }

  condition(): Fields {
    const operator = this.of([
      ...'$eq $ne $gt $gte $lt $lte $in $nin $exists $contains $not'.split(' '),
      'two',
    ]);
    if (operator === 'two') return { $gte: this.of(ordered), $lt: this.of(ordered) };
    if (operator === '$not') return { $not: this.condition() };
    if (operator === '$exists') return { $exists: this.chance(50) };
    if (!operator.endsWith('in'))
      return { [operator]: /^\$[gl]t/.test(operator) ? this.of(ordered) : this.value(1) };
    // Pads some lists, because a long list is compared and looked up with different SQL.
    const unused = Array.from({ length: this.chance(40) ? 20 : 0 }, (_, at) => 100 + at);
    return { [operator]: [...this.some(6, () => this.value(this.chance(10) ? 1 : 0)), ...unused] };
  }
}

const isFields = (value: Json | undefined): value is Fields =>
  typeof value === 'object' && value !== null && !Array.isArray(value);
const isList = (value: Json | undefined): value is readonly Json[] => Array.isArray(value);
const isPosition = (name: string): boolean => /^\d+$/.test(name);

/** The values at the end of a path. Undefined for each branch on which the field is missing. */
function valuesAt(value: Json | undefined, [name, ...rest]: readonly string[]): (Json | undefined)[] {
  if (name === undefined) return [value];
  if (!isList(value)) return isFields(value) ? valuesAt(value[name], rest) : [undefined];
  const inObjects = value.filter(isFields).flatMap((element) => valuesAt(element[name], rest));
  return isPosition(name) ? [...inObjects, ...valuesAt(value[Number(name)], rest)] : inObjects;
}

function passes(id: string, metadata: Fields, filter: Fields): boolean {
  return Object.entries(filter).every(([name, operand]) => {
    if (name === '$and') return (operand as Fields[]).every((clause) => passes(id, metadata, clause));
    if (name === '$or') return (operand as Fields[]).some((clause) => passes(id, metadata, clause));
    if (name === '$not') return !passes(id, metadata, operand as Fields);
    if (name === '$id')
      return Object.entries(operand as Fields).every(([operator, argument]) =>
        holds([id], operator, isList(argument) ? argument.map(String) : String(argument as string | number)),
      );
    const path = name.split('.');
    let values = valuesAt(metadata, path);
    // If the path has an array index, the field is missing only if it has no value at all.
    if (path.some(isPosition))
      values = values.some((value) => value !== undefined)
        ? values.filter((value) => value !== undefined)
        : [undefined];
    const isCondition = isFields(operand) && Object.keys(operand).some((key) => key.startsWith('$'));
    return Object.entries(isCondition ? operand : { $eq: operand }).every((condition) =>
      holds(values, ...condition),
    );
  });
}

// Clones both values, because Jest's sandbox and Node give objects different prototypes.
const same = (value: Json, other: Json): boolean =>
  typeof value === 'object' && typeof other === 'object'
    ? isDeepStrictEqual(structuredClone(value), structuredClone(other))
    : value === other;

function holds(values: readonly (Json | undefined)[], operator: string, operand: Json): boolean {
  if (operator === '$ne') return !holds(values, '$eq', operand);
  if (operator === '$nin') return !holds(values, '$in', operand);
  if (operator === '$not')
    return !Object.entries(operand as Fields).every((condition) => holds(values, ...condition));
  if (operator === '$in') return (operand as Json[]).some((candidate) => holds(values, '$eq', candidate));
  if (operator === '$exists') return values.some((value) => value !== undefined) === operand;
  const elements = values.filter(isList).flatMap((list) => list);
  if (operator === '$contains') return elements.some((element) => same(element, operand));
  return [...values, ...elements].some((value) => {
    if (operator === '$eq') return same(value ?? null, operand);
    if (typeof value !== typeof operand) return false;
    const order =
      typeof value === 'string'
        ? Buffer.compare(Buffer.from(value), Buffer.from(operand as string))
        : (value as number) - (operand as number);
    return { $gt: order > 0, $gte: order >= 0, $lt: order < 0, $lte: order <= 0 }[operator]!;
  });
}

interface Match {
  readonly id: string;
  readonly distance: number;
}

/** All rows that pass the filter, the nearest first. */
const evaluate = (rows: ReadonlyMap<string, Row>, near: readonly number[], filter: Fields): Match[] =>
  [...rows]
    .filter(([id, { embedding, metadata }]) => embedding !== null && passes(id, metadata, filter))
    .map(([id, { embedding }]) => ({
      id,
      distance: embedding!.reduce((sum, value, at) => sum + Math.abs(value - near[at]!), 0),
    }))
    .toSorted((a, b) => a.distance - b.distance || (a.id < b.id ? -1 : 1));

let cluster: Cluster;
let gateway: TestGateway;

beforeAll(async () => {
  process.stderr.write(`search: PGQUORUM_TEST_SEED=${seed}\n`);
  cluster = await startCluster({ count: 2, started: 'gateways', env: { PGQUORUM_CONSISTENCY_LEVEL: 'all' } });
  gateway = cluster.gateway;
});

afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
});

async function post(path: string, body: object): Promise<unknown> {
  const answer = await gateway.send('POST', `/v1/collections/${path}`, { body });
  expect(answer).toMatchObject({ status: 200 });
  return answer.body;
}

/** Writes and deletes random rows, in the collection and in `rows`. */
async function change(name: string, rows: Map<string, Row>, choices: Choices): Promise<void> {
  const ids = Array.from({ length: keys }, (_, at) => String(at));
  const share = rows.size === 0 ? 100 : 10;
  const vectors = ids.filter(() => choices.chance(share)).map((id) => ({ id, ...choices.row() }));
  await post(`${name}/vectors`, { vectors });
  for (const { id, ...row } of vectors) rows.set(id, row);
  const deleted = [...rows.keys()].filter((_, at) => at === 0 || choices.chance(5));
  await post(`${name}/vectors/delete`, { ids: deleted });
  for (const id of deleted) rows.delete(id);
}

/** Checks all calls that take a filter, except search. Patches and deletes are applied to `rows` too. */
async function chooseRows(name: string, rows: Map<string, Row>, choices: Choices): Promise<void> {
  const filter = choices.filter(1);
  const ids = [...rows.keys()].filter((id) => passes(id, rows.get(id)!.metadata, filter)).toSorted();
  const listed = (await post(`${name}/vectors/list`, { filter, limit: 1000 })) as { items: Match[] };
  const counted = await post(`${name}/vectors/count`, { filter });
  const query = `filter=${encodeURIComponent(JSON.stringify(filter))}`;
  const url = `http://127.0.0.1:${gateway.gateway.httpPort}/v1/collections/${name}/export?${query}`;
  const exported = await (await fetch(url)).text();
  const isDelete = ids.length < 50;
  const changed = isDelete
    ? await post(`${name}/vectors/delete`, { filter, all: true })
    : await post(`${name}/vectors/patch`, { filter, all: true, metadata: { patched: true } });
  expect({
    filter,
    listed: listed.items.map(({ id }) => id),
    counted,
    exported: exported
      .trim()
      .split('\n')
      .slice(0, -1)
      .map((line) => (JSON.parse(line) as Match).id)
      .toSorted(),
    changed,
  }).toMatchObject({
    filter,
    listed: ids,
    counted: { count: ids.length },
    exported: ids,
    changed: { count: ids.length },
  });
  if (isDelete) for (const id of ids) rows.delete(id);
}

const indexed = { metadataIndex: true, rangeFields: ['a', 'b', 'a.a', 'a.0', '0.b'] };

test.each([
  ['plain', { metadataIndex: false }],
  ['indexed', indexed],
  ['in_parts', { ...indexed, replicationFactor: 1 }],
])('searches in the collection %s find what a plain evaluation finds', async (name, definition) => {
  const body = { dimension: 4, metric: 'l1', ...definition };
  expect((await gateway.send('PUT', `/v1/collections/${name}`, { body })).status).toBe(201);
  const choices = new Choices(seed);
  const rows = new Map<string, Row>();
  const counts = { wanted: 0, found: 0 };
  for (let round = 0; round < rounds; round += 1) {
    await change(name, rows, choices);
    await chooseRows(name, rows, choices);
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
      // An index search may miss a near row. But it must return the full count, and only rows that pass the filter.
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

test('searches by the fields that the gateway remembers lose no row that passes', async () => {
  await cluster.client().collections.put('by_fields', { dimension: 4, metric: 'l1', metadataIndex: false });
  for (const place of cluster.places) await buildIndex(cluster, 'by_fields', place);
  const choices = new Choices(seed);
  const rows = new Map<string, Row>();
  let byFields = 0;
  for (let round = 0; round < rounds; round += 1) {
    await change('by_fields', rows, choices);
    for (let at = 0; at < 3 * searchesPerRound; at += 1) {
      // Codes of so few dimensions are exact. A search for all rows shows each row that the fields reject.
      const search = { embedding: choices.vector(), filter: choices.filter(2), k: choices.of([3, keys]) };
      const { matches, explain } = await cluster
        .client()
        .vectors.search('by_fields', { ...search, include: [], explain: true });
      const distancesOf = (some: readonly { distance: number | null }[]) =>
        some.map(({ distance }) => distance);
      expect({ search, found: distancesOf(matches) }).toEqual({
        search,
        found: distancesOf(evaluate(rows, search.embedding, search.filter).slice(0, search.k)),
      });
      if (explain![0]!.fields !== undefined) byFields += 1;
    }
  }
  expect(byFields).toBeGreaterThan(rounds * 10);
});
