/** A cluster grows and shrinks under load. edges.test.ts tests the replication between its replica sets. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { type Cluster } from '../harness/cluster.ts';
import { resize, rowsOf, startWithDocs, untilEdges } from './sets.ts';

/** Starts clients that never retry a request, so each failure counts. */
function startClients(cluster: Cluster) {
  const { vectors } = cluster.client(0, { retries: 0 });
  const state = { written: [] as string[], failures: [] as string[], isStopped: false };
  const step = async (id: string): Promise<void> => {
    const { results } = await vectors.upsert('docs', [{ id, embedding: [1, 2, 3] }], {
      consistency: 'quorum',
      timeoutMs: 30_000,
    });
    expect(results[0]).not.toHaveProperty('error');
    state.written.push(id);
    await vectors.get('docs', id, { consistency: 'quorum', timeoutMs: 30_000 });
    const search = { embedding: [1, 1, 1], k: 500, filter: { fixed: true }, exact: true };
    expect((await vectors.search('docs', search)).matches).toHaveLength(100);
  };
  const loops = ['a', 'b'].map(async (client) => {
    for (let at = 0; !state.isStopped; at++, await sleep(isLong ? 200 : 800))
      await step(`${client}${at}`).catch((cause: unknown) => state.failures.push(String(cause)));
  });
  const stop = async (): Promise<void> => {
    state.isStopped = true;
    await Promise.all(loops);
  };
  return cluster.use({ state, [Symbol.asyncDispose]: stop });
}

/**
 * On every node, pgquorum.fence must accept the epoch of the lease's holder, and refuse an older one. That includes the
 * two of nine nodes that do not vote.
 */
async function expectFences(cluster: Cluster, name: string): Promise<void> {
  const fence = 'select pgquorum.fence($1, $2)';
  const hold = async (): Promise<string> => {
    await using lease = await cluster.client().leases.acquire(name, { ttlMs: 60_000 });
    const { epoch } = lease as { epoch: string };
    await eventually('each node knows the lease', () => cluster.everywhere(fence, [name, epoch]));
    return epoch;
  };
  const former = await hold();
  await using _ = await cluster.client().leases.acquire(name, { ttlMs: 60_000 });
  for (const place of cluster.places)
    await eventually('the node stops the former holder', async () => {
      await expect(cluster.query(place, fence, [name, former])).rejects.toMatchObject({ code: 'PQ040' });
      return true;
    });
}

test('three nodes become six, nine and six, each by one call, and no request fails', async () => {
  await using cluster = await startWithDocs({ spare: 6 });
  const api = cluster.client();
  await api.vectors.upsert(
    'docs',
    rowsOf('fixed', 100).map((row) => ({ ...row, metadata: { fixed: true } })),
    { consistency: 'all' },
  );
  const clients = startClients(cluster);
  for (const count of [6, 9, 6]) {
    await resize(cluster, count);
    await untilEdges(cluster, 2);
    const { sets } = await api.cluster.topology();
    const holders = (await cluster.map('docs')).map(({ replicas }) => replicas.toSorted().join());
    expect([...new Set(holders)].toSorted()).toEqual(sets.map(({ nodes }) => nodes.join()));
    expect(sets).toHaveLength(count / 3);

    // A batch of this size has a token with the positions of nodes in several sets.
    const { token } = await api.vectors.upsert('docs', rowsOf(`batch of ${count} `, 200), {
      consistency: 'one',
    });
    const { explain } = await api.vectors.search('docs', {
      embedding: [1, 1, 1],
      token: token!,
      explain: true,
    });
    expect(explain).toHaveLength(count / 3);

    await expectFences(cluster, `lease-${count}`);
  }
  await cluster.endUsers();
  expect(clients.state.failures).toEqual([]);
  await cluster.converged('docs');
  const found = (await cluster.everywhere<{ id: string }>('select id from docs')).flat().map(({ id }) => id);
  expect(clients.state.written.length).toBeGreaterThan(20);
  expect(found).toEqual(expect.arrayContaining(clients.state.written));
}, 2_400_000);
