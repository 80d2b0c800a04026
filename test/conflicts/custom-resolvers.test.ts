/** Custom resolvers on three nodes. The primary of a shard resolves conflicts, and all nodes must agree. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  allResolved,
  conflictsOf,
  createResolved,
  metricOf,
  primaryPlace,
  put,
  race,
  rowsOf,
  seenEverywhere,
  startResolving,
} from './resolving.ts';
import { primaryOfName } from '../support/primaries.ts';
import { manual } from '../documents/manual.ts';

const mergeFunction = (
  greeting: string,
) => `create or replace function public.merge_tags(ours jsonb, theirs jsonb, context jsonb) returns jsonb
  language sql as $$
  select case when ours -> 'row' = 'null' or theirs -> 'row' = 'null' then '{"deleted": true}'
    else jsonb_build_object('row', jsonb_build_object('metadata', jsonb_build_object('tags', (
      select jsonb_agg(distinct tag order by tag)
      from jsonb_array_elements_text((ours #> '{row,metadata,tags}') || (theirs #> '{row,metadata,tags}')) tag
      where tag <> '${greeting}')), 'embedding', (
      select jsonb_agg(greatest(ours #> '{row,embedding}' -> i, theirs #> '{row,embedding}' -> i) order by i)
      from generate_series(0, 2) i)))
  end $$`;

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startResolving();
  await cluster.everywhere(mergeFunction('none'));
});

afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
});

describe('a resolver', () => {
  const name = 'merged';
  const resolver = 'sql:public.merge_tags';

  beforeAll(() => createResolved(cluster, name, resolver));

  test('makes one row of three concurrent ones, the same on all nodes', async () => {
    const keys = Array.from({ length: 6 }, (_, at) => `key ${at}`);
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
    for (const { state, decidedBy, attempt } of items.filter((conflict) => conflict.state !== 'superseded')) {
      expect(decidedBy).toMatch(new RegExp(`^custom:${resolver}@[0-9a-f]{12}$`));
      expect({ state, attempt }).toEqual({ state: 'resolved', attempt: null });
    }
    expect(
      new Set(items.filter((conflict) => conflict.state === 'resolved').map((conflict) => conflict.decidedBy))
        .size,
    ).toBe(1);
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
    for (const resolver of ['sql:public.none', 'sql:public.only_one', 'sql:public.no_json'])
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
    expect(await change('sql:public.none')).toMatchObject(refused);
    expect(await change('sql:public.only_one')).toMatchObject(refused);
    expect((await cluster.gateway.send('GET', '/v1/collections/changing')).body).toMatchObject({
      definition: { conflicts: { strategy: 'lww' } },
    });
    expect(await change('sql:public.merge_tags')).toMatchObject({ status: 200 });
  });
});

test('the resolver of the manual keeps the tags of both rows', async () => {
  const page = manual('docs/concepts/conflicts.md#custom-resolvers');
  await cluster.everywhere(/```sql([^`]+)```/.exec(page)![1]!);
  await createResolved(cluster, 'documented', 'sql:public.unite_tags');
  await race(cluster, 'documented', 'k', ['a', 'b']);
  await seenEverywhere(cluster, 'documented', 'k', ['a', 'b']);
});

test('another text of the resolver is another version, and records say which one decided', async () => {
  await createResolved(cluster, 'versions', 'sql:public.merge_tags');
  const decidedBy = async (key: string) => {
    await race(cluster, 'versions', key, ['n1', 'other']);
    await allResolved(cluster, 'versions');
    const { items } = await conflictsOf(cluster, 'versions', key);
    expect(items).toHaveLength(1);
    return items[0]!.decidedBy;
  };
  const first = await decidedBy('a');
  expect(await decidedBy('b')).toBe(first);
  await cluster.everywhere(mergeFunction('other'));
  const second = await decidedBy('c');
  expect(second).not.toBe(first);
  expect((await rowsOf(cluster, 'versions', 'c'))[0]!.metadata).toEqual({ tags: ['n1'] });
  await cluster.everywhere(mergeFunction('none'));
  expect(await decidedBy('d')).toBe(first);
});

describe('a resolver that fails', () => {
  beforeAll(async () => {
    await cluster.everywhere(
      `create function public.failing(ours jsonb, theirs jsonb, context jsonb) returns jsonb language plpgsql as $$
       begin
         case context ->> 'key'
           when 'throws' then raise exception 'no way';
           when 'hangs' then perform pg_sleep(60);
           when 'null' then return null;
           when 'writes' then delete from failing;
           when 'column' then return '{"row": {"nope": 1}}';
           when 'dimension' then return '{"row": {"embedding": [1, 2]}}';
           when 'finite' then return '{"row": {"embedding": [1, "NaN", 2]}}';
           when 'range' then return '{"row": {"embedding": [1e300, 1, 2]}}';
           when 'rubbish' then return '"whatever"';
           when 'key' then return '{"row": {"id": "other"}}';
           when 'skipped' then return '{"row": {"metadata": {"skip": true}}}';
         end case;
         return '"ours"';
       end $$`,
    );
    await createResolved(cluster, 'failing', 'sql:public.failing');
    await cluster.everywhere(
      `create function public.skip() returns trigger language plpgsql as 'begin return null; end';
       create trigger skip before update on failing for each row when (new.metadata ? 'skip')
         execute function public.skip()`,
    );
  });

  test.each([
    ['hangs', 'took longer than 400 ms'],
    ['column', 'a column nope'],
    ['dimension', '2 dimensions for the vector embedding, which has 3'],
    ['finite', 'finite numbers'],
    ['range', 'cannot be written'],
    ['rubbish', 'returned a string'],
    ['key', 'part of the key'],
    ['skipped', 'a trigger of the table prevents the write'],
    ['throws', 'failed: no way'],
    ['null', 'returned null'],
    ['writes', 'read-only transaction'],
  ])('%s: the conflict stays open with the reason, under the same winner everywhere', async (key, reason) => {
    const name = 'failing';
    await race(cluster, name, key, ['n1', 'n2', 'n3']);
    const items = await eventually('the reason is shown', async () => {
      const found = (await conflictsOf(cluster, name, key)).items.filter(
        (conflict) => conflict.state === 'open',
      );
      return found.length === 2 && found.every((conflict) => conflict.attempt?.error.includes(reason))
        ? found
        : null;
    });
    for (const { attempt, decidedBy } of items) {
      expect(attempt).toMatchObject({
        resolver: 'sql:public.failing',
        version: expect.stringMatching(/^[0-9a-f]{12}$/),
        node: primaryOfName(name),
      });
      expect(decidedBy).not.toMatch(/^custom:/);
    }
    await eventually('the nodes agree', async () => {
      const rows = (await rowsOf(cluster, name, key)).map((row) => JSON.stringify(row));
      return new Set(rows).size === 1 && rows[0] !== 'null';
    });
    expect(await metricOf(cluster, 'pgquorum_resolver_failures_total', name)).toBeGreaterThan(0);
  });

  test('is asked again, less and less often, and at once when its text changes', async () => {
    const tries = async () => (await conflictsOf(cluster, 'failing', 'throws')).items[0]!.attempt!.tries;
    await eventually('it was asked again', async () => (await tries()) >= 2);
    const [row] = await cluster.query<{ retry: number }>(
      primaryPlace(cluster, 'failing'),
      `select max((attempt ->> 'retryInMs')::integer) as retry
        from pgquorum.conflict where collection = 'failing' and key = 'throws'`,
    );
    expect(row!.retry).toBeGreaterThanOrEqual(2000);
    // The next retry is far in the future, so only the changed function can explain a new attempt.
    for (const place of [0, 1, 2])
      await cluster.query(
        place,
        `update pgquorum.conflict set attempt = attempt || '{"retryInMs": 300000}' where attempt is not null`,
      );
    await cluster.everywhere(mergeFunction('none').replace('merge_tags', 'failing'));
    await allResolved(cluster, 'failing');
    expect((await rowsOf(cluster, 'failing', 'throws'))[0]!.metadata).toEqual({ tags: ['n1', 'n2', 'n3'] });
  });

  test('a function that is gone is told like any failure', async () => {
    await cluster.everywhere('drop function public.failing');
    await race(cluster, 'failing', 'lost', ['n1', 'n2']);
    await eventually('the reason is shown', async () => {
      const [item] = (await conflictsOf(cluster, 'failing', 'lost')).items;
      return (
        item?.attempt?.error === 'there is no function public.failing(jsonb, jsonb, jsonb)' &&
        item.attempt.version === null
      );
    });
  });
});

test('two replicators of one node ask once, and the second goes on when the first is gone', async () => {
  await cluster.everywhere(
    `create function public.counts(ours jsonb, theirs jsonb, context jsonb) returns jsonb language sql
      return jsonb_build_object('row', jsonb_build_object('metadata', jsonb_build_object(
        'tags', ours #> '{row,metadata,tags}',
        'asked', coalesce((ours #>> '{row,metadata,asked}')::int, 0)
          + coalesce((theirs #>> '{row,metadata,asked}')::int, 0) + 1)))`,
  );
  await createResolved(cluster, 'counted', 'sql:public.counts');
  const second = cluster.program('replicator');
  await second.start();
  try {
    const asked = async (key: string) =>
      (await rowsOf(cluster, 'counted', key)).map((row) => row?.metadata.asked);
    for (let round = 0; round < 5; round++) await race(cluster, 'counted', `key ${round}`, ['n1', 'n2']);
    await allResolved(cluster, 'counted');
    for (let round = 0; round < 5; round++) expect(await asked(`key ${round}`)).toEqual([1, 1, 1]);
    const places = await Promise.all(
      [0, 1, 2].map((place) =>
        cluster.query(
          place,
          `select count(*)::integer as held from pg_stat_activity where application_name = 'pgquorum resolvers'
            and datname = current_database()`,
        ),
      ),
    );
    expect(places.flat()).toEqual([{ held: 1 }, { held: 1 }, { held: 1 }]);

    await cluster.replicator.stop();
    await race(cluster, 'counted', 'after', ['n1', 'n2']);
    await allResolved(cluster, 'counted');
    expect(await asked('after')).toEqual([1, 1, 1]);
  } finally {
    await second.stop();
  }
});

const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable')
  process.stderr.write(`skipped: custom resolvers with Kafka (${kafka.reason})\n`);

(kafka.kind === 'available' ? test : test.skip)(
  'with Kafka as the change log nodes agree on what the resolver makes',
  async () => {
    await using kafkaCluster = await startResolving('kafka');
    await kafkaCluster.everywhere(mergeFunction('none'));
    await createResolved(kafkaCluster, 'docs', 'sql:public.merge_tags');
    for (let round = 0; round < 5; round++)
      await race(kafkaCluster, 'docs', `key ${round}`, ['n1', 'n2', 'n3']);
    await allResolved(kafkaCluster, 'docs');
    for (let round = 0; round < 5; round++)
      expect((await rowsOf(kafkaCluster, 'docs', `key ${round}`)).map((row) => row?.metadata.tags)).toEqual(
        [0, 1, 2].map(() => ['n1', 'n2', 'n3']),
      );
  },
);
