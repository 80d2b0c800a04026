/** The usual batch is applied in one pipeline, and the result is that of `mergeStates`. */
import { randomBytes, randomUUID } from 'node:crypto';
import { afterAll, beforeAll, beforeEach, expect, jest, test } from '@jest/globals';
import * as fc from 'fast-check';
import type { WriteChange } from '#core/model/changes/change.ts';
import { sameClock } from '#core/model/clocks/clock.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { play, type History, type Row } from '#core/model/versioning/key-history.testing.ts';
import { deltaState, mergeStates, type KeyState, type Stamped } from '#core/model/versioning/merge.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { applyOnFastPath } from '#core/replication/apply/transaction/fast-path.pg.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { histories } from '#testing/variables.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { changeOf, ApplyScene, originNumber } from './apply-scene.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
});
beforeEach(() => cluster.query(0, 'delete from pgquorum.progress'));
afterAll(() => cluster[Symbol.asyncDispose]());

const progressAt = (position: bigint) => ({
  origin: originNumber,
  log: 'wal',
  watermark: { position, commitLsn: position, commitTimeMs: 1, changes: 1 },
});
const withoutBase = ({ base: _, ...change }: WriteChange): WriteChange => change;
const numbered = (count: number): string[] => Array.from({ length: count }, (_, at) => `n${at}`);

test('the usual batch and its progress take one round trip and five statements; a large one uses copy', async () => {
  const { url } = cluster.nodes[0]!;
  await using proxy = await FaultProxy.beforeUrl(url);
  await using scene = await ApplyScene.on(cluster, proxy.through(url));
  await scene.keepDefinition();
  await scene.apply(['a', 'b', 'c'].map((key) => scene.write(key, { vector: 1, note: 'first' })));
  const query = jest.spyOn(scene.session.client, 'query');
  let position = 0n;
  const costOf = async (changes: readonly WriteChange[]) => {
    query.mockClear();
    proxy.clearTraffic();
    const { path } = await scene.apply(changes, { progress: progressAt((position += 1n)) });
    const texts = query.mock.calls.map(([statement]) => (statement as unknown as { text: string }).text);
    const copies = texts.filter((text) => text.startsWith('copy')).length;
    return { path, statements: texts.length, copies, roundTrips: proxy.traffic.get(scene.name)!.roundTrips };
  };
  const usual = { path: 'fast', statements: 5, copies: 0, roundTrips: 1 };
  expect(await costOf([scene.write('d', { vector: 2, note: 'new' }, randomUUID())])).toEqual(usual);
  expect(await costOf([scene.write('d', { note: 'delta' })])).toEqual(usual);
  const mixed = [
    scene.write('a'),
    scene.write('b', { vector: 3, note: 'whole' }),
    scene.write('b', { note: 'then a delta' }),
    scene.write('c', { note: 'one' }),
    scene.write('c', { note: 'two' }),
    scene.write('e', { vector: 4, note: 'short-lived' }),
    scene.write('e'),
    scene.write('f', { vector: 5, note: 'new' }),
  ];
  expect(await costOf(mixed)).toEqual(usual);
  expect(await scene.rows()).toEqual(['b 3 then a delta', 'c 1 two', 'd 2 delta', 'f 5 new']);
  const long = await costOf([withoutBase(scene.write('a', { vector: 6, note: 'back' }))]);
  expect(long).toMatchObject({ path: 'slow', roundTrips: 2 });
  const many = numbered(40).map((key) => scene.write(key, { vector: 7, note: 'many' }));
  expect(await costOf([...many, scene.write('f')])).toMatchObject({ path: 'fast', statements: 7, copies: 2 });
  expect(await scene.rows()).toHaveLength(44);
  expect(await scene.query('select position::int from pgquorum.progress')).toEqual([{ position: 5 }]);
  expect(scene.errors).toEqual([]);
});

test('a delta leaves the stored value of an unchanged column where it is', async () => {
  await using scene = await ApplyScene.on(cluster);
  await scene.apply([scene.write('a', { vector: 1, note: 'first' })]);
  const query = jest.spyOn(scene.session.client, 'query');
  expect((await scene.apply([scene.write('a', { note: 'second' })])).path).toBe('fast');
  for (const [statement] of query.mock.calls)
    expect((statement as unknown as { text: string }).text).not.toContain('embedding');
  expect(await scene.rows()).toEqual(['a 1 second']);
});

test('requests are remembered as on the slow path, and writes from a gateway cause no error', async () => {
  await using short = await ApplyScene.on(cluster);
  await using long = await ApplyScene.on(cluster);
  const ids = numbered(30).map((_, at) => (at % 3 === 0 ? keyedRequestId(randomBytes(16)) : randomUUID()));
  for (const scene of [short, long]) {
    let used = 0;
    const write = (key: string) => scene.write(key, { vector: used, note: key }, ids[used++]!);
    const apply = (changes: WriteChange[]) =>
      scene.apply(scene === long ? changes.map(withoutBase) : changes);
    await apply(['keyed', 'plain', 'halfway'].map(write));
    const [known, overwritten, newer] = ['known', 'overwritten', 'overwritten'].map(write);
    const halfway = ['halfway', 'halfway'].map(write);
    await scene.apply([known!, newer!, halfway[0]!].map(withoutBase));
    const counts = await apply([known!, overwritten!, ...halfway, ...['twice', 'twice', 'plain'].map(write)]);
    expect(counts).toMatchObject({ path: scene === long ? 'slow' : 'fast', written: 3, skipped: 2 });
    expect(scene.errors).toEqual([]);
  }
  const requests = (scene: ApplyScene) =>
    scene.query(
      'select key, request, counter from pgquorum.request where collection = $name order by counter',
    );
  expect((await requests(long)).length).toBeGreaterThanOrEqual(4);
  expect(await requests(short)).toEqual(await requests(long));
  expect(await short.rows()).toEqual(await long.rows());
});

test('a batch that waits for its turn shows nothing before it, and nothing if the turn never comes', async () => {
  await using scene = await ApplyScene.on(cluster);
  const changes = [scene.write('a', { vector: 1, note: 'first' })];
  const shown = async () => [
    ...(await scene.rows()),
    ...(await scene.query('select from pgquorum.progress')),
  ];
  const progress = progressAt(1n);
  await expect(
    scene.apply(changes, { progress, turn: () => Promise.reject(new Error('no turn')) }),
  ).rejects.toThrow('no turn');
  const turn = jest.fn(async () => expect(await shown()).toEqual([]));
  expect((await scene.apply(changes, { progress, turn })).path).toBe('fast');
  expect(turn).toHaveBeenCalledTimes(1);
  expect(await shown()).toHaveLength(2);
});

test('a refused batch takes the slow path, and further conflicts do not each cause a refusal', async () => {
  await using scene = await ApplyScene.on(cluster);
  await scene.query(`insert into $rows select 'n' || i, '[0,0,0]' from generate_series(0, 19) i`);
  // After a refusal, the fast path pauses. Freeze the clock, so that the first pause does not end on a slow machine.
  const now = jest.spyOn(performance, 'now').mockReturnValue(performance.now());
  try {
    const found = [];
    for (const key of numbered(20))
      found.push(
        await scene.apply([scene.write(key, { vector: 1, note: 'theirs' })], { progress: progressAt(1n) }),
      );
    expect(found.map(({ path }) => path)).toEqual(['refused', ...numbered(19).map(() => 'slow')]);
    expect(found.map(({ conflicts }) => conflicts)).toEqual(found.map(() => 1));
    expect(scene.refusals).toHaveLength(1);
    expect(scene.errors).toEqual([]);
    expect(await scene.query('select changes::int from pgquorum.progress')).toEqual([{ changes: 20 }]);
    now.mockReturnValue(performance.now() + 1000);
    expect((await scene.apply([scene.write('new', { vector: 1, note: 'new' })])).path).toBe('fast');
  } finally {
    now.mockRestore();
  }
});

test('a refusal in the last collection takes back the first, without an error', async () => {
  await using first = await ApplyScene.on(cluster);
  await using last = await ApplyScene.on(cluster);
  await last.query(`insert into $rows values ('a', '[0,0,0]')`);
  const changes = [first, last].map((scene) => scene.write('a', { vector: 1, note: 'theirs' }));
  const turn = jest.fn(() => Promise.resolve());
  for (const more of [{}, { turn }]) {
    // The fast path pauses after a refusal. Advance the clock beyond that pause.
    using _ = jest
      .spyOn(performance, 'now')
      .mockReturnValue(performance.now() + first.refusals.length * 60_000);
    const request = { changes, lockTimeoutMs: 300_000, flushedLater: false, ...more };
    expect(await applyOnFastPath(first.session, request)).toBe('refused');
    // If the pipeline had left its transaction open, this would commit its writes.
    await first.session.client.query('begin; commit');
    expect([await first.rows(), await last.rows()]).toEqual([[], ['a 0']]);
  }
  expect(turn).not.toHaveBeenCalled();
  expect(first.refusals).toEqual([expect.stringContaining(last.name), expect.stringContaining(last.name)]);
  expect(first.errors).toEqual([]);
});

test('a refusal is an error in a transaction whose commit it cannot prevent', async () => {
  await expect(cluster.query(0, `select pgquorum.refuse_commit('a test')`)).rejects.toMatchObject({
    code: 'PQ050',
  });
});

test('a table with a trigger, and a shard that the node does not hold, cause no error', async () => {
  await using scene = await ApplyScene.on(cluster);
  await scene.query(`update pgquorum.shard_role set role = 'none' where collection = $name and shard = 1`);
  const elsewhere = { ...scene.write('b', { vector: 1, note: 'b' }), shard: 1 } as WriteChange;
  const counts = await scene.apply([scene.write('a', { vector: 1, note: 'a' }), elsewhere]);
  expect(counts).toMatchObject({ path: 'fast', written: 1, skipped: 1 });
  await scene.query(`create trigger users before update on $rows for each row
    execute function suppress_redundant_updates_trigger(); alter table $rows enable always trigger users`);
  scene.session.catalog.forgetAll();
  expect((await scene.apply([scene.write('a', { vector: 2, note: 'a' })])).path).toBe('slow');
  expect(await scene.rows()).toEqual(['a 2 a']);
  expect(scene.errors).toEqual([]);
});

test('a table with a unique column and an array takes the fast path too', async () => {
  await using scene = await ApplyScene.on(cluster);
  await scene.query('alter table $rows add unique (metadata), add column tags text[]');
  const table = {
    ...scene.image,
    columns: [...scene.image.columns, { name: 'tags', type: '_text', isKey: false }],
  };
  const { tags } = (await scene.query<{ tags: Buffer }>(`select array_send(array['x', 'y']) as tags`))[0]!;
  const write = (key: string, note: string): WriteChange => {
    const change = scene.write(key, { vector: 1, note });
    return { ...change, row: { table, values: [...change.row!.values, tags] } };
  };
  const batches = [
    [write('a', 'one'), write('b', 'two'), scene.write('b')],
    [write('c', 'one'), write('a', 'three'), write('b', 'two')],
  ];
  for (const batch of batches) expect((await scene.apply(batch)).path).toBe('fast');
  expect(await scene.rows()).toEqual(['a 1 three', 'b 1 two', 'c 1 one']);
  expect(await scene.query('select distinct tags from $rows')).toEqual([{ tags: ['x', 'y'] }]);
});

const node = fc.nat({ max: 2 });
const steps = fc.array(
  fc.oneof(
    fc.record({
      kind: fc.constant('write' as const),
      node,
      nowMs: fc.nat({ max: 6 }),
      deleted: fc.constantFrom(false, false, true),
      request: fc.constant(null),
    }),
    fc.record({ kind: fc.constantFrom('deliver' as const, 'whole' as const), from: node, to: node }),
  ),
  { minLength: 4, maxLength: 24, size: 'max' },
);

const baseOf = ({ replaced, writes }: History, write: Stamped<Row>) =>
  replaced[writes.findIndex(({ row }) => row === write.row)]!.old.winner;

/** Two of three updates leave the vector as it is. */
function isDelta(history: History, write: Stamped<Row>): boolean {
  return baseOf(history, write)?.version.deleted === false && write.version.dot.counter % 3 > 0;
}

const vectorOf = (history: History, write: Stamped<Row>): number =>
  isDelta(history, write) ? vectorOf(history, baseOf(history, write)!) : write.version.dot.counter;

/** The state of a key as the tables must store it. `seen` is null unless a loser makes it differ from the clock. */
function stored(history: History, { winner, seen, losers }: KeyState<Row>) {
  if (winner === null) return [];
  const { dot, hlc, clock, deleted } = winner.version;
  const [vector, note] = deleted ? [null, null] : [vectorOf(history, winner), winner.row];
  const more = sameClock(seen, clock) ? null : seen;
  return [{ ...dot, hlc: Number(hlc), clock, seen: more, deleted, vector, note, losers: losers.length }];
}

const storeSql = `with version as (
    insert into $versions (id, hlc, origin, counter, clock, seen, deleted, applied, shard)
    select $1, s.hlc, s.origin, s.counter, s.clock, s.seen, s.deleted, true, 0
    from jsonb_populate_recordset(null::$versions, $2) s)
  insert into $rows select $1, array[s.vector, 0, 0]::vector, jsonb_build_object('note', s.note)
  from jsonb_to_recordset($2) s(vector int, note text) where s.vector is not null`;
const readSql = `select v.origin, v.counter::int, v.hlc::int, v.clock, v.seen, v.deleted, 0 as losers,
    (t.embedding::real[])[1] as vector, t.metadata ->> 'note' as note
  from $versions v left join $rows t using (id) where id = $1`;

test('wherever the fast path applies, its result is that of mergeStates', async () => {
  await using scene = await ApplyScene.on(cluster);
  const writer = await cluster.session(0, { options: '-c pgquorum.apply=on -c synchronous_commit=off' });
  const outcomes = { written: 0, skipped: 0, refused: 0, unfit: 0 };
  // The fast path pauses after a refusal. Each case begins an hour after the one before, so that the pause is over.
  const now = jest.spyOn(performance, 'now').mockReturnValue(performance.now());
  await scene.keepDefinition();
  let cases = 0;
  const property = fc.property(
    steps,
    fc.nat(),
    fc.nat(),
    fc.nat({ max: 2 }),
    async (list, from, at, more) => {
      const history = play(3, list);
      fc.pre(history.writes.length > 0);
      const first = from % history.writes.length;
      const { origin } = history.writes[first]!.version.dot;
      const writes = history.writes
        .slice(first)
        .filter(({ version }) => version.dot.origin === origin)
        .slice(0, more + 1);
      const local = at % 3 === 0 ? history.replaced[first]!.old : history.states[at % history.states.length]!;
      const key = `k${(cases += 1)}`;
      await writer.query(scene.sql(storeSql), [key, JSON.stringify(stored(history, local))]);
      const changes = writes.map((write): WriteChange => {
        const vector = isDelta(history, write) ? undefined : vectorOf(history, write);
        const base = baseOf(history, write);
        const change = changeOf(scene.image, key, write.version, { vector, note: write.row });
        return { ...change, base: base && { dot: base.version.dot } };
      });
      now.mockReturnValue(performance.now() + 3_600_000);
      const request = { changes, lockTimeoutMs: 1000, flushedLater: true };
      const outcome = await applyOnFastPath(scene.session, request);
      const found = await scene.query(readSql, [key]);
      if (typeof outcome === 'string') {
        outcomes[outcome] += 1;
        expect(found).toEqual(stored(history, { ...local, losers: [] }));
        return;
      }
      outcomes[outcome.written > 0 ? 'written' : 'skipped'] += 1;
      let merged = local;
      for (const write of writes) {
        merged = mergeStates(merged, deltaState(write));
        expect(merged.losers.map(({ version }) => dotText(version.dot))).toEqual([]);
      }
      expect(found).toEqual(stored(history, merged));
    },
  );
  await fc
    .assert(property, { numRuns: histories(1000), endOnFailure: true })
    .finally(() => now.mockRestore());
  for (const kind of ['written', 'skipped', 'refused'] as const) expect(outcomes[kind]).toBeGreaterThan(0);
});
