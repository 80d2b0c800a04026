/** A request is repeated through gateways in three regions, while one of them is cut off and two clocks are slow. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { awaitAll } from '#core/postgres/await-all.ts';
import { FakeClock, findFakeClock } from '#testing/fake-clock.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { distances, scale, startRegions, type Site, type RegionalCluster } from '../regions/distances.ts';

const found = findFakeClock();
const missing = 'missing' in found ? found.missing : undefined;
if (missing !== undefined) process.stderr.write(`skipped: repeats in regions (${missing})\n`);

/** How far the clocks of n1, n2 and n3 are behind, in seconds. That is longer than any partition. */
const behind = [20, 10, 0];

(missing === undefined ? describe : describe.skip)('three regions with slow clocks', () => {
  const stack = new AsyncDisposableStack();
  let cluster: RegionalCluster;

  beforeAll(async () => {
    if ('missing' in found) throw new Error(found.missing);
    const clocks = behind.map(() => stack.use(new FakeClock(found.library)));
    const servers = { environment: (at: number) => clocks[at]!.environment };
    cluster = stack.use(await startRegions({ servers, collections: { docs: {} } }));
    for (const [at, clock] of clocks.entries()) clock.set(-behind[at]!);
    scale(cluster, 1);
  });
  afterAll(() => stack.disposeAsync());

  const linksBetween = ([region, other]: readonly [string, string]) => [
    cluster.regions.link(region, other),
    cluster.regions.link(other, region),
  ];

  /** Cuts these pairs of regions apart while `during` runs. */
  async function parted(pairs: readonly (readonly [string, string])[], during: () => Promise<unknown>) {
    const links = pairs.flatMap(linksBetween);
    for (const link of links) link.blackHole();
    try {
      await during();
    } finally {
      cluster.regions.reconnect();
      // Connections that have lost data would stay silent for half a minute.
      for (const link of links) link.reset();
    }
  }

  const around = (region: string) =>
    distances.flatMap(({ between }) => (between.some((name) => name === region) ? [between] : []));

  const untilAlike = () =>
    eventually(
      'all nodes have the same rows',
      async () => {
        const rows = await Promise.all(
          [0, 1, 2].map((at) => cluster.query(at, 'select id, metadata from docs order by id')),
        );
        expect(rows).toEqual([rows[0], rows[0], rows[0]]);
        return true;
      },
      longWait,
    );

  test('no try of a repeated request undoes a later write when a partition ends', async () => {
    const [slow, other, apart] = cluster.sites;
    const vectors = '/v1/collections/docs/vectors';
    const upsert = (through: Site, id: string, isRetry: boolean, timeoutMs = 60_000) =>
      through.gateway.send('POST', `${vectors}?consistency=quorum&timeoutMs=${timeoutMs}`, {
        body: { vectors: [{ id, embedding: null }] },
        headers: { 'idempotency-key': id, 'idempotency-retry': String(isRetry) },
      });
    const remove = (id: string) =>
      slow.client.vectors.deleteAll('docs', [id], {
        consistency: 'quorum',
        retries: 100,
        deadlineMs: 300_000,
      });
    // The first try stays in the region that is cut off. Its timestamp is later than the one that the retry would get.
    const firstTryApart = async (): Promise<void> => {
      expect((await upsert(apart, 'begun-apart', false, 1500)).status).toBeGreaterThan(500);
      await eventually(
        'the retry succeeds',
        async () => (await upsert(slow, 'begun-apart', true)).status === 200,
        longWait,
      );
      await remove('begun-apart');
    };
    // The retry reaches the isolated region before the first try is replicated there, and before the gateway of that
    // region knows that it is cut off.
    const retryApart = async (): Promise<void> => {
      expect((await upsert(apart, 'retried-apart', true, 8000)).status).toBeGreaterThan(500);
    };
    const inbound = [slow, other].flatMap(({ name }) => [
      cluster.regions.link(apart.name, name).toClient,
      cluster.regions.link(name, apart.name).toServer,
    ]);
    try {
      for (const faults of inbound) faults.swallowFrom = (piece) => piece.includes('retried-apart');
      await eventually(
        'it is written',
        async () => (await upsert(slow, 'retried-apart', false)).status === 200,
      );
      await remove('retried-apart');
    } finally {
      for (const faults of inbound) faults.swallowFrom = null;
    }
    await parted(around(apart.name), () => awaitAll([firstTryApart(), retryApart()]));
    await untilAlike();
    expect(await cluster.query(0, `select id from docs where id like '%-apart'`)).toEqual([]);
  });
});
