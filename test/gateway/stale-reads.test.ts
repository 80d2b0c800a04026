/**
 * Searches, lists and reads at ONE while replicas lack changes. Each node has a region of its own. The tests read
 * through the gateway beside n1, and write through the gateway beside n2.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient, type StoredVector } from '../../libs/client/index.ts';
import { runCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { partition } from '../harness/faults/network.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { metricIn } from '../support/metric-lines.ts';

/** The bound of docs/concepts/guarantees.md. */
const boundMs = 10_000;
const embedding = [1, 2, 3];
/** Enough keys for all shards. */
const ids = Array.from({ length: 12 }, (_, at) => `k${at}`);
const patient = { everyMs: 200 };

interface Seen {
  /** Whether the answer shows the round in all rows. */
  readonly isNew: boolean;
  readonly staleMs: number | undefined;
}

/** Reads all rows in each possible way. */
async function readAll(
  { vectors }: PgquorumClient,
  collection: string,
  round: number,
): Promise<Record<string, Seen>> {
  const filter = { round };
  const search = await vectors.search(collection, { embedding, filter, k: 100 });
  const page = await vectors.list(collection, { filter });
  const count = await vectors.count(collection, { filter });
  const facets = await vectors.facets(collection, { filter, fields: ['round'] });
  const rows = (await vectors.getAll(collection, ids)) as StoredVector[];
  return {
    search: { isNew: search.matches.length === ids.length, staleMs: search.staleMs },
    list: { isNew: page.items.length === ids.length, staleMs: page.staleMs },
    count: { isNew: count.count === ids.length, staleMs: count.staleMs },
    facets: { isNew: facets.facets[0]!.values[0]?.count === ids.length, staleMs: facets.staleMs },
    ...Object.fromEntries(
      rows.map(({ id, metadata, staleMs }) => [
        id,
        { isNew: (metadata as typeof filter).round === round, staleMs },
      ]),
    ),
  };
}

describe.each(await changeLogs())('with the log %s', (log) => {
  let cluster: Cluster;
  let reader: PgquorumClient;
  let rounds = 0;

  beforeAll(async () => {
    const collections = { docs: {}, other: {}, parts: { shards: 3, replicationFactor: 2 } };
    cluster = await startCluster({ log, regions: true, gateways: 2, collections });
    reader = cluster.client(0);
    await cluster.ready();
    for (const collection of Object.keys(collections)) await write(collection, 'all');
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  /** Gives all rows a new round. No row is first written on n1. */
  async function write(collection: string, consistency: 'one' | 'all' = 'one') {
    const round = ++rounds;
    const items = ids.map((id) => ({ id, embedding, metadata: { round } }));
    await eventually('the rows are written', async () => {
      const { results } = await cluster.client(1).vectors.upsert(collection, items, { consistency });
      return results.every((result) => 'coordinator' in result && result.coordinator !== 'n1');
    });
    return { collection, round, atMs: performance.now() };
  }
  type Written = Awaited<ReturnType<typeof write>>;

  /** Reads once, and expects that an answer without the write says so. Returns the answers. */
  async function expectBound({ collection, round, atMs }: Written, api = reader): Promise<Seen[]> {
    const ageMs = performance.now() - atMs;
    const seen = await readAll(api, collection, round);
    const broken = Object.entries(seen).filter(
      ([, { isNew, staleMs = boundMs }]) => !isNew && staleMs < ageMs,
    );
    expect({ ageMs, broken }).toMatchObject({ broken: [] });
    return Object.values(seen);
  }

  const isPast = ({ atMs }: Pick<Written, 'atMs'>): boolean => performance.now() - atMs > boundMs + 1000;

  /** On a busy machine an answer may be marked although its node lacks nothing, so this waits for unmarked ones. */
  async function expectCurrent(written: Written, api = reader): Promise<void> {
    await eventually('the bound has passed', () => isPast(written));
    const seen = await expectBound(written, api);
    if (seen.some(({ staleMs }) => staleMs !== undefined))
      await eventually(
        'all answers are current',
        async () =>
          (await expectBound(written, api)).every(({ isNew, staleMs }) => isNew && staleMs === undefined),
        patient,
      );
  }

  const answersNear = (collection: string): Promise<true> =>
    eventually(
      `n1 answers for ${collection}, without a mark`,
      async () => {
        const { nodes, staleMs } = await reader.vectors.search(collection, { embedding });
        const row = await reader.vectors.get(collection, 'k0');
        expect([nodes, staleMs, row.node, row.staleMs]).toEqual([['n1'], undefined, 'n1', undefined]);
        return true;
      },
      patient,
    );

  test('a near node that applies nothing is avoided, also by a new gateway, until it has caught up', async () => {
    await answersNear('docs');
    await cluster.replicators[0]!.stop();
    try {
      const written = [await write('docs'), await write('parts')];
      for (const each of written) await expectCurrent(each);
      await using fresh = cluster.program('gateway', { beside: 0 });
      await fresh.start();
      for (const each of written) await expectCurrent(each, new PgquorumClient({ url: fresh.url }));
    } finally {
      await cluster.replicators[0]!.start();
    }
    await answersNear('docs');
  });

  test('a node with parked changes is avoided only for their collection', async () => {
    await using user = await cluster.session(0);
    await user.query('begin; select from docs for update');
    await expectCurrent(await write('docs'));
    await answersNear('other');
    await user.query('rollback');
    await answersNear('docs');
  });

  test('while a peer is lost, the near node answers without a mark, unless it stalls too', async () => {
    const heal = partition(cluster.regions.linksOf('n3'));
    try {
      const lost = { atMs: performance.now() };
      await eventually('the bound has passed', () => isPast(lost));
      await answersNear('docs');
      await cluster.replicators[0]!.stop();
      try {
        await expectCurrent(await write('docs'));
      } finally {
        await cluster.replicators[0]!.start();
      }
    } finally {
      heal();
    }
    await answersNear('docs');
  });

  test('a region that is cut off answers, and says how old each answer may be', async () => {
    await answersNear('docs');
    const cutAtMs = performance.now();
    const heal = partition(cluster.regions.linksOf('n1'));
    try {
      const written = await write('docs');
      await eventually('the bound has passed', () => isPast(written));
      for (const { staleMs } of await expectBound(written))
        expect(staleMs).toBeLessThan(performance.now() - cutAtMs + 2 * boundMs);
      const marked = { staleMs: expect.any(Number) };
      await expect(reader.vectors.get('docs', 'unknown')).rejects.toMatchObject({
        status: 404,
        body: marked,
      });
      expect(await reader.vectors.search('docs', { embedding, groupBy: { field: 'round' } })).toMatchObject(
        marked,
      );

      using grpc = new GrpcClient(cluster.gateway.gateway.grpcPort);
      const call = (method: string, request: object = {}) =>
        grpc.call('Vectors', method, { collection: 'docs', ...request });
      const sent = { staleMs: expect.stringMatching(/^\d{5,}$/) };
      expect(await call('Search', { id: 'k0' })).toMatchObject(sent);
      expect(await call('Get', { ids: ['k0', 'unknown'] })).toMatchObject({ results: [sent, sent] });
      for (const method of ['List', 'Count']) expect(await call(method)).toMatchObject(sent);

      const env = { PGQUORUM_URL: cluster.gateways[0]!.url };
      for (const command of ['search docs --embedding [1,2,3]', 'get docs k0', 'rows list docs'])
        expect((await runCli(command.split(' '), { env })).stderr).toContain(
          'may lack the writes of the last',
        );

      const metrics = (await cluster.gateway.send('GET', '/metrics')).body as string;
      expect(metricIn(metrics, 'pgquorum_stale_answers_total', { collection: 'docs' })).toBeGreaterThan(10);
    } finally {
      heal();
    }
    await answersNear('docs');
  });
});
