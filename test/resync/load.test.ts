/** A node that lacks most keys bulk-loads them with a binary COPY. The result must be the same as with a merge. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { StatePlace } from '#core/model/changes/change.ts';
import type { CopyStep } from '#core/replication/copy/copy.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import { copying } from '#testing/copier.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const keys = 1500;
/** The size of a batch that is merged. A step with more keys than this was a bulk load. */
const batchRows = 10;
const start = { shard: 0, after: null };

let cluster: Cluster;
beforeAll(
  async () => void (cluster = await startCluster({ count: 3, major: [18, 16, 16], started: 'nodes' })),
);
afterAll(() => cluster?.[Symbol.asyncDispose]());

async function create(name: string, count = keys): Promise<void> {
  await cluster.create(name);
  await cluster.query(
    0,
    `insert into ${name} select 'k''\\' || i, array[i, 2, 3]::vector, jsonb_build_object('n', i)
      from generate_series(1, ${count}) i; delete from ${name} where (metadata ->> 'n')::int % 9 = 0`,
  );
}

interface Copy {
  readonly source?: number;
  readonly target?: number;
  /** The URL by which the source is reached. */
  readonly url?: string;
  readonly from?: StatePlace;
  /** The batch size. If one batch holds all keys, they are merged and nothing is bulk-loaded. */
  readonly rows?: number;
  /** The copy ends if this returns true. */
  readonly onStep?: (step: CopyStep) => Promise<unknown> | boolean;
}

async function copy(
  name: string,
  { source = 0, target = 1, url, from = start, rows = batchRows, onStep }: Copy = {},
) {
  const node = cluster.numbered[source]!;
  const options = {
    cluster: cluster.name,
    source: { ...node, address: { ...node.address, url: url ?? node.address.url } },
    target: cluster.numbered[target]!,
    logger: listeningLogger().logger,
    signal: new AbortController().signal,
    limit: { rows, bytes: 1 << 23 },
  };
  const steps: CopyStep[] = [];
  for await (const step of copying(options, (nodeCopy) => nodeCopy.from(name, from))) {
    steps.push(step);
    if ((await onStep?.(step)) === true) break;
  }
  const loaded = steps.reduce((sum, { read }) => sum + (read > rows ? read : 0), 0);
  return { loaded, next: steps.at(-1)!.next, rowless: steps.flatMap(({ rowless }) => rowless) };
}

const stateOf = (place: number, name: string) =>
  Promise.all(
    [
      `select t::text from ${name} t order by t.id`,
      `select v::text from pgquorum.version_${name} v order by v.id`,
      `select id, state, loser_row from pgquorum.conflict where collection = '${name}' order by id`,
      `select key, request, origin, counter, hlc, clock, came_superseded from pgquorum.request
        where collection = '${name}'
        order by 1, 2`,
    ].map((text) => cluster.query(place, text)),
  );

/** Copies the collection to the third node by merges alone. The second node must have the same state. */
async function expectAsMerged(name: string): Promise<void> {
  expect(await copy(name, { target: 2, rows: 2 * keys })).toMatchObject({ loaded: 0 });
  expect(await stateOf(1, name)).toEqual(await stateOf(2, name));
}

test('rows, tombstones, requests and conflict records arrive as by a merge, also after an interruption', async () => {
  await create('docs');
  await cluster.query(
    2,
    `insert into docs select 'k''\\' || i, '[9,9,9]' from generate_series(1, ${keys}, 40) i`,
  );
  await copy('docs', { source: 2, target: 0 });
  await cluster.query(
    2,
    `begin; set local pgquorum.apply = on; delete from docs; delete from pgquorum.version_docs; commit`,
  );
  for (const request of ['8', '9'])
    await cluster.query(
      0,
      `begin; set local pgquorum.request = '0000000${request}-0000-8000-8000-000000000000';
       update docs set embedding = '[4,5,6]' where (metadata ->> 'n')::int % 7 = 0; commit`,
    );
  const first = await copy('docs', { onStep: ({ read }) => read > batchRows });
  const rest = await copy('docs', { from: first.next! });
  expect(rest.loaded).toBeGreaterThan(keys / 2);
  const [, , conflicts, requests] = await stateOf(1, 'docs');
  expect(Math.min(conflicts!.length, requests!.length)).toBeGreaterThan(20);
  await expectAsMerged('docs');
});

test('a far source is merged, because each page of a bulk load waits for many round trips', async () => {
  // A bulk load could begin only after the 20 batches that are read ahead. These rows make 30.
  await create('far', 600);
  await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
  regions.shape({ roundTripMs: 100 });
  const { url } = regions.seenFrom('n2')[0]!;
  const copied = await copy('far', { url, rows: 20, onStep: ({ read }) => read > 20 });
  expect(copied).toMatchObject({ loaded: 0, next: null });
  await expectAsMerged('far');
});

test('keys that the target has, or gets meanwhile, are merged and not replaced', async () => {
  await create('written');
  let written = 0;
  const write = () =>
    cluster.query(1, `insert into written values ('k''\\' || $1, '[7,7,7]') on conflict do nothing`, [
      (written += 37) % keys,
    ]);
  const stop = new AbortController();
  const writing = (async () => {
    for (let times = 0; times < 150 && !stop.signal.aborted; times++) await write();
  })();
  const { loaded } = await copy('written').finally(() => stop.abort());
  await writing;
  expect(loaded).toBeGreaterThan(keys / 4);
  await copy('written', { source: 1, target: 0, rows: 2 * keys });
  const there = await stateOf(0, 'written');
  const here = await stateOf(1, 'written');
  expect([here[0], here[2]]).toEqual([there[0], there[2]]);
  expect(here[1]).toHaveLength(there[1]!.length);
  expect(await cluster.query(1, `select from written where embedding = '[7,7,7]'`)).not.toEqual([]);
});

test('a key that is locked on the target refuses its page, and the copy goes on', async () => {
  await create('locked');
  const [last] = await cluster.query<{ id: string }>(
    0,
    'select id from pgquorum.version_locked where not deleted order by shard desc, id desc',
  );
  const user = await cluster.session(1);
  await user.query('begin');
  await user.query(`insert into locked (id) values ($1)`, [last!.id]);
  const isWaiting = `select from pg_stat_activity where wait_event = 'transactionid' and query like 'copy %locked%'`;
  const ending = eventually('the load waits', async () => (await cluster.query(1, isWaiting)).length > 0, {
    everyMs: 20,
  });
  await Promise.all([copy('locked'), ending.then(() => user.query('commit'))]);
  expect(await cluster.query(1, 'select from pgquorum.version_locked')).toHaveLength(keys);
  expect(await cluster.query(1, `select key from pgquorum.conflict where collection = 'locked'`)).toEqual([
    { key: last!.id },
  ]);
});

test('a version whose row was deleted without triggers is not copied', async () => {
  await create('rowless');
  await cluster.query(
    0,
    `begin; set local pgquorum.apply = on; delete from rowless where metadata ->> 'n' like '%00'; commit`,
  );
  expect((await copy('rowless')).rowless).toHaveLength(14);
  await expectAsMerged('rowless');
});

test('a row without a version does not stay beside a tombstone', async () => {
  await create('hidden');
  const [last] = await cluster.query<{ id: string }>(
    0,
    'select id from pgquorum.version_hidden where deleted order by shard desc, id desc',
  );
  const user = await cluster.session(1);
  await user.query('set pgquorum.apply = on');
  await user.query('insert into hidden (id) values ($1)', [last!.id]);
  expect((await copy('hidden')).loaded).toBeGreaterThan(0);
  expect(
    await cluster.query(1, 'select from hidden join pgquorum.version_hidden v using (id) where v.deleted'),
  ).toEqual([]);
});

test.each([
  [
    'purged',
    `insert into pgquorum.horizon (collection, shard, hlc, clock)
      select 'purged', s, 1, '{"9": 1}' from generate_series(0, 7) s`,
  ],
  ['widened', 'alter table widened add column more integer default 5'],
  [
    'triggered',
    `create function keep() returns trigger language plpgsql as 'begin return new; end';
     create trigger keep before insert on triggered for each row execute function keep();
     alter table triggered enable always trigger keep`,
  ],
])('nothing is loaded into a table that is %s', async (name, change) => {
  await create(name, 300);
  expect((await copy(name, { target: 2 })).loaded).toBeGreaterThan(0);
  await cluster.query(1, change);
  expect(await copy(name)).toMatchObject({ loaded: 0, next: null });
});
