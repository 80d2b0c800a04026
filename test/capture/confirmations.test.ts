/** A slot confirms what is stored durably, and nothing more. */
import { expect, test } from '@jest/globals';
import { setTimeout as delay } from 'node:timers/promises';
import { lsnFromText } from '#core/changelog/lsn.ts';
import type { WriteChange } from '#core/model/changes/change.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';

const confirmed = async (cluster: Cluster): Promise<bigint> => {
  const [row] = await cluster.query<{ lsn: string }>(
    0,
    `select confirmed_flush_lsn::text as lsn from pg_replication_slots where slot_name = $1`,
    [`pgquorum_${cluster.name}_1_2`],
  );
  return lsnFromText(row!.lsn);
};

test('a commit that begins exactly at the confirmed position is delivered after a restart', async () => {
  await using cluster = await startCluster({
    count: 2,
    servers: { settings: { autovacuum: 'off' } },
    collections: ['docs'],
    started: 'nodes',
  });
  const firstSession = await cluster.session(0);
  const two = await cluster.session(0);
  let round = 0;
  let from: bigint | undefined;
  const adjacent = async () => {
    round += 1;
    const reading = await SlotReading.start(cluster, { from });
    await firstSession.query(`begin; insert into docs values ('one${round}', '[1,2,3]')`);
    await two.query(`begin; insert into docs values ('two${round}', '[1,2,3]')`);
    await Promise.all([firstSession.query('commit'), two.query('commit')]);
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
    found.reading.log.confirm(from);
    await found.reading.stop();
    if (round > 200) throw new Error('no two commits were adjacent');
    found = await adjacent();
  }
  const held = found.first.position!;
  found.reading.log.confirm(held);
  await eventually('the server has it', async () => (await confirmed(cluster)) === held);
  await found.reading.stop();
  expect(await confirmed(cluster)).toBe(held);
  await using again = await SlotReading.start(cluster, { from: held });
  const next = await again.until('a write', ({ writes }) => writes[0]);
  expect(next.key).toEqual([(found.second.changes[0] as WriteChange).key[0]]);
});

test('the server is never told more than was confirmed, also by its own questions and at the end', async () => {
  // The server requests a status after half of wal_sender_timeout, just before the reader would send one by itself.
  await using cluster = await startCluster({
    count: 2,
    servers: { settings: { wal_sender_timeout: '9s' } },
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
  reading.log.confirm(tenth.position!);
  reading.log.confirm(before); // has no effect, because the position only advances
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
  await using cluster = await startCluster({
    count: 2,
    servers: true,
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
  await eventually(
    'the server keeps less than what was written',
    async () => {
      await cluster.asSuper(0, 'checkpoint');
      const [slot] = await cluster.query<{ reached: boolean }>(
        0,
        'select bool_and(restart_lsn >= $1::pg_lsn) as reached from pg_replication_slots where active',
        [written!.lsn],
      );
      return slot!.reached;
    },
    { ...longWait, everyMs: 250 },
  );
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
