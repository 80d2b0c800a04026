/**
 * Requests at ONE stay in the region of their gateway. Only a request that is marked as a retry asks other regions for
 * its idempotency key.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { WriteOptions } from '../../libs/client/vectors.ts';
import type { WrittenItem } from '../../libs/client/types.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { startRegions, roundTrips, type Site, type RegionalCluster } from './distances.ts';
import { nameWithPrimary } from '../support/primaries.ts';

const env = { PGQUORUM_CONSISTENCY_LEVEL: 'one' };
const embedding = [1, 2, 3];
const idsOf = (prefix: string, count: number) => Array.from({ length: count }, (_, at) => `${prefix}-${at}`);
const missing = { code: 'vector_not_found' };
const counted = { conflicts: { strategy: 'crdt', crdt: { n: 'g-counter' } } } as const;
/** Makes the nearest node coordinate a write. By default, a patch goes to the primary. */
const here = { coordinator: 'nearest' } as const;
const increment = { crdt: { n: { increment: 1 } } };

async function upsert(
  { client }: Site,
  ids: readonly string[],
  { collection = 'docs', n = 0, ...options }: WriteOptions & { collection?: string; n?: number } = {},
): Promise<WrittenItem[]> {
  const vectors = ids.map((id) => ({ id, embedding, metadata: { n } }));
  return (await client.vectors.upsert(collection, vectors, { retries: 0, ...options }))
    .results as WrittenItem[];
}
const coordinatorsOf = (results: readonly WrittenItem[]): string[] =>
  [...new Set(results.map(({ coordinator }) => coordinator))].toSorted();

describe('with replication', () => {
  let cluster: RegionalCluster;
  beforeAll(async () => {
    cluster = await startRegions({ env, collections: { docs: {}, counted } });
  });
  afterAll(async () => cluster?.[Symbol.asyncDispose]());

  function requestsOf(place: Site): Record<string, (name: string) => Promise<unknown>> {
    const { vectors } = place.client;
    const each = (name: string, work: (id: string) => Promise<unknown>) =>
      Promise.all(idsOf(name, 6).map(work));
    return {
      'a batch of 100, then a read with its token': async (name) => {
        const ids = idsOf(name, 100);
        const { results, token } = await vectors.upsert(
          'docs',
          ids.map((id) => ({ id, embedding })),
        );
        expect(coordinatorsOf(results as WrittenItem[])).toEqual([place.name]);
        expect(await vectors.getAll('docs', ids, { token: token! })).toMatchObject(ids.map((id) => ({ id })));
      },
      'an upsert with a key, a patch, a read, a delete, and a read of what is gone': (name) =>
        each(name, async (id) => {
          await upsert(place, [id], { idempotencyKey: id });
          await vectors.patch('docs', id, { metadata: { m: 1 } }, here);
          expect(await vectors.get('docs', id)).toMatchObject({ metadata: { n: 0, m: 1 } });
          await vectors.delete('docs', id);
          await expect(vectors.get('docs', id)).rejects.toMatchObject(missing);
        }),
      'a read and a delete of an id that never existed': (name) =>
        each(name, async (id) => {
          await expect(vectors.get('docs', id)).rejects.toMatchObject(missing);
          await expect(vectors.delete('docs', id)).rejects.toMatchObject(missing);
        }),
      'an increment': (name) =>
        each(name, async (id) => {
          await upsert(place, [id], { collection: 'counted' });
          await vectors.patch('counted', id, increment, here);
        }),
      'a search, a list and a count': async () => {
        await vectors.search('docs', { embedding });
        await vectors.list('docs', { limit: 5 });
        await vectors.count('docs');
      },
    };
  }

  test('requests at ONE take no round trip between regions', async () => {
    for (const [at, [what, request]] of Object.entries(requestsOf(cluster.sites[0])).entries()) {
      const trips = await roundTrips(cluster, (turn) => request(`trips-${at}-${turn}`), {
        atMost: 0.9,
        scale: 6,
      });
      expect([what, Math.floor(trips)]).toEqual([what, 0]);
    }
  });

  let rounds = 0;
  /** Sends one request of each kind and one write by SQL at the same time. Returns how long they took together. */
  async function round(at: 0 | 1): Promise<number> {
    const name = `cut-${rounds++}`;
    const beganMs = performance.now();
    await Promise.all([
      ...Object.values(requestsOf(cluster.sites[at])).map((request, kind) => request(`${name}-${kind}`)),
      cluster.query(
        at,
        `insert into docs values ($1, '[1,2,3]'), ('both', '[1,2,3]')
        on conflict (id) do update set metadata = to_jsonb($1::text)`,
        [name],
      ),
    ]);
    return performance.now() - beganMs;
  }

  /**
   * Restores the links. Real TCP would retransmit lost data. The simulated links cannot, so the connections that may
   * have lost data are reset.
   */
  function reconnect(): void {
    cluster.regions.reconnect();
    for (const other of ['n2', 'n3']) {
      cluster.regions.link('n1', other).reset();
      cluster.regions.link(other, 'n1').reset();
    }
  }

  test('a region that is cut off never waits for the others, and all converge afterwards', async () => {
    // A request that waits for another region cannot end before a probe gives up, which takes longer than this.
    const waitedMs = 1500;
    await eventually(
      'the first requests after the cut do not wait',
      async () => {
        for (const { gateway } of cluster.sites) {
          const { body } = await gateway.send('GET', '/v1/cluster/nodes');
          const { items } = body as { items: { breaker: string }[] };
          if (items.some(({ breaker }) => breaker !== 'closed')) return false;
        }
        const usualMs = await round(0);
        cluster.regions.cutOff('n1');
        if ((await round(0)) < Math.max(waitedMs, 3 * usualMs)) return true;
        reconnect(); // the machine may have been busy
        return false;
      },
      longWait,
    );
    for (const untilMs = performance.now() + (isLong ? 60_000 : 4000); performance.now() < untilMs;) {
      const tookMs = await Promise.all([round(0), round(1)]);
      if (isLong) expect(Math.max(...tookMs)).toBeLessThan(waitedMs);
    }
    expect((await cluster.sites[0].gateway.send('GET', '/readyz')).status).toBe(200);
    if (isLong) cluster.regions.reconnect();
    else reconnect();
    for (const collection of ['docs', 'counted']) await cluster.converged(collection);
  });
});

describe('while nothing is replicated', () => {
  let cluster: RegionalCluster;
  let first: Site;
  let second: Site;
  let third: Site;
  beforeAll(async () => {
    cluster = await startRegions({ env, collections: { docs: {}, counted }, replicators: 'none' });
    [first, second, third] = cluster.sites;
  });
  afterAll(async () => cluster?.[Symbol.asyncDispose]());

  const requestsOn = async (at: number, id: string): Promise<string[]> => {
    const sql = 'select request from pgquorum.version_docs where id = $1';
    return (await cluster.query<{ request: string }>(at, sql, [id])).map(({ request }) => request);
  };

  test('a collection can ask for the primary, and a request for either', async () => {
    const chosen = nameWithPrimary('chosen', 'n3');
    const ids = idsOf(chosen, 30);
    const write = async (options: WriteOptions = {}) =>
      coordinatorsOf(await upsert(second, ids, { collection: chosen, ...options }));
    const { collections, vectors } = second.client;
    await first.client.collections.put(chosen, { dimension: 3, coordinator: 'primary' });
    expect(await write()).toEqual(['n3']);
    expect((await vectors.getAll(chosen, ids)).filter((result) => 'error' in result)).toEqual([]);
    expect(await write({ coordinator: 'nearest' })).toEqual(['n2']);
    await collections.change(chosen, { consistency: 'one' });
    expect((await collections.get(chosen)).definition.coordinator).toBe('primary');
    await collections.change(chosen, { coordinator: 'nearest' });
    expect(await write()).toEqual(['n2']);
    expect(await write({ coordinator: 'primary' })).toEqual(['n3']);
  });

  test.each(['quorum', 'all'] as const)('upserts and deletes at %s begin nearby too', async (consistency) => {
    const ids = idsOf(consistency, 12);
    const options = { consistency, retries: 10 };
    expect(coordinatorsOf(await upsert(second, ids, options))).toEqual(['n2']);
    const { results } = await third.client.vectors.deleteAll('docs', ids, options);
    if (consistency === 'all') expect(coordinatorsOf(results as WrittenItem[])).toEqual(['n3']);
    expect(results.filter((result) => 'error' in result)).toEqual([]);
  });

  test('a gateway warns if no node is in its zone', async () => {
    const { nodes } = cluster;
    const warning = 'no node is in the zone';
    await using lost = await cluster.startGateway({ PGQUORUM_ZONE: 'nowhere' });
    expect(lost.log.join()).toContain(`${warning} nowhere`);
    expect(lost.log.join()).toContain(nodes.map(({ zone }) => zone).join(', '));
    expect(first.gateway.log.join()).not.toContain(warning);
  });

  test('a read at ONE asks other regions only for the write of its token', async () => {
    const { token } = await first.client.vectors.upsert('docs', [{ id: 'far', embedding }]);
    await expect(second.client.vectors.get('docs', 'far')).rejects.toMatchObject(missing);
    expect(await second.client.vectors.get('docs', 'far', { token: token! })).toMatchObject({ node: 'n1' });
  });

  test('a marked retry in another region writes nothing, and a repeat without a mark is the same write', async () => {
    const idempotencyKey = 'again';
    const done = await upsert(first, ['again'], { idempotencyKey });
    expect(await upsert(first, ['again'], { idempotencyKey })).toEqual(done);
    expect(await upsert(second, ['again'], { idempotencyKey, isRetry: true })).toEqual(done);
    expect(await requestsOn(1, 'again')).toEqual([]);
    expect(coordinatorsOf(await upsert(second, ['again'], { idempotencyKey }))).toEqual(['n2']);
    expect(await requestsOn(1, 'again')).toEqual(await requestsOn(0, 'again'));
  });

  test('gRPC has the mark too', async () => {
    const write = async ({ gateway }: Site, more: object) => {
      using client = new GrpcClient(gateway.gateway.grpcPort);
      const vectors = [{ id: 'grpc', embedding: { values: embedding } }];
      const options = { idempotencyKey: 'grpc', ...more };
      return await client.call('Vectors', 'Upsert', { collection: 'docs', vectors, options });
    };
    const done = await write(first, {});
    expect(await write(second, { idempotencyRetry: true })).toEqual(done);
    expect(await write(second, {})).not.toEqual(done);
  });

  test('two bodies under one key are refused by a node that sees both, and are two writes otherwise', async () => {
    const write = (place: Site, n: number, isRetry = false) =>
      upsert(place, ['two'], { idempotencyKey: 'two', n, isRetry });
    const reused = { code: 'idempotency_key_reused' };
    const original = await write(first, 1);
    await expect(write(first, 2)).rejects.toMatchObject(reused);
    await expect(write(second, 2, true)).rejects.toMatchObject(reused);
    const other = await write(second, 2);
    expect(await requestsOn(1, 'two')).not.toEqual(await requestsOn(0, 'two'));
    expect([await write(third, 1, true), await write(third, 2, true)]).toEqual([original, other]);
  });

  test('the gateway asks all nodes before it repeats a write whose commit was not answered', async () => {
    const { body } = await first.gateway.send('GET', '/v1/cluster/shards/docs/of/unanswered');
    const [primary, next, last] = (body as { replicas: string[] }).replicas.map((name) =>
      cluster.sites.find((place) => place.name === name)!,
    ) as [Site, Site, Site];
    const options = { idempotencyKey: 'unanswered' };
    await upsert(last, ['unanswered'], options);
    const link = cluster.regions.link(next.name, primary.name);
    link.toClient.cutWithin = (piece) => piece.includes('unanswered');
    try {
      const repeated = await upsert(next, ['unanswered'], { ...options, coordinator: 'primary' });
      expect(coordinatorsOf(repeated)).toEqual([last.name]);
    } finally {
      link.heal();
    }
  });

  test('an increment counts once, whatever its mark says', async () => {
    await upsert(first, ['a'], { collection: 'counted', consistency: 'all', retries: 10 });
    const add = async ({ client }: Site, isRetry?: boolean) =>
      (await client.vectors.patch('counted', 'a', increment, { ...here, idempotencyKey: 'add', isRetry }))
        .coordinator;
    expect([await add(first), await add(second), await add(third, false)]).toEqual(['n1', 'n1', 'n3']);
    await cluster.program('replicator').start();
    await cluster.caughtUp();
    for (const { client } of cluster.sites)
      expect(await client.vectors.get('counted', 'a')).toMatchObject({ crdt: { n: 1 } });
  });
});
