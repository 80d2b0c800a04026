/** Counts the round trips of reads and patches beyond ONE, from the gateway beside n1. The unit is 70 ms. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { PgquorumClient } from '../../libs/client/client.ts';
import { nearestMs, startScene, type Scene } from './scene.ts';

const dimension = 2000;
const embedding = Array.from({ length: dimension }, (_, at) => Math.sin(at));
const farthest = 150 / nearestMs;
const quorum = { consistency: 'quorum' } as const;

let scene: Scene;
let vectors: PgquorumClient['vectors'];

beforeAll(async () => {
  scene = await startScene({ collections: { docs: { dimension } } });
  ({ vectors } = scene.places[0].client);
});
afterAll(async () => scene?.[Symbol.asyncDispose]());

/** Writes a row on all nodes, and returns its version. A recent row may not be on the disks of all replicas yet. */
async function put(id: string): Promise<string> {
  await vectors.upsert('docs', [{ id, embedding }], { consistency: 'all' });
  return (await vectors.get('docs', id, quorum)).version!.text;
}

async function idWithPrimary(name: string, primary: string): Promise<string> {
  for (let turn = 0; ; turn++) {
    const { body } = await scene.places[0].gateway.send('GET', `/v1/cluster/shards/docs/of/${name}${turn}`);
    if ((body as { primary: string }).primary === primary) return `${name}${turn}`;
  }
}

async function expectTrips(trips: number, call: (turn: number) => Promise<unknown>): Promise<void> {
  const atMost = trips + 0.25;
  const took = await scene.roundTrips(call, { atMost });
  process.stderr.write(`TRIPS ${expect.getState().currentTestName} ${took}\n`);
  expect(took).toBeLessThanOrEqual(atMost);
}

test.each([
  ['quorum', 1],
  ['all', farthest],
] as const)('a read at %s takes one round trip', async (consistency, trips) => {
  await put(consistency);
  await expectTrips(trips, () => vectors.get('docs', consistency, { consistency }));
});

test('a read takes the vector from the near replica alone', async () => {
  await put('near');
  const reads = 10;
  scene.regions.clearTraffic();
  for (let turn = 0; turn < reads; turn++) await vectors.get('docs', 'near', { consistency: 'all' });
  const { bytesToClient } = scene.regions.traffic({ from: 'n1', application: /^pgquorum gateway$/ });
  expect(bytesToClient).toBeGreaterThan(0);
  expect(bytesToClient / reads).toBeLessThan(2 * dimension);
});

// The gateway's own replica is the second of the majority. If it is the primary, a neighbour is asked before and after.
test.each([
  ['n1', 2],
  ['n2', 1],
  ['n3', farthest],
])('a patch and a compare-and-set with the primary %s take %d round trips', async (primary, trips) => {
  const id = await idWithPrimary('patched', primary);
  let ifMatch = await put(id);
  await expectTrips(trips, async (turn) => {
    const patched = await vectors.patch('docs', id, { metadata: { turn } }, { ...quorum, ifMatch });
    expect(patched.coordinator).toBe(primary);
    ifMatch = patched.version.text;
  });
  await expectTrips(trips, (turn) => vectors.patch('docs', id, { metadata: { turn } }, quorum));
});

test('a refusal takes one round trip', async () => {
  const [there, missing] = [await idWithPrimary('there', 'n2'), await idWithPrimary('missing', 'n2')];
  await put(there);
  for (const [id, code] of [
    [there, 'version_mismatch'],
    [missing, 'vector_not_found'],
  ] as const)
    await expectTrips(1, () =>
      expect(vectors.patch('docs', id, { metadata: {} }, { ...quorum, ifMatch: '1.0' })).rejects.toMatchObject({
        code,
      }),
    );
});
