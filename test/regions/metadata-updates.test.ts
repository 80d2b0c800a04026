/** Counts what an update of metadata costs between regions. The vector does not change, so it must not travel. */
import { expect, test } from '@jest/globals';
import { publicationCheckMs } from '#core/changelog/wal/publication.pg.ts';
import { Regions } from '#local-cluster/regions.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

const rows = 40;

test('an update of metadata at 768 dimensions costs no round trip, and at most 1,200 bytes', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension: 768 });
  await using regions = await Regions.of(cluster.numbered.map(({ address }) => address));
  const addresses = regions.seenFrom('n2');
  cluster.numbered = cluster.numbered.map((node, at) => ({ ...node, address: addresses[at]! }));
  const edge = cluster.edges.start(0, 1);
  await cluster.query(
    0,
    `insert into docs (id, embedding)
     select 'k' || n, (select array_agg(random()) from generate_series(n, n + 767))::vector
     from generate_series(0, ${rows - 1}) n`,
  );
  await cluster.edges.caughtUp();
  regions.shape({ roundTripMs: 30 });

  const update = (turn: number) =>
    cluster.query(0, 'update docs set metadata = $2 where id = $1', [`k${turn % rows}`, { turn }]);
  const arrived = (turn: number) =>
    eventually(`update ${turn} has arrived`, async () => {
      return (await cluster.query(1, 'select from docs where metadata = $1', [{ turn }])).length === 1;
    });
  let turn = 0;
  // First each update waits until the one before it has arrived, so updates cannot share a round trip. Then the updates
  // are made without waiting for the target.
  for (const [count, isAlone] of [
    [20, true],
    [3 * rows, false],
  ] as const) {
    const began = performance.now();
    regions.clearTraffic();
    for (const end = turn + count; turn < end; turn++) {
      await update(turn);
      if (isAlone || turn === end - 1) await arrived(turn);
    }
    const { roundTrips, bytesToClient, bytesToServer } = regions.traffic();
    // A reader checks its publication from time to time, however many transactions there are.
    expect(roundTrips).toBeLessThanOrEqual(1 + Math.ceil((performance.now() - began) / publicationCheckMs));
    expect((bytesToClient + bytesToServer) / count).toBeLessThanOrEqual(1200);
    expect(bytesToClient / count).toBeGreaterThan(100);
  }
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));
  expect(edge.failures).toEqual([]);
});
