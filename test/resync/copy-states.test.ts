/** Copies whole states between nodes. Repair, resync and joining depend on this. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { listeningLogger } from '#testing/logger.ts';
import { eventually } from '#testing/wait.ts';
import type { KeyTexts } from '#core/model/changes/change.ts';
import { closeClient, connect } from '#core/postgres/connect.pg.ts';
import type { CopyStep, NodeCopyOptions } from '#core/replication/copy/copy.pg.ts';
import { NodeSource } from '#core/replication/copy/node-source.pg.ts';
import { copying } from '#testing/copier.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const shards = 8;

const between = (
  cluster: Cluster,
  source: number,
  target: number,
  more: Partial<NodeCopyOptions> = {},
): NodeCopyOptions => ({
  cluster: cluster.name,
  source: cluster.numbered[source]!,
  target: cluster.numbered[target]!,
  logger: listeningLogger().logger,
  signal: new AbortController().signal,
  ...more,
});

const copyKeys = (options: NodeCopyOptions, keys: readonly KeyTexts[]): AsyncIterable<CopyStep> =>
  copying(options, (copy) => copy.keys('docs', keys));

/** Copies the keys of one shard. */
const copyShard = (
  options: NodeCopyOptions,
  shard: number,
  after: KeyTexts | null = null,
): AsyncIterable<CopyStep> =>
  copying(options, (copy) => copy.from('docs', { shard, after }, { lastShard: shard }));

async function copyAll(options: NodeCopyOptions): Promise<CopyStep[]> {
  const steps: CopyStep[] = [];
  const all = copying(options, async function* (copy) {
    for (let shard = 0; shard < shards; shard += 1)
      yield* copy.from('docs', { shard, after: null }, { lastShard: shard });
  });
  for await (const step of all) steps.push(step);
  return steps;
}

const sum = (steps: readonly CopyStep[], of: 'read' | 'skipped' | 'written' | 'conflicts'): number =>
  steps.reduce((total, step) => total + step[of], 0);

test('an empty node gets rows, tombstones, CRDT fields, open losers and closed records, on any major', async () => {
  await using cluster = await startCluster({ count: 3, major: [18, 16, 16], started: 'nodes' });
  await cluster.create('docs', { conflicts: { strategy: 'crdt', crdt: { hits: 'pn-counter' } } });
  const edges = [cluster.edges.start(0, 1), cluster.edges.start(1, 0)];
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 40) i`);
  await cluster.edges.applied();
  await cluster.query(
    0,
    `select pgquorum.counter_add('docs', 'k' || i, 'hits', i) from generate_series(1, 9) i`,
  );
  await cluster.query(1, `delete from docs where id in ('k1', 'k30', 'k31')`);
  await cluster.edges.applied();
  // Each node writes without having seen the other's write.
  for (const edge of edges) await edge.stop();
  for (const place of [0, 1])
    await cluster.query(place, `update docs set metadata = '{"by":${place}}' where id in ('k20', 'k21')`);
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  await cluster.edges.applied();
  await cluster.query(0, `update docs set metadata = '{"seen":"both"}' where id = 'k21'`);
  await cluster.edges.applied();
  await cluster.edges.applied();
  expect(await cluster.state(2, 'docs')).toEqual([]);
  const steps = await copyAll(between(cluster, 0, 2));
  expect(sum(steps, 'read')).toBe(40);
  expect(sum(steps, 'written')).toBe(40);
  const [first, , third] = await cluster.states('docs');
  expect(third).toEqual(first);
  expect(first!.filter((line) => line.startsWith('conflict'))).not.toEqual([]);
  const closed = `select key, state, loser_row from pgquorum.conflict where state <> 'open' order by id`;
  expect(await cluster.query(2, closed)).toEqual(await cluster.query(0, closed));
  expect(await cluster.query(2, closed)).not.toEqual([]);
  expect(sum(await copyAll(between(cluster, 0, 2)), 'written')).toBe(0);
});

test('copies in both directions make two separate nodes equal, with records of concurrent writes on both', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  for (const place of [0, 1])
    await cluster.query(
      place,
      `insert into docs select 'k' || i, '[1,2,3]', '{"by":${place}}'
        from generate_series(1 + ${place} * 10, 20 + ${place} * 10) i`,
    );
  await cluster.query(0, `delete from docs where id = 'k20'`);
  expect(sum(await copyAll(between(cluster, 0, 1)), 'conflicts')).toBe(10);
  await copyAll(between(cluster, 1, 0));
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(first!.filter((line) => line.startsWith('conflict'))).toHaveLength(10);
  expect(first!.filter((line) => line.startsWith('row'))).toHaveLength(29);
});

test('steps are bounded in rows and bytes, and a copy that was cut off goes on behind what it noted', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(
    0,
    `insert into docs select 'k' || i, '[1,2,3]', jsonb_build_object('t', repeat('x', case
      when i % 10 = 0 then 30000 else 10 end)) from generate_series(1, 200) i`,
  );
  // A purge horizon makes the target merge all states. load.test.ts tests the alternative, a bulk load.
  await cluster.query(
    1,
    `insert into pgquorum.horizon (collection, shard, hlc, clock)
    select 'docs', s, 1, '{"9": 1}' from generate_series(0, ${shards - 1}) s`,
  );
  const few = between(cluster, 0, 1, { limit: { rows: 7, bytes: 50_000 } });
  const small = await copyAll(few);
  expect(Math.max(...small.map((step) => step.read))).toBe(7);
  expect(sum(small, 'read')).toBe(200);
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));

  await cluster.query(0, `update docs set metadata = jsonb_build_object('t', repeat('x', 30000))`);
  const large = await copyAll(between(cluster, 0, 1, { limit: { rows: 500, bytes: 100_000 } }));
  expect(Math.max(...large.map((step) => step.read))).toBeLessThanOrEqual(4);
  expect(sum(large, 'written')).toBe(200);

  await cluster.query(0, `update docs set metadata = '{"last":true}'`);
  const abort = new AbortController();
  const cut = { ...few, signal: abort.signal };
  let noted: CopyStep | undefined;
  const reading = async () => {
    for await (const step of copyShard(cut, 0)) {
      if (noted !== undefined) abort.abort(); // during the step after the recorded one
      noted ??= step;
    }
  };
  await expect(reading()).rejects.toThrow('aborted');
  const rest: CopyStep[] = [];
  for await (const step of copyShard(few, 0, noted!.next!.after)) rest.push(step);
  const [inShard] = await cluster.query<{ n: number }>(
    0,
    'select count(*)::int as n from pgquorum.version_docs where shard = 0',
  );
  expect(noted!.read + sum(rest, 'read')).toBe(inShard!.n);
  for (let shard = 1; shard < shards; shard += 1)
    for await (const step of copyShard(few, shard)) expect(step.refused).toEqual([]);
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));
});

test('a copy of a shard goes on behind a key, in the order of the key, and ends with the shard', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 100) i`);
  const keys = (
    await cluster.query<{ id: string }>(0, 'select id from pgquorum.version_docs where shard = 3 order by id')
  ).map((row) => row.id);
  const options = between(cluster, 0, 1, { limit: { rows: 2, bytes: 1_000_000 } });
  const steps: CopyStep[] = [];
  for await (const step of copyShard(options, 3, [keys[1]!])) steps.push(step);
  expect(await cluster.query(1, 'select id from docs order by id collate "C"')).toEqual(
    keys.slice(2).map((id) => ({ id })),
  );
  for await (const step of copyKeys(options, [[keys[0]!], ['never'], [keys[1]!]])) steps.push(step);
  expect(await cluster.query(1, 'select id from docs order by id collate "C"')).toEqual(
    keys.map((id) => ({ id })),
  );
});

test('what was read is durable on the source before the target has it', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const writer = await cluster.session(0);
  await writer.query('set synchronous_commit = off');
  await writer.query(`insert into docs values ('k', '[1,2,3]')`);
  const { rows } = await writer.query<{ at: string }>('select pg_current_wal_insert_lsn()::text as at');
  for await (const step of copyKeys(between(cluster, 0, 1), [['k']])) {
    expect(step.written).toBe(1);
    const [durable] = await cluster.query<{ durable: boolean }>(
      0,
      'select pg_current_wal_flush_lsn() >= $1::pg_lsn as durable',
      [rows[0]!.at],
    );
    expect(durable!.durable).toBe(true);
  }
});

test('users write and lanes apply meanwhile: one writer leaves no conflict, and both sides end equal', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 300) i`);
  let writing = true;
  const users = (async () => {
    for (let n = 0; writing; n += 1, await sleep(5)) {
      await cluster.query(0, `update docs set metadata = $1 where id = 'k' || $2::text`, [
        { n },
        (n * 7) % 300,
      ]);
      if (n % 5 === 0) await cluster.query(0, `delete from docs where id = 'k' || $1::text`, [(n * 3) % 300]);
    }
  })();
  const options = { limit: { rows: 20, bytes: 1_000_000 } };
  await copyAll(between(cluster, 0, 1, options));
  await copyAll(between(cluster, 1, 0, options));
  writing = false;
  await users;
  await cluster.edges.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(await cluster.query(0, 'select id from pgquorum.conflict')).toEqual([]);
});

test('the copy waits for a row that a user has locked, lists refused rows, and copies the rest', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  await cluster.query(
    0,
    `insert into docs select 'k' || i, '[1,2,3]', jsonb_build_object('n', i) from generate_series(1, 10) i`,
  );
  await copyAll(between(cluster, 0, 1));
  await cluster.query(0, `update docs set metadata = metadata || '{"new":true}'`);
  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'k5' for update`);
  const keys = Array.from({ length: 10 }, (_, at) => [`k${at + 1}`]);
  const copying = (async () => {
    const steps: CopyStep[] = [];
    for await (const step of copyKeys(between(cluster, 0, 1), keys)) steps.push(step);
    return steps;
  })();
  await eventually('all others are copied', async () => {
    const [row] = await cluster.query<{ n: number }>(
      1,
      `select count(*)::int as n from docs where metadata ? 'new'`,
    );
    return row!.n === 9;
  });
  await user.query('commit');
  expect(sum(await copying, 'written')).toBe(10);

  await cluster.query(1, `create unique index only_one on docs ((metadata ->> 'n'))`);
  await cluster.query(1, `insert into docs values ('other', '[1,2,3]', '{"n":11}')`);
  await cluster.query(
    0,
    `insert into docs values ('k11', '[1,2,3]', '{"n":11}'), ('k12', '[1,2,3]', '{"n":12}')`,
  );
  for await (const step of copyKeys(between(cluster, 0, 1), [['k11'], ['k12']])) {
    expect(step.refused.map(({ key, sqlstate }) => [key, sqlstate])).toEqual([[['k11'], '23505']]);
    expect(step.written).toBe(1);
  }
});

test('reading all shards returns every key once, by shard and key, however small the batches are', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 50) i`);
  await cluster.query(0, `delete from docs where id in ('k7', 'k8')`);
  const expected = (
    await cluster.query<{ shard: number; id: string }>(
      0,
      'select shard, id from pgquorum.version_docs order by shard, id',
    )
  ).map(({ shard, id }) => ({ shard, key: [id] }));
  expect(new Set(expected.map(({ shard }) => shard)).size).toBeGreaterThan(4);
  const client = await connect(cluster.numbered[0]!.address, { application: 'test' });
  try {
    for (const rows of [1, 7, 50, 500]) {
      const source = await NodeSource.open(client, 'docs', { limit: { rows, bytes: 1_000_000 } });
      const sizes: number[] = [];
      const found = [];
      for await (const { changes, next } of source.from({ shard: 0, after: null })) {
        // The states within a batch are in no particular order.
        const part = changes.map(({ shard, key }) => ({ shard, key }));
        found.push(...expected.filter((position) => part.some(({ key }) => key[0] === position.key[0])));
        sizes.push(part.length);
        if (next !== null) expect(next).toEqual({ shard: found.at(-1)!.shard, after: found.at(-1)!.key });
      }
      expect(found).toEqual(expected);
      expect(sizes).toEqual([...Array<number>(Math.floor(50 / rows)).fill(rows), 50 % rows].filter(Boolean));
    }
  } finally {
    await closeClient(client);
  }
});

test('siblings that stay open under a later write are copied to who has that write already', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { conflicts: { strategy: 'vector-clock' } });
  for (const place of [0, 1])
    await cluster.query(place, `insert into docs values ('k', '[1,2,3]', '{"by":${place}}')`);
  cluster.edges.startAll();
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  await cluster.query(0, `update docs set metadata = '{"by":"on top"}'`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  const whole = await cluster.state(0, 'docs');
  expect(whole.filter((line) => line.startsWith('conflict'))).toHaveLength(1);
  // Simulates a node that began to read the change log only after the conflict record was written.
  await cluster.query(1, 'delete from pgquorum.conflict');
  for await (const step of copyKeys(between(cluster, 0, 1), [['k']])) expect(step.refused).toEqual([]);
  expect(await cluster.state(1, 'docs')).toEqual(whole);
});

test('a copy of what the target lacks leaves out equal states and shards that it does not hold', async () => {
  await using cluster = await startCluster({
    count: 3,
    major: [18, 18, 16],
    collections: ['docs'],
    started: 'nodes',
  });
  await cluster.query(0, `insert into docs select 'k''\\' || i, '[1,2,3]' from generate_series(1, 40) i`);
  for (const place of [0, 1])
    await cluster.query(place, `insert into docs values ('both', '[1,2,${place}]')`);
  await copyAll(between(cluster, 1, 0));
  const target = await cluster.session(2);
  const copied = async (): Promise<number[]> => {
    const steps: CopyStep[] = [];
    const from = { shard: 0, after: null };
    for await (const step of copying(between(cluster, 0, 2), (copy) =>
      copy.from('docs', from, { lackedBy: target }),
    ))
      steps.push(step);
    return [sum(steps, 'read'), sum(steps, 'skipped')];
  };
  expect([await copied(), await copied()]).toEqual([
    [41, 0],
    [0, 41],
  ]);
  expect(await cluster.state(2, 'docs')).toEqual(await cluster.state(0, 'docs'));
  // Without its conflict record, the key has the same version on both nodes, but not the same state.
  await cluster.query(2, 'delete from pgquorum.conflict');
  expect(await copied()).toEqual([1, 40]);
  await cluster.query(0, `update docs set metadata = '{"new": true}'`);
  await cluster.query(2, `update pgquorum.shard_role set role = 'none'`);
  expect(await copied()).toEqual([0, 41]);
});

test('a row that is too long to be sent becomes a dead letter, and the others are copied', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  // Lowers the size limit of a value to 10,000 bytes. The real limit is hundreds of megabytes.
  await cluster.query(
    0,
    `create or replace function pgquorum.sendable(value bytea) returns bytea language plpgsql strict as $$ begin
       if octet_length(value) > 10000 then raise 'too long' using errcode = '54000'; end if; return value;
     end $$;
     insert into docs select 'k' || i, '[1,2,3]',
       jsonb_build_object('t', repeat('x', case i when 7 then 20000 else 1 end)) from generate_series(1, 20) i`,
  );
  const steps = await copyAll(between(cluster, 0, 1, { keeps: { kind: 'all', log: 'wal' } }));
  expect(sum(steps, 'written')).toBe(19);
  expect(await cluster.query(1, 'select key from pgquorum.dead_letter')).toEqual([{ key: 'k7' }]);
});
