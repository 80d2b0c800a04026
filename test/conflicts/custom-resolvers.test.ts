/**
 * Custom resolvers on three nodes, as modules and in SQL. The primary of a shard resolves conflicts, and all nodes must
 * have the same data.
 */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  startResolving,
  createResolved,
  put,
  race,
  rowsOf,
  seenEverywhere,
  allResolved,
  conflictsOf,
  metricOf,
} from './resolving.ts';

const mergeModule = `
interface Side { row: { metadata: { tags: string[] }; embedding: number[] } | null }
export function resolve(ours: Side, theirs: Side, context: { key: string }): unknown {
  if (ours.row === null || theirs.row === null) return { deleted: true };
  const tags = [...new Set([...ours.row.metadata.tags, ...theirs.row.metadata.tags])].sort();
  const embedding = ours.row.embedding.map((one, at) => Math.max(one, theirs.row!.embedding[at]!));
  return { row: { metadata: { tags }, embedding } };
}
`;

const mergeFunction = (
  greeting: string,
) => `create or replace function public.merge_tags(ours jsonb, theirs jsonb, context jsonb) returns jsonb
  language sql as $$
  select case when ours -> 'row' = 'null' or theirs -> 'row' = 'null' then '{"deleted": true}'
    else jsonb_build_object('row', jsonb_build_object('metadata', jsonb_build_object('tags', (
      select jsonb_agg(distinct tag order by tag)
      from jsonb_array_elements_text((ours #> '{row,metadata,tags}') || (theirs #> '{row,metadata,tags}')) tag
      where tag <> '${greeting}'))))
  end $$`;

let folder: string;
let cluster: Cluster;
const write = (file: string, text: string) => writeFileSync(join(folder, file), text);

beforeAll(async () => {
  folder = mkdtempSync(join(tmpdir(), 'pgquorum-resolvers-'));
  write('merge.ts', mergeModule);
  cluster = await startResolving(folder);
  await cluster.everywhere(mergeFunction('none'));
});

afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

describe.each([
  ['module', 'module:merge.ts'],
  ['function', 'sql:public.merge_tags'],
])('a resolver that is a %s', (form, resolver) => {
  const name = `by_${form}`;

  beforeAll(() => createResolved(cluster, name, resolver));

  test('makes one row of three concurrent ones, the same on all nodes', async () => {
    const keys = Array.from({ length: 12 }, (_, at) => `key ${at}`);
    for (const key of keys) await race(cluster, name, key, ['n1', 'n2', 'n3']);
    await allResolved(cluster, name);
    for (const key of keys)
      expect((await rowsOf(cluster, name, key)).map((row) => row?.metadata)).toEqual(
        [0, 1, 2].map(() => ({ tags: ['n1', 'n2', 'n3'] })),
      );
    const { items } = await conflictsOf(cluster, name);
    // The nodes may have received the losers in a different order. But the same version of the resolver must have
    // decided all conflicts.
    expect(items.length).toBeGreaterThanOrEqual(keys.length);
    for (const { state, decidedBy, attempt } of items.filter((one) => one.state !== 'superseded')) {
      expect(decidedBy).toMatch(new RegExp(`^custom:${resolver}@[0-9a-f]{12}$`));
      expect({ state, attempt }).toEqual({ state: 'resolved', attempt: null });
    }
    expect(new Set(items.filter((one) => one.state === 'resolved').map((one) => one.decidedBy)).size).toBe(1);
    expect(await metricOf(cluster, 'pgquorum_conflicts_resolved_total', name)).toBeGreaterThanOrEqual(
      keys.length,
    );
  });

  test('may delete, and a deletion may be what competes', async () => {
    await put(cluster, 0, name, 'gone', ['first']);
    await seenEverywhere(cluster, name, 'gone', ['first']);
    await race(cluster, name, 'gone', ['n1', null, null]);
    await allResolved(cluster, name);
    expect(await rowsOf(cluster, name, 'gone')).toEqual([null, null, null]);
  });

  test('writers on all nodes at once leave the same rows everywhere, and nothing open', async () => {
    const write = async (place: number) => {
      for (let round = 0; round < 40; round++)
        await put(cluster, place, name, `busy ${(round * (place + 1)) % 5}`, [`n${place + 1} ${round}`]);
    };
    await Promise.all([write(0), write(1), write(2)]);
    await allResolved(cluster, name);
  });
});

describe('a resolver that does not exist', () => {
  const put = (name: string, resolver: string) =>
    cluster.gateway.send('PUT', `/v1/collections/${name}`, {
      body: {
        dimension: 3,
        conflicts: { strategy: 'custom', resolver },
      },
    });
  const refused = { status: 400, body: { code: 'resolver_missing' } };

  test('is refused when a collection is made, and nothing is left of it', async () => {
    await cluster.query(
      0,
      `create function public.only_one(a jsonb, b jsonb, c jsonb) returns jsonb language sql return 'null'::jsonb`,
    );
    await cluster.everywhere(
      `create function public.no_json(a jsonb, b jsonb, c jsonb) returns text language sql return 'x'`,
    );
    for (const resolver of ['module:none.ts', 'sql:public.none', 'sql:public.only_one', 'sql:public.no_json'])
      expect(await put('nothing', resolver)).toMatchObject(refused);
    expect(await cluster.gateway.send('GET', '/v1/collections/nothing')).toMatchObject({ status: 404 });
    for (const place of [0, 1, 2])
      expect(await cluster.query(place, `select to_regclass('public.nothing') as there`)).toEqual([
        { there: null },
      ]);
  });

  test('is refused when a collection is changed, which stays as it was', async () => {
    await cluster.gateway.send('PUT', '/v1/collections/changing', { body: { dimension: 3 } });
    const change = (resolver: string) =>
      cluster.gateway.send('PATCH', '/v1/collections/changing', {
        body: {
          conflicts: { strategy: 'custom', resolver },
        },
      });
    expect(await change('module:none.ts')).toMatchObject(refused);
    expect(await change('sql:public.only_one')).toMatchObject(refused);
    expect((await cluster.gateway.send('GET', '/v1/collections/changing')).body).toMatchObject({
      definition: { conflicts: { strategy: 'lww' } },
    });
    expect(await change('module:merge.ts')).toMatchObject({ status: 200 });
  });
});

test('a resolver may merge embeddings of one model, but not of two', async () => {
  await createResolved(cluster, 'ranked', 'module:merge.ts');
  await cluster.gateway.send('PATCH', '/v1/collections/ranked', {
    body: { conflicts: { models: ['old', 'new'] } },
  });
  await race(cluster, 'ranked', 'same', ['a', 'b'], ['new', 'new']);
  await race(cluster, 'ranked', 'mixed', ['a', 'b'], ['old', 'new']);
  await seenEverywhere(cluster, 'ranked', 'same', ['a', 'b']);
  await eventually('the resolver has failed', async () =>
    JSON.stringify((await conflictsOf(cluster, 'ranked')).items).includes('must name its model'),
  );
  await seenEverywhere(cluster, 'ranked', 'mixed', ['b']);
});
