/**
 * Capture must re-read a row whose shard has moved away from the origin, but no replica of the shard can be reached.
 */
import { expect, test } from '@jest/globals';
import { ReplicaFallback } from '#core/changelog/wal/replica-fallback.pg.ts';
import type { Reread } from '#core/changelog/wal/join.ts';
import type { Version } from '#core/model/versioning/version.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

test('a log that nodes read too goes on without them, and has them again when a replica is back', async () => {
  await using cluster = await startCluster({
    collections: { docs: { shards: 1, replicationFactor: 2 } },
    started: 'nodes',
  });
  const client = await cluster.session(0);
  await client.query(`insert into docs values ('k', '[1,2,3]')`);
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  const { rows } = await client.query<{ origin: number; counter: string; epoch: string }>(
    'select origin, counter::text, epoch::text from pgquorum.version_docs',
  );
  const dot = { origin: rows[0]!.origin, counter: Number(rows[0]!.counter) };
  const epoch = BigInt(rows[0]!.epoch);
  const version = { dot, epoch, clock: { [dot.origin]: dot.counter } } as unknown as Version;
  const wanted: Reread[] = [{ collection: 'docs', key: ['k'], version, seen: null }];
  const missed: string[] = [];
  const addresses = cluster.numbered.map(({ address }) => ({ ...address }));
  const urls = addresses.map(({ url }) => url);
  for (const address of addresses) address.url = 'postgres://nobody@127.0.0.1:1/none';
  const elsewhere = new ReplicaFallback({
    nodes: addresses,
    onMissed: (collection, keys) => void missed.push(`${collection} ${keys.join()}`),
  });
  const read = async () => [
    ...(await elsewhere.read(client, { collection: 'docs', wanted }, new AbortController().signal)).values(),
  ];
  expect(await read()).toEqual([]);
  expect(missed).toEqual(['docs k']);
  const before = performance.now();
  expect(await read()).toEqual([]);
  expect(performance.now() - before).toBeLessThan(4000); // only the first read waits for the replicas
  for (const [at, address] of addresses.entries()) address.url = urls[at]!;
  const found = await eventually('a replica tells', async () => {
    const changes = await read();
    return changes.length > 0 ? changes : null;
  });
  expect(found.map(({ key, version: { dot: reported } }) => [key, reported])).toEqual([[['k'], dot]]);
});
