/**
 * On three nodes, the increments of requests are compacted ("folded") into the counters of the nodes. At every moment
 * each increment counts exactly once, wherever and whenever its request is repeated.
 */
import { randomUUID } from 'node:crypto';
import { expect, test } from '@jest/globals';
import type { ConflictRules } from '#core/tables/conflict-rules.ts';
import { installStatements } from '#core/tables/install.ts';
import { CounterCompactor } from '#core/replication/folding/compactor.pg.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const conflicts: ConflictRules = { strategy: 'crdt', crdt: { views: 'g-counter', stock: 'pn-counter' } };
const places = [0, 1, 2];

class Compactors implements AsyncDisposable {
  readonly #all: CounterCompactor[];

  constructor(cluster: Cluster) {
    this.#all = cluster.numbered.map(
      (node) => new CounterCompactor({ node, nodes: cluster.numbered, pageKeys: 4 }),
    );
  }

  /** Runs one pass on each node, and returns how many keys were folded. */
  async pass(): Promise<number> {
    let folded = 0;
    for (const compactor of this.#all) folded += (await compactor.pass()).folded;
    return folded;
  }

  at = (place: number): CounterCompactor => this.#all[place]!;

  async [Symbol.asyncDispose](): Promise<void> {
    for (const compactor of this.#all) await compactor.close();
  }
}

async function openCluster(keys: number): Promise<Cluster> {
  const cluster = await startCluster({ count: 3, started: 'nodes' });
  await cluster.create('docs', { conflicts });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(0, $1) i`, [
    keys - 1,
  ]);
  cluster.edges.startAll();
  await settled(cluster);
  return cluster;
}

const settled = async (cluster: Cluster) => {
  for (let round = 0; round < 2; round += 1) await cluster.edges.applied();
};

const count = async (
  cluster: Cluster,
  place: number,
  operation: { key: string; stock: number; request: string },
): Promise<boolean> =>
  (
    await cluster.query<{ repeated: boolean }>(
      place,
      `select repeated from pgquorum.crdt_change('docs', $1, jsonb_build_object('stock', jsonb_build_object(case
        when $2 < 0 then 'decrement' else 'increment' end, abs($2::int)), 'views', '{"increment": 1}'::jsonb), $3)`,
      [operation.key, operation.stock, operation.request],
    )
  )[0]!.repeated;

const valuesOf = async (cluster: Cluster, place: number) =>
  Object.fromEntries(
    (
      await cluster.query<{ id: string; crdt: { stock: number; views: number } }>(
        place,
        `select id, pgquorum.crdt_get('docs', id) as crdt from docs`,
      )
    ).map((row) => [row.id, row.crdt]),
  );

const unfolded = async (cluster: Cluster, place: number): Promise<number> =>
  (
    await cluster.query<{ n: number }>(
      place,
      `select count(*)::int as n from pgquorum.version_docs v, jsonb_each(v.crdt) l, jsonb_each(l.value -> 'k')`,
    )
  )[0]!.n;

const listed = async (cluster: Cluster, place: number): Promise<number> =>
  (await cluster.query<{ n: number }>(place, 'select count(*)::int as n from pgquorum.unfolded'))[0]!.n;

const foldAll = (cluster: Cluster, compactors: Compactors) =>
  eventually('all is folded everywhere', async () => {
    await compactors.pass();
    const left = await Promise.all(
      places.flatMap((place) => [unfolded(cluster, place), listed(cluster, place)]),
    );
    return left.every((n) => n === 0);
  });

const expectAlike = async (cluster: Cluster) => {
  await settled(cluster);
  const [first, ...others] = await cluster.states('docs');
  for (const other of others) expect(other).toEqual(first);
};

test('increments are folded while others are made and repeated, and each counts once at every look', async () => {
  await using cluster = await openCluster(6);
  await using compactors = new Compactors(cluster);
  const made: { key: string; stock: number; request: string }[] = [];
  const expected: Record<string, { stock: number; views: number }> = {};
  for (let at = 0; at < 6; at += 1) expected[`k${at}`] = { stock: 0, views: 0 };
  let folded = 0;
  for (let round = 0; round < 12; round += 1) {
    // Each request goes to one node, every third one to two nodes at once. Old requests are repeated on any node.
    await Promise.all(
      places.map(async (place) => {
        const increment = {
          key: `k${(round + place) % 6}`,
          stock: place === 1 ? -2 : 3,
          request: randomUUID(),
        };
        made.push(increment);
        expected[increment.key] = {
          stock: expected[increment.key]!.stock + increment.stock,
          views: expected[increment.key]!.views + 1,
        };
        const on = round % 3 === 0 ? [place, (place + 1) % 3] : [place];
        await Promise.all(on.map((where) => count(cluster, where, increment)));
      }),
    );
    const old = made[(round * 5) % made.length]!;
    await Promise.all(places.map((place) => count(cluster, place, old)));
    folded += await compactors.pass();
    if (round % 4 === 3) {
      await settled(cluster);
      for (const place of places) expect(await valuesOf(cluster, place)).toEqual(expected);
    }
  }
  // Some keys were folded while the requests ran, not only at the end.
  expect(folded).toBeGreaterThan(0);
  await foldAll(cluster, compactors);
  for (const place of places) expect(await valuesOf(cluster, place)).toEqual(expected);
  for (const increment of made)
    for (const place of places)
      expect([increment, place, await count(cluster, place, increment)]).toEqual([increment, place, true]);
  await settled(cluster);
  for (const place of places) expect(await valuesOf(cluster, place)).toEqual(expected);
  await expectAlike(cluster);
});

test('nothing is folded while a node is away, and a request that it accepted meanwhile counts once', async () => {
  await using cluster = await openCluster(2);
  await using compactors = new Compactors(cluster);
  const both = { key: 'k0', stock: 5, request: randomUUID() };
  await cluster.edges.stop();
  await count(cluster, 0, both);
  // The first two nodes receive each other's changes. The third node is disconnected and gets the same request.
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  await settled(cluster);
  for (let pass = 0; pass < 3; pass += 1) expect(await compactors.pass()).toBe(0);
  expect(await count(cluster, 2, both)).toBe(false);
  // The third node receives the changes of the others, but they do not receive its changes.
  cluster.edges.start(0, 2);
  cluster.edges.start(1, 2);
  await settled(cluster);
  for (let pass = 0; pass < 3; pass += 1) expect(await compactors.pass()).toBe(0);
  expect(await unfolded(cluster, 0)).toBe(1);
  cluster.edges.start(2, 0);
  cluster.edges.start(2, 1);
  await foldAll(cluster, compactors);
  for (const place of places) {
    expect(await count(cluster, place, both)).toBe(true);
    expect(await valuesOf(cluster, place)).toEqual({
      k0: { stock: 5, views: 1 },
      k1: { stock: 0, views: 0 },
    });
  }
  await expectAlike(cluster);
});

test('what a node has parked it has not seen, whatever its progress says', async () => {
  await using cluster = await openCluster(2);
  await using compactors = new Compactors(cluster);
  const increment = { key: 'k0', stock: 1, request: randomUUID() };
  // The second node can apply the change, the third one cannot.
  for (const place of [0, 1]) await cluster.query(place, 'alter table docs add lang text');
  await cluster.query(0, `update docs set lang = 'en' where id = 'k0'`);
  await count(cluster, 0, increment);
  await cluster.edges.caughtUp();
  expect(await cluster.query(2, 'select from pgquorum.parked')).not.toEqual([]);
  for (let pass = 0; pass < 3; pass += 1) expect(await compactors.pass()).toBe(0);
  expect(await count(cluster, 2, increment)).toBe(false);
  await cluster.query(2, 'alter table docs add lang text');
  await foldAll(cluster, compactors);
  await expectAlike(cluster);
  for (const place of places) expect((await valuesOf(cluster, place))['k0']).toEqual({ stock: 1, views: 1 });
});

test('a key that someone has locked is left alone, waited for shortly, and folded once it is free', async () => {
  await using cluster = await openCluster(2);
  await using compactors = new Compactors(cluster);
  for (const key of ['k0', 'k1']) await count(cluster, 0, { key, stock: 1, request: randomUUID() });
  await settled(cluster);
  const user = await cluster.session(0);
  await user.query('begin');
  await user.query(`select from docs where id = 'k0' for update`);
  expect((await compactors.at(0).pass()).folded).toBe(1);
  expect(await unfolded(cluster, 0)).toBe(1);
  await user.query('commit');
  await foldAll(cluster, compactors);
});

test('increments that come one by one are folded over the same connections', async () => {
  await using cluster = await openCluster(1);
  await using compactors = new Compactors(cluster);
  const sessionsAfterOneMore = async () => {
    await count(cluster, 0, { key: 'k0', stock: 1, request: randomUUID() });
    await settled(cluster);
    await foldAll(cluster, compactors);
    await compactors.pass();
    return cluster.query(
      1,
      `select pid from pg_stat_activity where datname = current_database() and application_name = 'pgquorum folding'`,
    );
  };
  const first = await sessionsAfterOneMore();
  // One of the sessions belongs to the compactor of n2 itself. The others come from the compactors of other nodes.
  expect(first.length).toBeGreaterThan(1);
  expect(await sessionsAfterOneMore()).toEqual(expect.arrayContaining(first));
});

test('a deleted row is left alone; restored, it is folded and counts what it counted', async () => {
  await using cluster = await openCluster(1);
  await using compactors = new Compactors(cluster);
  await count(cluster, 0, { key: 'k0', stock: 4, request: randomUUID() });
  await settled(cluster);
  await cluster.query(1, 'delete from docs');
  await settled(cluster);
  for (let pass = 0; pass < 2; pass += 1) expect(await compactors.pass()).toBe(0);
  const user = await cluster.session(2);
  await user.query('begin');
  await user.query(`set local pgquorum.revive = 'on'`);
  await user.query(`insert into docs values ('k0', '[1,2,3]')`);
  await user.query('commit');
  await settled(cluster);
  await foldAll(cluster, compactors);
  for (const place of places) expect((await valuesOf(cluster, place))['k0']).toEqual({ stock: 4, views: 1 });
});

test('a sequence that has gone back gives folds a dot of their own all the same', async () => {
  await using cluster = await openCluster(1);
  await using compactors = new Compactors(cluster);
  await count(cluster, 0, { key: 'k0', stock: 4, request: randomUUID() });
  await settled(cluster);
  const number = cluster.numbered[0]!.number;
  const [before] = await cluster.query<{ own: number }>(
    0,
    `select (coalesce(seen, clock) ->> '${number}')::int as own from pgquorum.version_docs`,
  );
  await cluster.query(0, `select setval('pgquorum.dot', 1)`);
  expect((await compactors.at(0).pass()).folded).toBe(1);
  await settled(cluster);
  for (const place of places) {
    const rows = await cluster.query<{ own: number }>(
      place,
      `select (coalesce(seen, clock) ->> '${number}')::int as own from pgquorum.version_docs`,
    );
    expect(rows[0]!.own).toBeGreaterThan(before!.own);
    expect(await unfolded(cluster, place)).toBe(0);
  }
  await expectAlike(cluster);
});

test('keys of several columns, of types other than text, are found', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const key = [
    { name: 'day', type: 'date' },
    { name: 'raw', type: 'bytea' },
    { name: 'Part', type: 'integer' },
  ];
  const attached = { embedding: 'embedding', metadata: null, updatedAt: null };
  const table = { collection: 'pairs', schema: 'public', table: 'pairs', key, shards: 8, attached };
  await cluster.everywhere(
    `create table public.pairs (day date, raw bytea, "Part" int, embedding vector(3), primary key (day, raw, "Part"))`,
  );
  for (const statement of installStatements(table, { ...testDefinition, conflicts }, 'pgquorum', 0))
    await cluster.everywhere(statement);
  await cluster.query(
    0,
    `insert into pairs select '2026-01-31', '\\x00ff5c', i, '[1,2,3]' from generate_series(-1, 1) i`,
  );
  cluster.edges.startAll();
  for (const part of [-1, 0, 1])
    await cluster.query(0, `select pgquorum.crdt_change('pairs', $1, '{"stock": {"increment": 2}}', $2)`, [
      JSON.stringify(['2026-01-31', '\\x00ff5c', String(part)]),
      randomUUID(),
    ]);
  await settled(cluster);
  await using compactors = new Compactors(cluster);
  expect(await compactors.pass()).toBe(3);
  await settled(cluster);
  const cells = `select v."Part"::int as part,
      l.value -> 'f' -> 'stock' -> 'p' -> '${cluster.numbered[0]!.number}' as cell
    from pgquorum.version_pairs v, jsonb_each(v.crdt) l order by 1`;
  for (const place of [0, 1])
    expect(await cluster.query(place, cells)).toEqual([-1, 0, 1].map((part) => ({ part, cell: [2, 0] })));
});
