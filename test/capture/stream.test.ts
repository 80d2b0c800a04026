/** A slot as a stream: it has one reader, confirms only what is stored durably, and reports every loss. */
import { expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { setTimeout as delay } from 'node:timers/promises';
import { lsnFromText } from '#core/changelog/lsn.ts';
import { publicationCheckMs } from '#core/changelog/wal/publication.pg.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { startServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { dropCollection } from '#core/schema/create/change.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { columnOf, SlotReading, startOf } from '../harness/slot-reading.ts';

const codeOf = (cause: unknown): string => (isPgquorumError(cause) ? cause.code : String(cause));

const confirmed = async (cluster: Cluster): Promise<bigint> => {
  const [row] = await cluster.query<{ lsn: string }>(
    0,
    `select confirmed_flush_lsn::text as lsn from pg_replication_slots where slot_name = $1`,
    [`pgquorum_${cluster.name}_1_2`],
  );
  return lsnFromText(row!.lsn);
};

const problem = async (cluster: Cluster): Promise<string | null> =>
  (
    await cluster.query<{ problem: string | null }>(1, 'select problem from pgquorum.source where origin = 1')
  )[0]!.problem;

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

test('writes under a foreign replication origin are sent; if the slot may have skipped some, it says so', async () => {
  await using servers = await startServers({ count: 2 });
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'marks',
    collections: ['docs'],
    started: 'nodes',
  });
  const before = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await before.until('the write without a mark', ({ writes }) => writes.length === 1);
  await cluster.asSuper(0, `select pg_replication_origin_create('theirs')`);
  expect(codeOf(await eventually('the mark is noticed', () => before.failure))).toBe('position_lost');
  await using after = await SlotReading.start(cluster);
  await cluster.asSuper(
    0,
    `select pg_replication_origin_session_setup('theirs'); insert into docs values ('b', '[1,2,3]')`,
  );
  await after.until('the write under the mark', ({ writes }) => writes.some(({ key }) => key[0] === 'b'));
});

test.each([
  ['always', 'position_lost'],
  ['', 'not_ready'],
])('a new subscription to a table with "enable %s trigger" ends the stream with %s', async (when, code) => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const table = 'create table fed (id int primary key) partition by hash (id)';
  await cluster.asSuper(
    1,
    `${table}; create publication feeding for table fed with (publish_via_partition_root)`,
  );
  await cluster.asSuper(
    0,
    `${table}; create table fed_0 partition of fed for values with (modulus 1, remainder 0);
    create trigger own before update on fed_0 for each row execute function suppress_redundant_updates_trigger();
    alter table fed_0 enable ${when} trigger own`,
  );
  await using reading = await SlotReading.start(cluster);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await reading.until('the stream runs', ({ writes }) => writes.length === 1);
  await cluster.asSuper(
    0,
    `create subscription feeding connection '${cluster.nodes[1]!.superUrl}' publication feeding
      with (create_slot = false, slot_name = none, enabled = false, copy_data = false)`,
  );
  try {
    expect(codeOf(await eventually('the origin is noticed', () => reading.failure))).toBe(code);
  } finally {
    await cluster.asSuper(0, 'drop subscription feeding');
  }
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

test.each([18, 16] as const)(
  'a publication that was dropped and remade on Postgres %i is position_lost: what was written meanwhile was skipped',
  async (major) => {
    await using cluster = await startCluster({ count: 2, major, collections: ['docs'], started: 'nodes' });
    cluster.edges.start(0, 1);
    await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
    await cluster.edges.caughtUp();
    // The publication is dropped and created again while the stream runs. The loss must be noticed without a restart.
    await cluster.query(0, 'drop publication pgquorum');
    await cluster.query(0, `insert into docs values ('lost', '[1,2,3]')`);
    await cluster.query(
      0,
      `create publication pgquorum for table pgquorum.heartbeat, pgquorum.conflict, pgquorum.gap, docs,
        pgquorum.version_docs with (publish = 'insert, update')`,
    );
    await cluster.query(0, `insert into docs values ('later', '[1,2,3]')`);
    // Postgres 16 first ends the stream with an error. Postgres 18 continues.
    await eventually('the loss is shown', async () => {
      await cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
      return (await problem(cluster))?.startsWith('position_lost');
    });
    await cluster.edges.stop();
    cluster.edges.start(0, 1);
    await eventually('it is shown after a restart too', async () =>
      (await problem(cluster))?.includes('was created for an earlier publication'),
    );
  },
);

test('changes pass while the check of the publication waits for its answer, which then ends the stream', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await using reading = await SlotReading.start(cluster);
  let written = 0;
  const passes = async (): Promise<void> => {
    await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [`k${++written}`]);
    await reading.until('the write is read', ({ writes }) => writes.length === written);
  };
  await passes();
  const [checker] = await cluster.query<{ pid: number }>(
    0,
    `select pid from pg_stat_activity where application_name like '% re-read' and datname = current_database()`,
  );
  process.kill(checker!.pid, 'SIGSTOP');
  try {
    await delay(publicationCheckMs);
    await passes();
    await passes();
    await cluster.query(0, 'alter publication pgquorum drop table pgquorum.conflict');
  } finally {
    process.kill(checker!.pid, 'SIGCONT');
  }
  expect(codeOf(await eventually('the stream ends', () => reading.failure))).toBe('position_lost');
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

test('a commit that begins exactly at the confirmed position is delivered after a restart', async () => {
  await using servers = await startServers({ count: 2, settings: { autovacuum: 'off' } });
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'exact',
    collections: ['docs'],
    started: 'nodes',
  });
  const [one, two] = [await cluster.session(0), await cluster.session(0)];
  let round = 0;
  let from: bigint | undefined;
  const adjacent = async () => {
    round += 1;
    const reading = await SlotReading.start(cluster, { from });
    await one.query(`begin; insert into docs values ('one${round}', '[1,2,3]')`);
    await two.query(`begin; insert into docs values ('two${round}', '[1,2,3]')`);
    await Promise.all([one.query('commit'), two.query('commit')]);
    const [first, second] = await reading.until('both', ({ batches }) => {
      const found = batches.filter((batch) =>
        batch.changes.some(
          (change) => change.kind === 'write' && [`one${round}`, `two${round}`].includes(change.key[0]!),
        ),
      );
      return found.length === 2 && found;
    });
    return { reading, first: first!, second: second! };
  };
  // Repeats until the second commit record directly follows the first one. Nothing else writes here, so this takes one
  // or two attempts.
  let found = await adjacent();
  while (found.second.commitLsn !== found.first.position) {
    from = found.second.position!;
    found.reading.log.confirm(0, from);
    await found.reading.stop();
    if (round > 200) throw new Error('no two commits were adjacent');
    found = await adjacent();
  }
  const held = found.first.position!;
  found.reading.log.confirm(0, held);
  await eventually('the server has it', async () => (await confirmed(cluster)) === held);
  await found.reading.stop();
  expect(await confirmed(cluster)).toBe(held);
  await using again = await SlotReading.start(cluster, { from: held });
  const next = await again.until('a write', ({ writes }) => writes[0]);
  expect(next.key).toEqual([(found.second.changes[0] as WriteChange).key[0]]);
});

test('the server is never told more than was confirmed, also by its own questions and at the end', async () => {
  // The server requests a status after half of wal_sender_timeout, just before the reader would send one by itself.
  await using servers = await startServers({ count: 2, settings: { wal_sender_timeout: '9s' } });
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'told',
    collections: ['docs'],
    started: 'nodes',
  });
  const before = await confirmed(cluster);
  const reading = await SlotReading.start(cluster);
  for (let n = 0; n < 20; n += 1)
    await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [`k${n}`]);
  await reading.until('all', ({ writes }) => writes.length === 20);
  await delay(6000);
  expect(reading.failure).toBeNull();
  expect(await confirmed(cluster)).toBe(before);
  const tenth = reading.batches.filter((batch) => batch.changes.length > 0)[9]!;
  reading.log.confirm(0, tenth.position!);
  reading.log.confirm(0, before); // has no effect, because the position only advances
  await eventually('the server has it', async () => (await confirmed(cluster)) === tenth.position);
  await reading.stop();
  expect(await confirmed(cluster)).toBe(tenth.position);
  await using again = await SlotReading.start(cluster, { from: tenth.position! });
  await again.until('the rest', ({ writes }) => writes.length === 10);
  expect(again.writes.map((change) => change.key[0])).toEqual(
    Array.from({ length: 10 }, (_, n) => `k${n + 10}`),
  );
});

test('unrelated WAL does not hold the slot back, nor does it reach the peer', async () => {
  await using servers = await startServers({ count: 2 });
  await using cluster = await startCluster({
    nodes: servers.nodes,
    name: 'unrelated',
    collections: ['docs'],
    started: 'nodes',
  });
  const edge = cluster.edges.start(0, 1);
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await cluster.query(
    0,
    'create table public.unrelated as select i, repeat($$x$$, 200) as filler from generate_series(1, 20000) i',
  );
  // Also write in another database of the server. The slot skips these writes, but must still advance.
  await cluster.asSuper(0, 'create database elsewhere');
  const elsewhere = new URL(cluster.nodes[0]!.superUrl);
  elsewhere.pathname = '/elsewhere';
  const stranger = await cluster.session(elsewhere.href);
  await stranger.query(
    'create table busy as select i, repeat($$x$$, 200) as filler from generate_series(1, 20000) i',
  );
  const [written] = await cluster.query<{ lsn: string }>(0, 'select pg_current_wal_flush_lsn()::text as lsn');
  await eventually(
    'the slot is confirmed beyond it',
    async () => (await confirmed(cluster)) >= lsnFromText(written!.lsn),
  );
  // The server also removes old WAL: a checkpoint logs the running transactions, and nothing before that has to be
  // decoded again.
  await eventually('the server keeps less than what was written', async () => {
    await cluster.asSuper(0, 'checkpoint');
    const [slot] = await cluster.query<{ reached: boolean }>(
      0,
      'select bool_and(restart_lsn >= $1::pg_lsn) as reached from pg_replication_slots where active',
      [written!.lsn],
    );
    return slot!.reached;
  });
  await eventually('the peer has noted it', async () => {
    const [row] = await cluster.query<{ at: string }>(
      1,
      `select min(position)::text as at from pgquorum.progress where origin = 1`,
    );
    return BigInt(row!.at) >= lsnFromText(written!.lsn);
  });
  expect(edge.counts.written).toBe(1);
  expect(edge.failures).toEqual([]);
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
      for (let n = 0; n < 250; n += 1)
        await cluster.query(
          0,
          `insert into docs values ($1, '[1,2,3]', $2) on conflict (id) do update set metadata = excluded.metadata`,
          [`k${(n * 7 + writer) % 40}`, JSON.stringify({ writer, n })],
        );
    }),
  );
  await reading.until('all', ({ writes }) => writes.length === 1000);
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
