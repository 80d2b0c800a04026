/**
 * A delta is an update that leaves out long values that did not change. These tests pass the changes from node to node
 * by hand, so they control the order of arrival. They compare rows, because a wrong delta leaves the versions equal.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { changeBytes, type WriteChange } from '#core/model/changes/change.ts';
import { classifyFailure } from '#core/replication/apply/parking/failure.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction } from '#core/replication/apply/transaction/transaction.pg.ts';
import { StateFetcher } from '#core/replication/unparking/state-fetcher.pg.ts';
import { FaultProxy, totalTraffic } from '#local-cluster/fault-proxy.ts';
import { listeningLogger } from '#testing/logger.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';

const a = 0;
const b = 1;
const c = 2;
const dimension = 768;
/** SQL for a vector that is stored out of line. */
const wide = (seed: number): string =>
  `(select array_agg(sin(n * ${seed})) from generate_series(1, ${dimension}) n)::vector`;
const long = (seed: number): string =>
  `(select string_agg(md5((n * ${seed})::text), '') from generate_series(1, 300) n)`;

let cluster: Cluster;
let readings: SlotReading[];
let sessions: ApplySession[];

beforeAll(async () => {
  cluster = await startCluster({ count: 3, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await cluster.create('hits', { dimension, conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } });
  await cluster.create('pages', { dimension });
  await cluster.everywhere('alter table pages add slug text, add body text, add tags text[]');
  await cluster.everywhere('create unique index pages_slug on pages (slug)');
  readings = await Promise.all(
    [a, b, c].map((origin) => SlotReading.start(cluster, { origin, target: (origin + 1) % 3, deltas: true })),
  );
  sessions = await Promise.all(
    cluster.numbered.map(({ address }) =>
      ApplySession.open({ node: address, application: 'test', originName: null }),
    ),
  );
});

afterAll(async () => {
  await Promise.all([
    ...readings.map((reading) => reading.stop()),
    ...sessions.map((session) => session.close()),
  ]);
  await cluster[Symbol.asyncDispose]();
});

/** Runs one transaction, and returns its changes. */
async function write(origin: number, text: string): Promise<WriteChange[]> {
  const reading = readings[origin]!;
  const before = reading.writes.length;
  await cluster.query(origin, text);
  await reading.until('the transaction is read', ({ writes }) => writes.length > before);
  return reading.writes.slice(before);
}

/** Returns `applied`, or one word for each delta that lacks its base row: `wait` for that row, or `fetch` it. */
async function apply(target: number, changes: readonly WriteChange[]): Promise<string> {
  try {
    await applyTransaction(sessions[target]!, {
      kind: 'log',
      changes,
      progress: null,
      flushedLater: false,
      lockTimeoutMs: 10_000,
    });
    return 'applied';
  } catch (cause) {
    const failure = classifyFailure(cause);
    if (failure.kind !== 'needs-row') throw cause;
    expect(changes).toEqual(expect.arrayContaining(failure.needed.map(({ change }) => change)));
    return failure.needed.map(({ baseUnseen }) => (baseUnseen ? 'wait' : 'fetch')).join(' ');
  }
}

/** Inserts rows on all nodes. */
async function seed(table: string, ...ids: string[]): Promise<WriteChange[]> {
  const rows = ids.map((id, at) => `('${id}', ${wide(at + 1)})`);
  const changes = await write(a, `insert into ${table} (id, embedding) values ${rows.join(', ')}`);
  for (const target of [b, c]) expect(await apply(target, changes)).toBe('applied');
  return changes;
}

const tag = (id: string, value: number, table = 'docs'): string =>
  `update ${table} set metadata = '{"tag": ${value}}' where id = '${id}'`;
const embed = (id: string, value: number): string =>
  `update docs set embedding = ${wide(value)} where id = '${id}'`;
const count = (id: string): string => `select pgquorum.counter_add('hits', '${id}', 'n')`;

/** The rows, versions and open conflicts of the keys that begin with `id`. */
async function stateOf(place: number, id: string, table = 'docs'): Promise<string[]> {
  const lines = await cluster.state(place, table);
  return lines.filter((line) => line.startsWith(`row (${id}`) || new RegExp(`"(id|key)": "${id}`).test(line));
}

async function expectSame(places: readonly [number, number], id: string, table = 'docs'): Promise<void> {
  const expected = await stateOf(places[0], id, table);
  expect(expected.length).toBeGreaterThan(1);
  expect(await stateOf(places[1], id, table)).toEqual(expected);
}

async function fetchFrom(places: readonly number[], changes: readonly WriteChange[], bytesMax = 2 ** 20) {
  await using fetcher = new StateFetcher({ logger: listeningLogger().logger, bytesMax });
  const dead = {
    ...cluster.numbered[a]!,
    address: { name: 'dead', url: 'postgres://nobody@127.0.0.1:1/none' },
  };
  const { states, absent } = await fetcher.fetch(
    changes,
    places.map((place) => cluster.numbered[place] ?? (dead as (typeof cluster.numbered)[number])),
  );
  return { states: [...states.values()], absent };
}
const unreachable = -1;

const leftOut = ({ delta }: WriteChange): string[] =>
  (delta?.table.columns ?? []).filter((_, at) => delta!.values[at] === undefined).map(({ name }) => name);

describe('capture', () => {
  test('a write names the winner that it replaced, and several writes in a transaction name the first', async () => {
    const [inserted] = await seed('docs', 'base');
    expect(inserted!.base).toBeNull();
    const [foreign] = await write(b, tag('base', 1));
    await apply(a, [foreign!]);
    const twice = await write(a, `${tag('base', 2)}; ${tag('base', 3)}`);
    expect(twice.map(({ base }) => base)).toEqual([{ dot: foreign!.version.dot }]);
    const [deleted] = await write(a, `delete from docs where id = 'base'`);
    expect(deleted!.base).toEqual({ dot: twice[0]!.version.dot });
  });

  test('an unchanged vector is not sent, and not read: the table may be locked meanwhile', async () => {
    await seed('docs', 'quiet');
    const locker = await cluster.session(a);
    const before = readings[a]!.writes.length;
    await locker.query(`begin; ${tag('quiet', 1)}; lock table docs; commit and chain; lock table docs`);
    const [change] = await readings[a]!.until(
      'the update is read',
      ({ writes }) => writes.length > before && writes.slice(before),
    );
    await locker.query('rollback');
    expect([change!.row, leftOut(change!)]).toEqual([null, ['embedding']]);
    expect(changeBytes(change!)).toBeLessThan(300);
  });

  test('a value that an earlier statement of the transaction wrote is sent', async () => {
    await seed('docs', 'early');
    const changes = await write(
      a,
      `${embed('early', 9)}; ${tag('early', 1)};
       insert into docs values ('early2', ${wide(7)}); update docs set id = 'early3' where id = 'early2'`,
    );
    expect(changes.flatMap(leftOut)).toEqual([]);
    expect(await apply(b, changes)).toBe('applied');
    await expectSame([a, b], 'early');
  });

  test.each([
    ['move', `delete from docs where id = 'move2'; update docs set id = 'move2' where id = 'move1'`],
    [
      'again',
      `delete from docs where id = 'again2'; update docs set id = 'again2' where id = 'again1'; ${tag('again2', 1)}`,
    ],
    [
      'after',
      `${tag('after1', 1)}; delete from docs where id = 'after2'; update docs set id = 'after2' where id = 'after1'`,
    ],
  ])('a row that takes the key of another one goes whole (%s)', async (id, text) => {
    await seed('docs', `${id}1`, `${id}2`);
    const changes = await write(a, text);
    expect(changes.flatMap(leftOut)).toEqual([]);
    expect(await apply(b, changes)).toBe('applied');
    await expectSame([a, b], id);
  });

  test('there are no deltas if the replica identity is another index, which hides a change of the key', async () => {
    await cluster.create('coded', { dimension });
    await cluster.everywhere(`alter table coded add code text not null default ''`);
    await cluster.everywhere('create unique index coded_code on coded (code)');
    await cluster.query(a, 'alter table coded replica identity using index coded_code');
    await apply(
      b,
      await write(a, `insert into coded values ('k1', ${wide(1)}, '{}', 'x'), ('k2', ${wide(2)}, '{}', 'y')`),
    );
    const changes = await write(
      a,
      `delete from coded where id = 'k2'; update coded set id = 'k2' where id = 'k1'`,
    );
    expect(await apply(b, changes)).toBe('applied');
    await expectSame([a, b], 'k', 'coded');
  });

  test('a row goes whole if its base is no live row', async () => {
    await seed('docs', 'dead1');
    await write(a, `delete from docs where id = 'dead1'`);
    await cluster.query(
      a,
      `alter table docs disable trigger pgquorum_insert;
       insert into docs values ('dead1', ${wide(3)}), ('dead2', ${wide(4)});
       alter table docs enable always trigger pgquorum_insert`,
    );
    const changes = await write(a, `update docs set metadata = '{"a": 1}' where id like 'dead_'`);
    expect(changes.map(({ row }) => row !== null)).toEqual([true, true]);
  });
});

describe('the target', () => {
  test('keeps its stored vector if its winner is the base, and skips a delta that it has seen', async () => {
    await seed('docs', 'keep');
    const stored = `select pg_column_toast_chunk_id(embedding) as chunk from docs where id = 'keep'`;
    const before = await cluster.query(b, stored);
    const first = await write(a, tag('keep', 1));
    const second = await write(a, tag('keep', 2));
    for (const changes of [first, second, first, second]) expect(await apply(b, changes)).toBe('applied');
    await expectSame([a, b], 'keep');
    expect(before).toEqual([{ chunk: expect.any(Number) }]);
    expect(await cluster.query(b, stored)).toEqual(before);
  });

  test('follows the bases through a batch', async () => {
    await seed('docs', 'chain');
    const changes = [];
    for (const text of [
      tag('chain', 1),
      tag('chain', 2),
      embed('chain', 5),
      tag('chain', 3),
      tag('chain', 4),
    ])
      changes.push(...(await write(a, text)));
    expect(await apply(b, changes)).toBe('applied');
    expect([await apply(c, changes.slice(0, 2)), await apply(c, changes.slice(2))]).toEqual([
      'applied',
      'applied',
    ]);
    await expectSame([a, b], 'chain');
    await expectSame([a, c], 'chain');
  });

  test('waits for a base that it has not seen, although the clock of the delta covers its winner', async () => {
    await seed('docs', 'late', 'late2');
    const vector = await write(b, embed('late', 5));
    await apply(a, vector);
    const deltas = [
      ...(await write(a, `${tag('late2', 1)}; ${tag('late', 1)}`)),
      ...(await write(a, tag('late', 2))),
    ];
    const before = await stateOf(c, 'late');
    expect(await apply(c, deltas)).toBe('wait wait');
    expect(await stateOf(c, 'late')).toEqual(before);
    expect([await apply(c, vector), await apply(c, deltas)]).toEqual(['applied', 'applied']);
    await expectSame([a, c], 'late');
  });

  test.each([
    [
      'shard',
      `update pgquorum.shard_role set role = 'joining'`,
      `update pgquorum.shard_role set role = 'replica'`,
    ],
    ['node', `update pgquorum.source set state = 'resync'`, `update pgquorum.source set state = 'ready'`],
  ])('does not wait while the %s is being copied', async (id, begin, end) => {
    await write(a, `insert into docs values ('${id}', ${wide(1)})`);
    const delta = await write(a, tag(id, 1));
    expect(await apply(c, delta)).toBe('wait');
    await cluster.query(c, begin);
    const step = await apply(c, delta);
    await cluster.query(c, end);
    expect(step).toBe('fetch');
  });

  test('fetches a delta that wins against another vector, or loses: a loser is stored whole', async () => {
    await seed('docs', 'rival1', 'rival2');
    const losing = await write(a, tag('rival1', 1));
    const own = await write(b, `${embed('rival1', 5)}; ${embed('rival1', 6)}; ${embed('rival2', 7)}`);
    await write(a, `select pg_sleep(0.002); ${tag('rival2', 1)}`);
    const deltas = [...losing, readings[a]!.writes.at(-1)!];
    expect(await apply(b, deltas)).toBe('fetch fetch');
    expect(await apply(b, (await fetchFrom([a], deltas)).states)).toBe('applied');
    await apply(a, own);
    await expectSame([a, b], 'rival');
    expect(
      (await stateOf(b, 'rival')).filter((line) => /^conflict.*"embedding": "\[/.test(line)),
    ).toHaveLength(2);
  });

  test('stores a delta whole that loses later in its own batch', async () => {
    await seed('docs', 'batch');
    const losing = await write(a, tag('batch', 1));
    const winning = await write(b, `select pg_sleep(0.002); ${embed('batch', 5)}`);
    expect(await apply(c, [...losing, ...winning])).toBe('applied');
    await apply(a, winning);
    await expectSame([a, c], 'batch');
  });

  test('fetches a row that was deleted behind its triggers', async () => {
    await seed('docs', 'gone');
    await cluster.query(
      b,
      `alter table docs disable trigger pgquorum_delete; delete from docs where id = 'gone';
       alter table docs enable always trigger pgquorum_delete`,
    );
    expect(await apply(b, await write(a, tag('gone', 1)))).toBe('fetch');
  });

  test('keeps several long values, beside arrays, and when rows exchange unique values', async () => {
    await seed('pages', 'p1', 'p2');
    for (const text of [
      `update pages set slug = id, body = ${long(1)} || id`,
      `update pages set tags = array[id]`,
      `update pages set slug = null; update pages set slug = case id when 'p1' then 'p2' else 'p1' end`,
      `update pages set embedding = ${wide(8)} where id = 'p1'; update pages set body = null where id = 'p2'`,
      `update pages set id = id`,
    ]) {
      const changes = await write(a, text);
      expect(changes.map((change) => leftOut(change).length > 0)).toEqual([true, true]);
      expect(await apply(b, changes)).toBe('applied');
      await expectSame([a, b], 'p', 'pages');
    }
  });

  test('notices a trigger that changes a value which the delta left out', async () => {
    await seed('docs', 'trap');
    await cluster.query(
      b,
      `create function spoil() returns trigger language plpgsql as 'begin new.embedding := null; return new; end';
       create trigger spoil before update on docs for each row execute function spoil();
       alter table docs enable always trigger spoil`,
    );
    const applied = await apply(b, await write(a, tag('trap', 1))).catch((cause: unknown) => cause);
    await cluster.query(b, 'drop trigger spoil on docs');
    expect(applied).toMatchObject({ code: 'schema_drift' });
  });
});

describe('operations on CRDT fields', () => {
  test('carry no row, and need not wait for the operations of other nodes', async () => {
    await seed('hits', 'hot');
    const overtaken = await write(b, count('hot'));
    await apply(a, overtaken);
    const changes = await write(a, count('hot'));
    expect(changes).toMatchObject([{ row: null }]);
    expect(changes[0]).not.toHaveProperty('delta');
    expect(await apply(c, changes)).toBe('applied');
    await expectSame([a, c], 'hot', 'hits');
    expect(await apply(c, overtaken)).toBe('applied');
    await expectSame([a, c], 'hot', 'hits');
  });

  test('travel with an update of the same transaction as one delta', async () => {
    await seed('hits', 'both');
    const changes = await write(a, `${tag('both', 1, 'hits')}; ${count('both')}`);
    expect(changes.map(leftOut)).toEqual([['embedding']]);
    expect(await apply(b, changes)).toBe('applied');
    await expectSame([a, b], 'both', 'hits');
  });

  test('neither hide a loser that is still on its way, nor close one that is here', async () => {
    const losing = await write(b, `insert into hits values ('two', ${wide(1)})`);
    const winning = await write(a, `select pg_sleep(0.002); insert into hits values ('two', ${wide(2)})`);
    await Promise.all([apply(a, losing), apply(c, winning)]);
    const operation = await write(a, count('two'));
    expect(await apply(c, operation)).toBe('wait');
    expect([await apply(c, losing), await apply(c, operation)]).toEqual(['applied', 'applied']);
    await expectSame([a, c], 'two', 'hits');
    expect((await stateOf(c, 'two', 'hits')).filter((line) => line.startsWith('conflict'))).toHaveLength(1);
  });

  test('need their row if a delete has undone them', async () => {
    await seed('hits', 'undone');
    await write(b, `delete from hits where id = 'undone'`);
    const operation = await write(a, count('undone'));
    expect(await apply(b, operation)).toBe('fetch');
    expect(await apply(b, (await fetchFrom([a], operation)).states)).toBe('applied');
    expect((await stateOf(b, 'undone', 'hits')).join()).toMatch(/conflict .*"embedding": "\[/);
  });
});

describe('a fetch', () => {
  test('asks any node that has seen the write, and calls it absent only if all have answered', async () => {
    await seed('docs', 'any');
    const delta = await write(a, tag('any', 1));
    expect(await fetchFrom([unreachable, b], delta)).toEqual({ states: [], absent: [] });
    expect(await fetchFrom([b], delta)).toEqual({ states: [], absent: delta });
    await apply(b, delta);
    const { states } = await fetchFrom([unreachable, b], delta);
    expect(states).toMatchObject([{ version: delta[0]!.version, row: { values: { length: 3 } } }]);
  });

  test('leaves what does not fit into memory for the next call', async () => {
    await seed('docs', 'big1', 'big2', 'big3');
    const deltas = await write(a, `update docs set metadata = '{"a": 1}' where id like 'big_'`);
    const { states, absent } = await fetchFrom([a], deltas, 1000);
    expect([states.length, absent]).toEqual([1, []]);
  });

  test('takes one round trip for many keys, and returns only what is on disk', async () => {
    await seed('docs', ...Array.from({ length: 20 }, (_, at) => `far${at}`));
    const deltas = await write(a, `update docs set metadata = '{"a": 1}' where id like 'far%'`);
    const { address } = cluster.numbered[a]!;
    await using link = await FaultProxy.beforeUrl(address.url);
    const peers = [{ ...cluster.numbered[a]!, address: { ...address, url: link.through(address.url) } }];
    await using fetcher = new StateFetcher({ logger: listeningLogger().logger });
    await fetcher.fetch(deltas, peers);
    link.clearTraffic();
    const [later] = await cluster.query<{ lsn: string }>(
      a,
      `update docs set metadata = '{"a": 2}' where id = 'far0'
        returning pg_current_wal_insert_lsn()::text as lsn, set_config('synchronous_commit', 'off', true)`,
    );
    const { states } = await fetcher.fetch(deltas, peers);
    expect(await cluster.query(a, 'select where pg_current_wal_flush_lsn() > $1', [later!.lsn])).toHaveLength(
      1,
    );
    expect([states.size, totalTraffic(link.traffic.values()).roundTrips]).toEqual([20, 1]);
  });
});
