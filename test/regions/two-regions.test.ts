/** The two layouts of docs/operating/regions.md that use copies and zones: what they cost, and what they survive. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { WriteOptions } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl } from '../harness/sql-port.ts';
import { upsert } from '../harness/workloads/keys.ts';
import { roundTrips, scale } from './distances.ts';

let cluster: Cluster;
let keys = 0;

/** The first gateway is in `eu`, and the second in `us`. */
function withLayout(regions: readonly string[], definition: object): void {
  beforeAll(async () => {
    cluster = await startCluster({
      count: regions.length,
      regions,
      servers: true,
      gateways: 2,
      env: patientEnv,
      collections: { docs: definition },
      started: false,
    });
    scale(cluster, 1);
    await cluster.start();
    await Promise.all([cluster.ready(), createPortRole(cluster)]);
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());
}

const write = (options: WriteOptions = {}, gateway = 0) =>
  upsert(
    cluster.client(gateway),
    'docs',
    { id: `k${++keys}`, embedding: [1, 2, 3] },
    { retries: 0, ...options },
  );

async function insert(session: { query(sql: string): Promise<unknown> }): Promise<string> {
  const id = `k${++keys}`;
  await session.query(`insert into docs (id) values ('${id}')`);
  return id;
}

async function insertAndWait(parameters: string): Promise<string> {
  const id = await insert({ query: (sql) => cluster.query(0, sql) });
  await cluster.query(0, `call pgquorum.await_replicas(timeout_ms => 60000, ${parameters})`);
  return id;
}

const idsOn = async (place: number): Promise<string[]> =>
  (await cluster.query<{ id: string }>(place, 'select id from docs')).map(({ id }) => id);

/** A busy machine only makes a sample longer, so a write that has waited for the other region never counts as 0. */
async function expectTrips(count: number, call: () => Promise<unknown>): Promise<void> {
  const least = await roundTrips(cluster, call, { atMost: count + 0.3 });
  expect(least).toBeGreaterThanOrEqual(0.98 * count);
  expect(least).toBeLessThanOrEqual(count + 0.3);
}

describe('two nodes in each region, at one with two copies', () => {
  withLayout(['eu', 'eu', 'us', 'us'], { consistency: 'one', copies: 2 });
  const twoCopies = `level => 'one', copies => 2`;

  test('a write with two copies takes no round trip between the regions, and one at quorum takes one', async () => {
    for (const gateway of [0, 1]) await expectTrips(0, () => write({}, gateway));
    await expectTrips(0, () => insertAndWait(twoCopies));
    const session = await cluster.session(
      portUrl(cluster, { route: 'nearest', consistency: 'one', copies: 2 }),
    );
    await expectTrips(0, () => insert(session));
    await expectTrips(1, () => write({ consistency: 'quorum' }));
  });

  test('both regions go on while they are cut off from each other, and a lost disk loses no write', async () => {
    cluster.regions.cutOff('us');
    await eventually('quorum fails', () =>
      write({ consistency: 'quorum', timeoutMs: 1000 }).then(
        () => false,
        ({ code }: { code: string }) => code === 'replicas_unavailable',
      ),
    );
    expect((await eventually('us writes', () => write({}, 1))).acks.toSorted()).toEqual(['n3', 'n4']);
    const acknowledged = [await insertAndWait(twoCopies)];
    // From here on, only the wait of the gateway brings a row to the second node.
    for (const place of [0, 1]) await cluster.replicators[place]!.stop();
    for (let turn = 0; turn < 10; turn++) acknowledged.push((await write()).id);
    await Promise.all([0, 1].map((place) => cluster.servers[place]!.kill9()));
    for (const survivor of [0, 1]) {
      await cluster.servers[survivor]!.start();
      expect(await idsOn(survivor)).toEqual(expect.arrayContaining(acknowledged));
    }
  });
});

describe('two nodes in one region and one in the other, at quorum in two zones', () => {
  withLayout(['eu', 'eu', 'us'], { zones: 2 });

  test('a write in two zones takes one round trip between the regions, and one in one zone takes none', async () => {
    for (const gateway of [0, 1]) await expectTrips(1, () => write({}, gateway));
    await expectTrips(1, () => insertAndWait('zones => 2'));
    const session = await cluster.session(portUrl(cluster, { route: 'nearest', zones: 2 }));
    await expectTrips(1, () => insert(session));
    await expectTrips(0, () => write({ zones: 1 }));
  });

  test('each region has every acknowledged write, and writes fail while one region is down', async () => {
    scale(cluster, 3);
    const acknowledged = [await insertAndWait('zones => 2')];
    for (const gateway of [0, 1, 0])
      acknowledged.push((await eventually('a write', () => write({}, gateway))).id);
    cluster.regions.cutOff('us');
    await cluster.servers[2]!.kill9();
    await cluster.servers[2]!.start();
    expect(await idsOn(2)).toEqual(expect.arrayContaining(acknowledged));
    expect([...(await idsOn(0)), ...(await idsOn(1))]).toEqual(expect.arrayContaining(acknowledged));

    for (const gateway of [0, 1])
      await eventually('the write is refused', async () => {
        await expect(write({ timeoutMs: 1000 }, gateway)).rejects.toMatchObject({
          code: 'replicas_unavailable',
        });
        return true;
      });
    expect(await idsOn(2)).not.toContain(`k${keys}`);
    await eventually('a majority in one zone still writes', () => write({ zones: 1 }));
    await eventually('health says that the writes fail', async () => {
      expect((await cluster.client().cluster.health()).unavailable).toContainEqual(
        expect.objectContaining({ collections: ['docs'], what: expect.stringContaining('copies and zones') }),
      );
      return true;
    });
  });
});
