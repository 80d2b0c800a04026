/** A slot as a stream: it has one reader, delivers rows intact and in order, and reports a lost position. */
import { expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { setTimeout as delay } from 'node:timers/promises';
import { eventually } from '#testing/wait.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { columnOf, SlotReading, startOf } from '../harness/slot-reading.ts';
import { codeOf, problem } from './stream-problems.ts';

test('a second reader of a slot is refused, but an edge, the only rightful one, terminates old readers', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const first = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await first.until('the first write', ({ writes }) => writes.length === 1);
  const second = await SlotReading.start(cluster, { sole: false });
  expect(codeOf(await eventually('the refusal', () => second.failure))).toBe('slot_in_use');
  expect(first.failure).toBeNull();
  const edge = cluster.edges.start(0, 1);
  await eventually('the first reader was ended', () => first.failure);
  await cluster.edges.caughtUp();
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));
  expect(await problem(cluster)).toBeNull();
  expect(edge.failures).toEqual([]);
});

test('a slot that is gone, or made anew under the same name, is position_lost and shown', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const slot = `pgquorum_${cluster.name}_1_2`;
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await cluster.query(0, 'select pg_drop_replication_slot($1)', [slot]);
  const edge = cluster.edges.start(0, 1);
  await eventually('the lost slot is shown', async () =>
    (await problem(cluster))?.startsWith(`position_lost: slot ${slot} is missing`),
  );
  await cluster.query(0, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]);
  await eventually('the other slot is shown', async () =>
    (await problem(cluster))?.includes('was dropped and created again'),
  );
  await cluster.query(0, `insert into docs values ('b', '[1,2,3]')`);
  await delay(300);
  expect(await cluster.query(1, 'select id from docs')).toEqual([]);
  expect(new Set(edge.failures.map(codeOf))).toEqual(new Set(['position_lost']));
  expect(
    await cluster.query(
      1,
      'select problem_since is not null as reported from pgquorum.source where origin = 1',
    ),
  ).toEqual([{ reported: true }]);
});

test('a slot of another plugin or database is not taken for ours', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const slot = `pgquorum_${cluster.name}_1_2`;
  await cluster.query(0, 'select pg_drop_replication_slot($1)', [slot]);
  await cluster.query(1, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [slot]);
  await using reading = await SlotReading.start(cluster);
  expect(await eventually('the refusal', () => reading.failure)).toMatchObject({
    code: 'position_lost',
    detail: expect.stringContaining('belongs to another database'),
  });
});

test('a change that the server can never decode is position_lost, so that a new slot passes it', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, 'alter publication pgquorum drop table docs');
  await cluster.query(
    0,
    'alter publication pgquorum add table docs where (1 / (length(id) - 3) is not null)',
  );
  await cluster.query(0, `insert into docs (id) values ('abc')`);
  expect(await eventually('the stream ends', () => reading.failure)).toMatchObject({
    code: 'position_lost',
    detail: expect.stringMatching(/cannot decode the next change .*division by zero/),
  });
});

test('rows of all sizes arrive byte for byte while many wait', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension: 16 });
  await cluster.query(0, 'alter table docs add raw bytea');
  await cluster.query(0, 'alter table docs alter raw set storage external');
  const rows = new Map<string, Buffer>();
  const sizes = [0, 1, 7, 100, 1000, 1999, 2001, 5000, 8191, 65_535, 65_536, 70_000, 300_000];
  for (let n = 0; n < 400; n += 1)
    rows.set(`k${n}`, randomBytes(n % 40 === 0 ? sizes[(n / 40) % sizes.length]! : (n * 37) % 3000));
  sizes.forEach((size, n) => rows.set(`s${n}`, randomBytes(size)));
  await Promise.all(
    [0, 1].map(async (writer) => {
      let n = 0;
      for (const [key, raw] of rows)
        if (n++ % 2 === writer)
          await cluster.query(0, `insert into docs values ($1, null, '{}', $2)`, [key, raw]);
    }),
  );
  await using reading = await SlotReading.start(cluster);
  await delay(300); // the messages must stay intact in the queue while the driver reuses its buffer
  await reading.until('all', ({ writes }) => writes.length === rows.size);
  for (const change of reading.writes) {
    const key = change.key[0]!;
    expect(columnOf(change, 'id')!.toString()).toBe(key);
    if (!columnOf(change, 'raw')!.equals(rows.get(key)!)) throw new Error(`${key} came with other bytes`);
  }
  expect(reading.failure).toBeNull();
});

test('many small transactions keep their order', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  await Promise.all(
    [0, 1, 2, 3].map(async (writer) => {
      for (let n = 0; n < 100; n += 1)
        await cluster.query(
          0,
          `insert into docs values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = excluded.metadata`,
          [`k${(n * 7 + writer) % 40}`, JSON.stringify({ writer, n })],
        );
    }),
  );
  await reading.until('all', ({ writes }) => writes.length === 400);
  const counters = new Map<string, number>();
  for (const { key, version } of reading.writes) {
    expect(version.dot.counter).toBeGreaterThan(counters.get(key[0]!) ?? 0);
    counters.set(key[0]!, version.dot.counter);
  }
  const positions = reading.batches.map((batch) => batch.position!);
  expect(positions.every((position, at) => at === 0 || position >= positions[at - 1]!)).toBe(true);
  // Batches are in commit order, so commit LSNs only grow, in whichever order the transactions started.
  const commits = reading.batches.filter((batch) => batch.changes.length > 0).map((batch) => batch.commitLsn);
  expect(commits.every((lsn, at) => at === 0 || lsn > commits[at - 1]!)).toBe(true);
});

test('a collection dropped and created again does not get what was written into the old one', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const addresses = cluster.numbered.map((node) => node.address);
  await cluster.query(0, `insert into docs values ('old', '[1,2,3]')`);
  await dropCollection({ nodes: addresses, name: 'docs' });
  await cluster.create('docs');
  await cluster.query(0, `insert into docs values ('new', '[1,2,3]')`);
  await using reading = await SlotReading.start(cluster);
  await reading.until('the new one', ({ writes }) => writes.some((change) => change.key[0] === 'new'));
  expect(reading.writes.map((change) => change.key[0])).toEqual(['new']);
  expect((await startOf(cluster, 0, 1)).source.slot).toBe(`pgquorum_${cluster.name}_1_2`);
});
