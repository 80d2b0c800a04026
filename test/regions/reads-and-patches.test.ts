/** Counts the round trips of reads and patches at levels above ONE, from the gateway beside n1. The unit is 70 ms. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { PgquorumClient } from '../../libs/client/client.ts';
import { nearestMs, startRegions, roundTrips, type RegionalCluster } from './distances.ts';
import { nameWithPrimary, primaryOfName } from '../support/primaries.ts';

const dimension = 2000;
const embedding = Array.from({ length: dimension }, (_, at) => Math.sin(at));
const farthest = 150 / nearestMs;
const quorum = { consistency: 'quorum' } as const;

const ledBy = (primary: string): string =>
  primary === primaryOfName('docs') ? 'docs' : nameWithPrimary('led', primary);

let cluster: RegionalCluster;
let vectors: PgquorumClient['vectors'];

beforeAll(async () => {
  const names = ['docs', ...['n1', 'n2'].map(ledBy)];
  const collections = Object.fromEntries(names.map((name) => [name, { dimension }]));
  // A gateway asks only far nodes for their votes early, which saves a round trip. So they are far from the start.
  cluster = await startRegions({ collections }, 0.5);
  ({ vectors } = cluster.sites[0].client);
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

/** Writes a row on all nodes, and returns its version. A recent row may not be on the disks of all replicas yet. */
async function put(id: string, name = 'docs'): Promise<string> {
  await vectors.upsert(name, [{ id, embedding }], { consistency: 'all' });
  return (await vectors.get(name, id, quorum)).version!.text;
}

/** Expects `trips` round trips, with a tolerance of `more`. One more round trip would add at least 1. */
async function expectTrips(
  trips: number,
  call: (turn: number) => Promise<unknown>,
  more = 0.5,
): Promise<void> {
  expect(await roundTrips(cluster, call, { atMost: trips + more })).toBeLessThanOrEqual(trips + more);
}

test.each([
  ['quorum', 1, 0.25],
  ['all', farthest, 0.5],
] as const)('a read at %s takes one round trip', async (consistency, trips, more) => {
  await put(consistency);
  await expectTrips(trips, () => vectors.get('docs', consistency, { consistency }), more);
});

test('a read takes the vector from the near replica alone', async () => {
  await put('near');
  const reads = 10;
  cluster.regions.clearTraffic();
  for (let turn = 0; turn < reads; turn++) await vectors.get('docs', 'near', { consistency: 'all' });
  const { bytesToClient } = cluster.regions.traffic({ from: 'n1', application: /^pgquorum gateway$/ });
  expect(bytesToClient).toBeGreaterThan(0);
  expect(bytesToClient / reads).toBeLessThan(2 * dimension);
});

// The majority is the primary and the gateway's own replica on n1. If n1 is the primary, the gateway asks a neighbour
// before and after the write.
test.each([
  ['n1', 2],
  ['n2', 1],
  ['n3', farthest],
])('a patch and a compare-and-set with the primary %s take their round trips', async (primary, trips) => {
  const name = ledBy(primary);
  const id = 'patched';
  await put(id, name);
  let version: string | undefined;
  // On a busy machine, another node may stand in for the primary. Such a patch only makes its sample longer.
  const patch = async (isCompared: boolean): Promise<void> => {
    const ifMatch = version ?? (await vectors.get(name, id, quorum)).version!.text;
    version = undefined;
    const options = isCompared ? { ...quorum, ifMatch } : quorum;
    const patched = await vectors.patch(name, id, { metadata: { ifMatch } }, options);
    version = patched.version.text;
    if (patched.coordinator !== primary) await patch(isCompared);
  };
  for (const isCompared of [true, false]) await expectTrips(trips, () => patch(isCompared));
});

test('a refusal takes one round trip', async () => {
  await put('there', ledBy('n2'));
  for (const [id, code] of [
    ['there', 'version_mismatch'],
    ['missing', 'vector_not_found'],
  ] as const)
    await expectTrips(1, () =>
      expect(
        vectors.patch(ledBy('n2'), id, { metadata: {} }, { ...quorum, ifMatch: '1.0' }),
      ).rejects.toMatchObject({
        code,
      }),
    );
});
