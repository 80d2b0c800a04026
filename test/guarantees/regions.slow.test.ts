/**
 * Histories at QUORUM through gateways in three regions. Two nodes have slow clocks, regions are cut off, answers get
 * lost, and our client repeats its requests through any gateway. history/order.ts has the rules. PGQUORUM_TEST_SEED
 * repeats the random choices, but not the timing.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { settled } from '#core/postgres/settled.ts';
import { FakeClock, findFakeClock } from '#testing/fake-clock.ts';
import { startServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { distances, startScene, type Place, type Scene } from '../regions/scene.ts';
import { Prng } from '../simulation/prng.ts';
import { anomaliesOf, type Step } from './history/order.ts';
import { counterKey, RegionalClient, rowKeys } from './history/regional-client.ts';

const found = findFakeClock();
const missing = 'missing' in found ? found.missing : undefined;
if (missing !== undefined) process.stderr.write(`skipped: histories in regions (${missing})\n`);

const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const seed = Number(process.env['PGQUORUM_TEST_SEED'] ?? Math.floor(Math.random() * 2 ** 31));
const rounds = Number(process.env['PGQUORUM_TEST_ROUNDS'] ?? (long ? 60 : 2));
const clientsPerRegion = 3;
/** The steps between two partitions. A busy machine needs more time for them. */
const stepsPerRound = 100;
/** How far the clocks of n1, n2 and n3 are behind, in seconds. That is longer than any partition. */
const behind = [20, 10, 0];

(missing === undefined ? describe : describe.skip)('three regions with slow clocks', () => {
  const stack = new AsyncDisposableStack();
  let scene: Scene;

  beforeAll(async () => {
    if ('missing' in found) throw new Error(found.missing);
    const clocks = behind.map(() => stack.use(new FakeClock(found.library)));
    const servers = stack.use(await startServers({ count: 3, environment: (at) => clocks[at]!.environment }));
    const counted = { conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } } as const;
    scene = stack.use(await startScene({ nodes: servers.nodes, collections: { docs: {}, counted } }));
    const counter = [{ id: counterKey, embedding: null }];
    await scene.places[0].client.vectors.upsert('counted', counter, { consistency: 'all' });
    for (const [at, clock] of clocks.entries()) clock.set(-behind[at]!);
    scene.scale(1);
  });
  afterAll(() => stack.disposeAsync());

  const linksBetween = ([one, other]: readonly [string, string]) => [
    scene.regions.link(one, other),
    scene.regions.link(other, one),
  ];

  /** Cuts these pairs of regions apart while `during` runs. */
  async function parted(pairs: readonly (readonly [string, string])[], during: () => Promise<unknown>) {
    const links = pairs.flatMap(linksBetween);
    for (const link of links) link.blackHole();
    try {
      await during();
    } finally {
      scene.regions.reconnect();
      // Connections that have lost data would stay silent for half a minute.
      for (const link of links) link.reset();
    }
  }

  const around = (region: string) =>
    distances.flatMap(({ between }) => (between.some((name) => name === region) ? [between] : []));

  const untilAlike = () =>
    eventually('all nodes have the same rows', async () => {
      const rows = await Promise.all(
        [0, 1, 2].map((at) => scene.cluster.query(at, 'select id, metadata from docs order by id')),
      );
      expect(rows).toEqual([rows[0], rows[0], rows[0]]);
      return true;
    });

  test('no try of a repeated request undoes a later write when a partition ends', async () => {
    const [slow, other, apart] = scene.places;
    const vectors = '/v1/collections/docs/vectors';
    const upsert = (through: Place, id: string, isRetry: boolean, timeoutMs = 60_000) =>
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
    // The first try stays in the region that is cut off, with a later time than the retry would get.
    const firstTryApart = async (): Promise<void> => {
      expect((await upsert(apart, 'begun-apart', false, 1500)).status).toBeGreaterThan(500);
      await eventually(
        'the retry succeeds',
        async () => (await upsert(slow, 'begun-apart', true)).status === 200,
      );
      await remove('begun-apart');
    };
    // The retry comes to that region before the first try does, and before its gateway knows that it is cut off.
    const retryApart = async (): Promise<void> => {
      expect((await upsert(apart, 'retried-apart', true, 8000)).status).toBeGreaterThan(500);
    };
    const inbound = [slow, other].flatMap(({ name }) => [
      scene.regions.link(apart.name, name).toClient,
      scene.regions.link(name, apart.name).toServer,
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
    await parted(around(apart.name), () => settled([firstTryApart(), retryApart()]));
    await untilAlike();
    expect(await scene.cluster.query(0, `select id from docs where id like '%-apart'`)).toEqual([]);
  });

  test(
    'no write loses to an earlier one, a deleted row stays deleted, and no request is done twice',
    async () => {
      process.stderr.write(`regions: PGQUORUM_TEST_SEED=${seed}\n`);
      const random = new Prng(seed);
      const history: Step[] = [];
      const ports = scene.places.map(({ gateway }) => gateway.gateway.httpPort);
      const clients = Array.from({ length: clientsPerRegion * ports.length }, (_, at) => {
        const own = [...ports.slice(at % ports.length), ...ports.slice(0, at % ports.length)];
        return new RegionalClient({ name: `c${at}`, ports: own, random: new Prng(seed + at + 1), history });
      });
      const end = new AbortController();
      const failures: unknown[] = [];
      const fail = (cause: unknown): void => {
        failures.push(cause);
        end.abort();
      };
      const running = Promise.all(
        clients.map(async (client) => {
          while (!end.signal.aborted) await client.step().catch(fail);
        }),
      );
      const goOn = (until = history.length + stepsPerRound) =>
        eventually('the clients go on', () => end.signal.aborted || history.length >= until);
      try {
        await goOn();
        for (let round = 0; round < rounds && !end.signal.aborted; round++) {
          const pairs = around(scene.places[random.below(3)]!.name);
          await parted(random.chance(75) ? pairs : [pairs[random.below(2)]!], () =>
            sleep(random.between(1000, 4500)),
          );
          await goOn();
        }
      } finally {
        end.abort();
        await running;
      }
      expect(failures).toEqual([]);
      await untilAlike();
      await Promise.all([...rowKeys.map((key, at) => clients[at]!.read(key)), clients.at(-1)!.count()]);

      const kinds = Object.entries(Object.groupBy(history, ({ kind }) => kind));
      const repeats = clients.reduce((sum, client) => sum + client.repeats, 0);
      const told = kinds.map(([kind, steps]) => `${kind} ${steps.length}`).join(', ');
      process.stderr.write(`regions: ${told}; ${repeats} repeated after their acknowledgement\n`);
      expect(anomaliesOf(history)).toEqual([]);
      expect(repeats).toBeGreaterThan(0);
    },
    600_000 + rounds * 60_000,
  );
});
