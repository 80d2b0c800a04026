/**
 * Searches while a node is slow or does not answer. Another node must answer soon, and no query may continue when
 * nobody waits for it any more.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';

/** A node counts as down after two seconds of silence. A request that waits for that exceeds this limit. */
const soonMs = 1500;

let cluster: Cluster;
let gateway: TestGateway;
let proxy: FaultProxy;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, started: 'nodes' });
  const direct = cluster.nodes[0]!.url;
  proxy = cluster.outlasting(await FaultProxy.beforeUrl(direct));
  const nodes = [{ ...cluster.address(0), url: proxy.through(direct) }, cluster.address(1)];
  gateway = await cluster.startGateway({ PGQUORUM_NODES: JSON.stringify(nodes) });
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 2 } });
  for (const node of [0, 1]) await gateway.sql(node, `insert into docs values ('a', '[1,2]')`);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Returns which nodes answered, and the longest time. */
async function searchOften(times: number): Promise<{ nodes: string[]; slowestMs: number }> {
  const nodes: string[] = [];
  let slowestMs = 0;
  for (let done = 0; done < times; done += 1) {
    const startedAt = performance.now();
    const { status, body } = await gateway.send('POST', '/v1/collections/docs/search', {
      body: { embedding: [1, 2] },
    });
    slowestMs = Math.max(slowestMs, performance.now() - startedAt);
    expect({ status, body }).toMatchObject({ status: 200, body: { matches: [{ id: 'a' }] } });
    nodes.push(...(body as { nodes: string[] }).nodes);
  }
  return { nodes, slowestMs };
}

const won = async (): Promise<number> => {
  const metrics = (await gateway.send('GET', '/metrics')).body as string;
  return Number(/^pgquorum_second_reads_total\{node="n1",outcome="won",.*\} (\d+)$/m.exec(metrics)?.[1] ?? 0);
};

test('a search that one node lets wait is answered by another, and ends where it waited', async () => {
  await using user = await cluster.session(0);
  // On a busy machine n1 may be late without any lock, and is then avoided for a second. Then the round is repeated.
  let isShown = false;
  for (let round = 0; round < 10 && !isShown; round += 1) {
    await eventually('both nodes answer', async () => new Set((await searchOften(2)).nodes).size === 2);
    const before = await won();
    await user.query('begin; lock table docs in access exclusive mode');
    const { nodes, slowestMs } = await searchOften(20);
    expect(new Set(nodes)).toEqual(new Set(['n2']));
    expect(slowestMs).toBeLessThan(soonMs);
    isShown = (await won()) > before;
    await eventually('nothing waits for the table any more', async () => {
      const { rows } = await user.query(
        `select from pg_locks l where not l.granted and l.relation = 'docs'::regclass
          and l.database = (select oid from pg_database where datname = current_database())`,
      );
      return rows.length === 0;
    });
    await user.query('rollback');
  }
  expect(isShown).toBe(true);
  await eventually('the node is asked again', async () => (await searchOften(2)).nodes.includes('n1'));
});

test('a node that stands still costs a search little', async () => {
  const before = await won();
  // The gateway may avoid the node before any search has gone to it. Then the round is repeated.
  for (let round = 0; round < 10 && (await won()) === before; round += 1) {
    proxy.blackHole();
    const { nodes, slowestMs } = await searchOften(40).finally(() => {
      proxy.heal();
      // Closes the connections on which data was lost. Otherwise requests on them would go on waiting for answers.
      proxy.reset();
    });
    expect(new Set(nodes)).toEqual(new Set(['n2']));
    expect(slowestMs).toBeLessThan(soonMs);
    await eventually('the node is asked again', async () => (await searchOften(2)).nodes.includes('n1'));
  }
  expect(await won()).toBeGreaterThan(before);
});

test('a vector is read by its id from its primary, however slow, and elsewhere soon if that is stuck', async () => {
  const read = async (id: string): Promise<{ ms: number; status: number; embedding: unknown }> => {
    const startedAt = performance.now();
    const { status, body } = await gateway.send('GET', `/v1/collections/docs/vectors/${id}`);
    return {
      ms: performance.now() - startedAt,
      status,
      embedding: (body as { embedding?: unknown }).embedding,
    };
  };
  const id = 'k1';
  expect((await gateway.send('GET', `/v1/cluster/shards/docs/of/${id}`)).body).toMatchObject({
    primary: 'n1',
  });
  await gateway.sql(1, `insert into docs values ('${id}', '[1,2]'), ('elsewhere', '[1,2]')`);
  await gateway.sql(0, `insert into docs values ('${id}', '[3,4]')`);

  // This policy delays the read, but the server still answers other queries.
  await gateway.sql(0, `create policy slow on docs using ((select pg_sleep(1.2)::text) = '')`);
  await gateway.sql(0, 'alter table docs enable row level security, force row level security');
  const slow = await read(id);
  await gateway.sql(0, 'alter table docs disable row level security, no force row level security');
  expect(slow).toMatchObject({ status: 200, embedding: [3, 4] });
  expect(slow.ms).toBeGreaterThan(1000);

  proxy.blackHole();
  const { ms, ...found } = await read(id);
  expect(found).toEqual({ status: 200, embedding: [1, 2] });
  expect(ms).toBeLessThan(soonMs);
  proxy.heal();
});
