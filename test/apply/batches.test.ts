/**
 * BATCH_SIZE and SYNC_INTERVAL_MS decide which changes an applier puts into one transaction. The xmin of a row shows
 * which transaction wrote it.
 */
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

/** The number of rows that each apply transaction wrote. */
const transactions = async (cluster: Cluster): Promise<number[]> =>
  (
    await cluster.query<{ rows: number }>(
      1,
      'select count(*)::int as rows from docs group by xmin::text order by min(id)',
    )
  ).map(({ rows }) => rows);
const arrived = (cluster: Cluster, rows: number) =>
  eventually(`${rows} rows have arrived`, async () => {
    const found = await transactions(cluster);
    return found.reduce((sum, count) => sum + count, 0) === rows;
  });

test('small commits share a transaction up to the batch size', async () => {
  for (const [batchSize, most] of [
    [10, 10],
    [500, 100],
  ] as const) {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
    await cluster.query(
      0,
      `do $$ begin for i in 1..100 loop insert into docs values (lpad(i::text, 3, '0'), '[1,2,3]'); commit; end loop;
       end $$`,
    );
    cluster.edges.start(0, 1, { lanes: 1, batchSize, syncIntervalMs: 3000 });
    await arrived(cluster, 100);
    expect(await transactions(cluster)).toEqual(Array.from({ length: 100 / most }, () => most));
  }
});

test('small commits wait for the sync interval and are applied together; a full batch does not wait', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  /** Writes each row in its own transaction, one directly after the other. */
  const write = (...ids: string[]) =>
    cluster.query(
      0,
      `do $$ declare one text; begin foreach one in array '{${ids.join(',')}}'::text[] loop insert into docs ` +
        `values (one, '[1,2,3]'); commit; end loop; end $$`,
    );
  cluster.edges.start(0, 1, { lanes: 1, batchSize: 500, syncIntervalMs: 3000 });
  await write('a', 'b', 'c', 'd', 'e');
  await arrived(cluster, 5);
  expect(await transactions(cluster)).toEqual([5]);
  await cluster.edges.stop();
  // The sync interval is longer than the test waits, so only a full batch can be applied.
  cluster.edges.start(0, 1, { lanes: 1, batchSize: 4, syncIntervalMs: 60_000 });
  await write('f', 'g', 'h', 'i', 'j');
  await arrived(cluster, 9);
  expect(await transactions(cluster)).toEqual([5, 4]);
  // Changes that are still waiting are applied when the edge stops.
  await cluster.edges.stop();
  expect(await transactions(cluster)).toEqual([5, 4, 1]);
});

test('what a node far away has missed goes there in few transactions', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const far = cluster.numbered[1]!;
  await using proxy = await FaultProxy.beforeUrl(far.address.url);
  proxy.toServer.delayMs = proxy.toClient.delayMs = 40;
  const target = { ...far, address: { ...far.address, url: proxy.through(far.address.url) } };
  cluster.edges.start(0, 1, { target });
  await cluster.query(0, `insert into docs values ('first', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  for (let at = 0; at < 4000; at += 100)
    await cluster.query(
      0,
      `insert into docs select 'k' || i, '[1,2,3]' from generate_series($1::int, $1 + 99) i`,
      [at],
    );
  cluster.edges.start(0, 1, { target });
  await cluster.edges.caughtUp();
  const rows = await transactions(cluster);
  expect(rows.reduce((sum, count) => sum + count, 0)).toBe(4001);
  // A lane starts with small batches, but the 40 commits do not each get a transaction.
  expect(rows.length).toBeLessThan(40);
});

test('the rows that lose in a batch are asked for together, not one by one', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const target = cluster.numbered[1]!;
  await using proxy = await FaultProxy.beforeUrl(target.address.url);
  const behind = { ...target, address: { ...target.address, url: proxy.through(target.address.url) } };
  for (const place of [0, 1])
    await cluster.query(
      place,
      `insert into docs (id, metadata) select 'k' || i, '{"at": ${place}}' from generate_series(1, 200) i`,
    );
  let asked = 0;
  proxy.toServer.cutWithin = (piece) => {
    if (/as row\s+from unnest/.test(String(piece))) asked += 1;
    return false;
  };
  cluster.edges.start(0, 1, { target: behind });
  await cluster.edges.caughtUp();
  expect(await cluster.query(1, 'select from pgquorum.conflict')).toHaveLength(200);
  expect(asked).toBeGreaterThan(0);
  expect(asked).toBeLessThan(20);
});
