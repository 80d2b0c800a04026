/**
 * Searches by the fields that a gateway remembers. The judge is an exact search, for which Postgres tests every row.
 * code-log.test.ts has the writes that a field must not miss, and differential.test.ts has random filters.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { quoteText } from '#core/postgres/identifier.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { SearchRequest } from '../../../libs/client/index.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import {
  buildIndex,
  codesInMemory,
  expectExact,
  indexedOn,
  insertSql,
  randomVectorSql,
  untilByFields,
} from './vector-index.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'gateways' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function create(name: string, rows: number, metadataSql = `jsonb_build_object('n', n)`): Promise<void> {
  await cluster.client().collections.put(name, { dimension: 8, metadataIndex: false });
  await cluster.query(
    0,
    `insert into ${name} select 'k' || n, ${randomVectorSql(8, 'n')}, ${metadataSql}
     from generate_series(1, ${rows}) n`,
  );
  await buildIndex(cluster, name);
}

/** Returns how the search was done, after comparing it with an exact one. */
async function explainExact(name: string, search: SearchRequest, api = cluster.client()) {
  const { matches, explain } = await api.vectors.search(name, { ...search, explain: true });
  expect(matches).toEqual((await api.vectors.search(name, { ...search, exact: true })).matches);
  return explain![0]!;
}

describe('with a new filter for each search', () => {
  // A load reads more than two pages.
  const rows = 25_000;
  const range = (from: number, count: number) => ({ n: { $gte: from, $lt: from + count } });
  beforeAll(async () => {
    const metadata = `jsonb_build_object('n', n, 'page', 'https://example.org/' || n / 5, 'tags', array[n % 7])`;
    await create('wide', rows, metadata);
    for (const filter of [range(1, 100), { page: '' }])
      await untilByFields(cluster.client(), 'wide', { id: 'k1', filter });
  });

  test.each([2, 10, 100])('that one of %i rows passes, Postgres ranks only rows that pass', async (oneOf) => {
    for (const from of [7, 9999, 12_000]) {
      const how = await explainExact('wide', { id: 'k1', filter: range(from, rows / oneOf) });
      // If many pass, reading all codes is faster than choosing them.
      expect(how).toMatchObject({
        fields: ['n'],
        compared: oneOf === 2 ? rows : rows / oneOf,
        rowsMatching: null,
      });
      expect(how.candidates).toBeLessThan(20);
    }
  });

  test('that fewer than k rows pass, Postgres does not read the table', async () => {
    for (const count of [0, 3])
      expect(await explainExact('wide', { id: 'k1', filter: range(50, count) })).toMatchObject({
        way: 'index',
        candidates: count,
      });
  });

  test('a field with more texts than it can know finds each of them, and a negation loses no row', async () => {
    for (const page of ['https://example.org/1', 'https://example.org/999']) {
      expect((await explainExact('wide', { id: 'k1', filter: { page } })).compared).toBeLessThan(20);
      await explainExact('wide', { id: 'k5', filter: { page: { $ne: page } } });
    }
  });

  test('a long list of values is tested too', async () => {
    const values = Array.from({ length: 500 }, (_, at) => 1 + 7 * at);
    const compared = async (filter: Record<string, unknown>) =>
      (await explainExact('wide', { id: 'k1', filter })).compared;
    expect(await compared({ n: { $in: values } })).toBe(500);
    expect(await compared({ n: { $nin: values } })).toBe(rows);
  });

  test('a field narrows a filter that also tests an array', async () => {
    const how = await explainExact('wide', { id: 'k1', filter: { ...range(300, 2500), tags: 3 } });
    expect(how).toMatchObject({ fields: ['n'] });
    expect(how.candidates).toBeLessThan(400);
  });

  test('health and the metrics tell of the fields', async () => {
    expect((await codesInMemory(cluster.client(), 'wide'))!.fields).toEqual(
      expect.arrayContaining(['n', 'page']),
    );
    const metrics = await fetch(`http://127.0.0.1:${cluster.gateway.gateway.httpPort}/metrics`);
    expect(await metrics.text()).toMatch(/^pgquorum_field_loads_total\{collection="wide".*\} [2-9]$/m);
  });
});

test('numbers that are nearly equal are left to Postgres', async () => {
  const numbers = `{9007199254740992, 9007199254740993, 1, 1.0, 1.00000000000000000001, 0.99999999999999999999, 1e400,
    -1e400, 1e-400, -1e-400, 0, 8388607, 8388608, 8388609, 16777217, 0.1, -0.1}`;
  await create('numbers', 17, `jsonb_build_object('n', ('${numbers}'::numeric[])[n])`);
  await untilByFields(cluster.client(), 'numbers', { id: 'k1', filter: { n: 1 } });
  const idsOf = async (body: string): Promise<string[]> => {
    const answer = await fetch(
      `http://127.0.0.1:${cluster.gateway.gateway.httpPort}/v1/collections/numbers/search`,
      {
        method: 'POST',
        headers: { 'content-type': 'application/json' },
        body: `{"id": "k1", "k": 20, "include": [], ${body}}`,
      },
    );
    return ((await answer.json()) as { matches: { id: string }[] }).matches.map(({ id }) => id);
  };
  for (const number of numbers.match(/[^\s{},]+/g)!.filter((text) => !text.includes('e')))
    for (const operator of ['$eq', '$gt', '$gte', '$lt', '$lte'])
      for (const condition of [`{"${operator}": ${number}}`, `{"$not": {"${operator}": ${number}}}`]) {
        const filter = `"filter": {"n": ${condition}}`;
        expect([filter, await idsOf(filter)]).toEqual([filter, await idsOf(`${filter}, "exact": true`)]);
      }
});

test('a field whose index finds few rows is not remembered', async () => {
  const api = cluster.client();
  await api.collections.put('needles', { dimension: 8 });
  await cluster.query(0, insertSql('needles', 'k', 1000).replace(`'n', n`, `'n', n, 'm', n`));
  await buildIndex(cluster, 'needles');
  await expectExact(api, 'needles', { id: 'k1' });
  for (let n = 1; n <= 20; n += 1) await explainExact('needles', { id: 'k1', filter: { n } });
  await untilByFields(api, 'needles', { id: 'k1', filter: { m: { $lt: 5 } } });
  expect((await codesInMemory(api, 'needles'))!.fields).toEqual(['m']);
});

test('a search plans again if its field passes many rows in vain', async () => {
  await create('close', 6000, `jsonb_build_object('n', 1e15 + n)`);
  await untilByFields(cluster.client(), 'close', { id: 'k1', filter: { n: { $gt: 0 } } });
  expect(await explainExact('close', { id: 'k1', filter: { n: 1e15 + 77 } })).not.toHaveProperty('fields');
});

test('a large tenant finds all its rows by its field, and no others', async () => {
  await cluster.client().collections.put('tenants', { dimension: 8, tenant: { field: 'tenant' } });
  await cluster.query(
    0,
    `insert into tenants select t || '/' || n, ${randomVectorSql(8, 'n')}, jsonb_build_object('tenant', t)
     from unnest('{acme, acme2}'::text[]) t, generate_series(1, 2100) n`,
  );
  await buildIndex(cluster, 'tenants');
  const api = cluster.client(0, { tenant: 'acme' });
  const isRemembered = async (): Promise<boolean> => {
    await api.vectors.search('tenants', { id: '1' });
    return (await codesInMemory(cluster.client(), 'tenants'))?.fields.includes('$tenant') === true;
  };
  await eventually('the gateway remembers the tenants', isRemembered, { everyMs: 10 });
  // A search by fields needs no sample. Its numbers would tell of the other tenant.
  expect(await explainExact('tenants', { id: '1', k: 3000 }, api)).toEqual({
    node: 'n1',
    way: 'index',
    rowsMatching: null,
    codes: 'gateway',
    ms: expect.any(Number),
  });
});

test('the codes of rows that were deleted before a field is loaded pass no filter', async () => {
  await create('thinned', 1000);
  await expectExact(cluster.client(), 'thinned', { id: 'k1' });
  await cluster.query(0, `delete from thinned where metadata -> 'n' > '900'`);
  const search = { id: 'k1', filter: { n: { $lte: 5 } } };
  await untilByFields(cluster.client(), 'thinned', search);
  expect(await explainExact('thinned', search)).toMatchObject({ compared: 5 });
});

test('many fields with long texts are read in smaller pages', async () => {
  const metadata = `(select jsonb_object_agg('f' || f, repeat('x', 990)) from generate_series(1, 30) f)`;
  await create('long', 2500, metadata);
  const filter = Object.fromEntries(Array.from({ length: 30 }, (_, at) => [`f${at + 1}`, { $ne: 1 }]));
  await untilByFields(cluster.client(), 'long', { id: 'k1', k: 1, include: [], filter });
});

test('a very long list and a very deep path are left to Postgres', async () => {
  await create('huge', 600);
  const values = Array.from({ length: 2001 }, (_, at) => at);
  const deep = 'a.'.repeat(8) + 'a';
  await untilByFields(cluster.client(), 'huge', { id: 'k1', filter: { [deep]: null, n: { $gt: 0 } } });
  expect((await codesInMemory(cluster.client(), 'huge'))!.fields).toEqual(['n']);
  expect(await explainExact('huge', { id: 'k1', filter: { n: { $in: values } } })).not.toHaveProperty(
    'fields',
  );
});

test('many fields stay within their share of the memory, and the longest unused gives way', async () => {
  const env = { PGQUORUM_SEARCH_MEMORY_BYTES_MAX: String(2 ** 20) };
  await using small = await startCluster({ count: 1, started: 'gateways', env });
  const api = small.client();
  await api.collections.put('many', { dimension: 8, metadataIndex: false });
  await small.query(
    0,
    `insert into many select 'k' || n, ${randomVectorSql(8, 'n')},
       (select jsonb_object_agg('f' || f, n + f) from generate_series(1, 50) f) from generate_series(1, 5000) n`,
  );
  await buildIndex(small, 'many');
  await expectExact(api, 'many', { id: 'k1' });
  const { bytes } = (await codesInMemory(api, 'many'))!;
  for (let field = 1; field <= 50; field += 1)
    for (const name of ['f1', `f${field}`]) {
      const search = { id: 'k1', filter: { [name]: { $lt: 500 } } };
      if (name !== 'f1' || field === 1) await untilByFields(api, 'many', search);
      expect(await explainExact('many', search, api)).toMatchObject({ fields: [name] });
    }
  const after = (await codesInMemory(api, 'many'))!;
  expect(after.bytes - bytes).toBeLessThanOrEqual(2 ** 18);
  expect(after.fields).toEqual(expect.arrayContaining(['f1', 'f49', 'f50']));
  expect(after.fields).not.toContain('f2');
});

test('a field stays with its rows when they move into cells', async () => {
  await cluster.client().collections.put('growing', { dimension: 60, metadataIndex: false });
  await buildIndex(cluster, 'growing');
  const search = { id: 'a1', filter: { n: { $lte: 100 } } };
  await cluster.query(0, insertSql('growing', 'a', 30_000, 60));
  await untilByFields(cluster.client(), 'growing', search);
  await cluster.query(0, insertSql('growing', 'b', 1000, 60));
  const hasCells = async (): Promise<boolean> => {
    await explainExact('growing', search);
    return (await codesInMemory(cluster.client(), 'growing'))!.cells > 0;
  };
  await eventually('the codes are in cells', hasCells, longWait);
  expect(await explainExact('growing', search)).toMatchObject({ fields: ['n'], compared: 200 });
});

test('if two nodes have one vector with different metadata, each search follows its own node', async () => {
  await using two = await startCluster({ count: 2, started: 'gateways' });
  const api = two.client();
  await api.collections.put('docs', { dimension: 2, metric: 'l2', metadataIndex: false });
  for (const place of two.places) {
    const rows = `select n, array[n, 1], jsonb_build_object('n', n + ${place}) from generate_series(1, 99) n`;
    await two.query(place, `insert into docs ${rows}`);
    await buildIndex(two, 'docs', place);
  }
  const search = { embedding: [0, 0], filter: { n: 50 }, explain: true };
  await untilByFields(api, 'docs', search, ['n1', 'n2']);
  expect(await codesInMemory(api, 'docs')).toMatchObject({ codes: 99 });
  const found = new Set<string>();
  await eventually('both nodes have answered', async () => {
    const { matches, explain } = await api.vectors.search('docs', search);
    return found.add(`${explain![0]!.node}: ${matches.map(({ id }) => id).join()}`).size > 1;
  });
  expect([...found].sort()).toEqual(['n1: 50', 'n2: 49']);
});

describe('in an attached table', () => {
  const instants = ['1970-01-01T00:00:00', '1970-01-01T00:00:00.000001', '2026-01-31T12:00:00', '0044-03-15'];
  const uuid = 'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11';
  /** The values are stored, and are those of the filters. The others are only stored. */
  const columns: Record<string, { type: string; values: (string | number | boolean)[]; others?: string[] }> =
    {
      small: { type: 'smallint', values: [-1, 0, 7] },
      large: { type: 'bigint', values: [2 ** 23, 2 ** 23 + 1, 2 ** 53 - 1] },
      exact: {
        type: 'numeric',
        values: [1, 1.5, 1e-30],
        others: ['NaN', 'Infinity', '1.00000000000000000001'],
      },
      single: {
        type: 'real',
        values: [0.1, 0.100_000_001, 5, 5.000_000_01, 1e38],
        others: ['NaN', '-Infinity'],
      },
      double: { type: 'float8', values: [0, 0.1, 1e300, -1e-300], others: ['NaN', '-0'] },
      flag: { type: 'boolean', values: [true, false] },
      label: { type: 'varchar(9)', values: ['', '?', '"', 'null', '5', 'é'] },
      owner: { type: 'uuid', values: [uuid, uuid.replace('A', 'b')] },
      day: { type: 'date', values: instants, others: ['infinity'] },
      local: { type: 'timestamp', values: instants, others: ['-infinity'] },
      moment: {
        type: 'timestamptz',
        values: [...instants.slice(0, 3).map((at) => `${at}Z`), '2026-01-31 13:00+01:00'],
      },
      doc: { type: 'jsonb', values: [1, true], others: ['null', '[1]', '{}', '"a"'] },
    };
  let attached: Cluster;

  beforeAll(async () => {
    attached = await startCluster({ count: 1 });
    const stored = Object.values(columns).map(({ type, values, others = [] }) => {
      const texts = [...values, ...others].map((value) => quoteText(String(value)));
      return `(array[${texts.join()}])[n % ${texts.length + 1}]::${type}`;
    });
    // The embedded Postgres lacks ICU, which alone offers such collations.
    await attached.asSuper(
      0,
      `create collation public.loose from "C";
       update pg_collation set collisdeterministic = false where collname = 'loose'`,
    );
    await attached.everywhere(
      `create table typed (id int primary key, embedding vector(8), metadata jsonb, name text collate public.loose,
         ${Object.entries(columns)
           .map(([name, { type }]) => `${name} ${type}`)
           .join()});
       insert into typed select n, ${randomVectorSql(8, 'n')}, '{}', 'a', ${stored.join()}
       from generate_series(1, 520) n`,
    );
    const { collections } = attached.client();
    await attached.finished((await collections.attach('typed', { table: 'public.typed' })).job.id);
    await collections.change('typed', { index: { type: 'async' } });
    await indexedOn(attached, 0, 'typed');
  });
  afterAll(() => attached?.[Symbol.asyncDispose]());

  test.each(Object.keys(columns))('the column %s passes the same rows as in Postgres', async (name) => {
    const { values } = columns[name]!;
    const api = attached.client();
    const searchFor = (condition: object) => ({
      id: '1',
      k: 520,
      include: [],
      filter: { [`$columns.${name}`]: condition },
    });
    await untilByFields(api, 'typed', searchFor({ $exists: true }));
    const conditions = [
      { $exists: true },
      { $eq: null },
      ...values.map((value) => ({ $eq: value })),
      ...values.flatMap((value) => (typeof value === 'boolean' ? [] : [{ $gt: value }, { $gte: value }])),
    ];
    for (const condition of conditions)
      for (const either of [condition, { $not: condition }])
        await explainExact('typed', searchFor(either), api);
  });

  test('a column with a nondeterministic collation is left to Postgres', async () => {
    const api = attached.client();
    const search = { id: '1', filter: { '$columns.name': 'a', '$columns.small': { $gte: 0 } } };
    await untilByFields(api, 'typed', search);
    expect(await explainExact('typed', search, api)).toMatchObject({ fields: ['$columns.small'] });
  });
});

test('a CRDT field, which changes without a mark, is left to Postgres', async () => {
  const api = cluster.client();
  await api.collections.put('counted', {
    dimension: 8,
    conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
  });
  await cluster.query(0, insertSql('counted', 'k', 600));
  await buildIndex(cluster, 'counted');
  const search = { id: 'k1', filter: { $or: [{ 'crdt.views': { $gt: 0 } }, { n: 1 }] } };
  await untilByFields(api, 'counted', { id: 'k1', filter: { 'crdt.views': { $ne: 9 }, n: { $gt: 0 } } });
  expect((await codesInMemory(api, 'counted'))!.fields).toEqual(['n']);
  expect(await explainExact('counted', search)).not.toHaveProperty('fields');
});
