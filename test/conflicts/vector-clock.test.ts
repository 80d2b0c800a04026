/**
 * Tests the strategy vector-clock as a whole. Concurrent writes stay siblings on every node, whatever is written later,
 * until a call resolves them. Runs with both change logs, and with replicators that stop and start.
 */
import { describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';

const logs = await changeLogs();
/** Writes are at ONE, so that only the change log brings them to the other nodes. */
const env = { PGQUORUM_CONSISTENCY_LEVEL: 'one' };
const all = [0, 1, 2];

interface Read {
  metadata: object;
  version: { text: string };
  siblings: { conflictId: string; metadata: object | null; deleted?: true }[];
}

/**
 * The row, version and records of the key on a node. Leaves out which version an open record lost to, because that
 * depends on the order of arrival.
 */
const stateOf = async ({ gateway }: Cluster, node: number): Promise<object> => ({
  rows: await gateway.sql(node, `select id, embedding::text, metadata from docs`),
  versions: await gateway.sql(
    node,
    `select id, hlc, origin, counter, clock, coalesce(seen, clock) as seen, deleted from pgquorum.version_docs`,
  ),
  records: await gateway.sql(
    node,
    `select id, key, state, loser_row, loser_clock, case
      when state = 'resolved' then jsonb_build_array(state_hlc, state_origin, decided_by, reason) end as decision
     from pgquorum.conflict order by id`,
  ),
});

async function alike(cluster: Cluster): Promise<void> {
  await eventually('all nodes hold the same', async () => {
    const [first, ...others] = await Promise.all(all.map((node) => stateOf(cluster, node)));
    const texts = others.map((other) => JSON.stringify(other));
    return texts.every((text) => text === JSON.stringify(first));
  });
}

const everywhere = (cluster: Cluster, what: string, condition: string): Promise<unknown> =>
  eventually(what, async () => {
    for (const node of all) {
      const [row] = await cluster.gateway.sql<{ holds: boolean }>(node, `select ${condition} as holds`);
      if (row?.holds !== true) return false;
    }
    return true;
  });

const openOnes = (count: number): string =>
  `(select count(*) from pgquorum.conflict where state = 'open') = ${count}`;

describe.each(logs)('through %s', (log) => {
  test('siblings stay open on all nodes through later writes, until a call resolves them on all', async () => {
    await using cluster = await startCluster({
      log,
      env,
      replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
      started: 'gateways',
    });
    const { gateway, replicator } = cluster;
    const metrics = () => metricsAt(metricsPortIn(replicator.log));
    await gateway.send('PUT', '/v1/collections/docs', {
      body: { dimension: 3, conflicts: { strategy: 'vector-clock' } },
    });
    const read = async (): Promise<Read> =>
      (await gateway.send('GET', '/v1/collections/docs/vectors/k?include=siblings')).body as Read;
    await replicator.start();
    await gateway.sql(0, `insert into docs values ('k', '[0,0,1]', '{"by": "first"}')`);
    await everywhere(cluster, 'the first write is everywhere', `exists (select from docs where id = 'k')`);
    await replicator.stop();
    await gateway.sql(0, `update docs set metadata = '{"by": "n1"}' where id = 'k'`);
    await gateway.sql(1, `delete from docs where id = 'k'`);
    await gateway.sql(2, `update docs set metadata = '{"by": "n3"}' where id = 'k'`);

    await replicator.start();
    await everywhere(cluster, 'two siblings are open', openOnes(2));
    await alike(cluster);
    const siblings = (await read()).siblings;
    expect(siblings.map(({ metadata, deleted }) => ({ metadata, deleted }))).toEqual([
      { metadata: { by: 'n1' }, deleted: undefined },
      { metadata: null, deleted: true },
    ]);
    expect(await read()).toMatchObject({ metadata: { by: 'n3' } });

    await gateway.send('POST', '/v1/collections/docs/vectors', {
      body: { vectors: [{ id: 'k', embedding: [1, 2, 3], metadata: { by: 'on top' } }] },
    });
    const onTop = `exists (select from docs where metadata ->> 'by' = 'on top')`;
    await everywhere(
      cluster,
      'a write on top is everywhere, and siblings stay',
      `${onTop} and ${openOnes(2)}`,
    );
    await alike(cluster);
    expect(await read()).toMatchObject({ metadata: { by: 'on top' }, siblings });

    // Siblings survive a restart of replication, and repeated changes open no new conflicts.
    const found = await metrics();
    await replicator.stop();
    await replicator.start();
    const { conflictId } = siblings[0]!;
    const resolved = await gateway.send('POST', `/v1/conflicts/${conflictId}/resolve`, {
      body: { metadata: { by: 'all' } },
    });
    expect(resolved).toMatchObject({ status: 200, body: { key: 'k', deleted: false } });
    const done = `exists (select from docs where metadata ->> 'by' = 'all' and embedding = '[1,2,3]')`;
    await everywhere(
      cluster,
      'the resolution is everywhere',
      `${done} and (select count(*) from pgquorum.conflict where state = 'resolved' and decided_by = 'user') = ` +
        `2 and ${openOnes(0)}`,
    );
    await alike(cluster);
    expect((await read()).siblings).toEqual([]);

    const total = (target: string): number =>
      metricIn(found, 'pgquorum_conflicts_found_total', { target, collection: 'docs' }) ?? 0;
    // A node may receive the record of a sibling before it finds the conflict itself. Such a node does not count the
    // conflict.
    const totals = ['n1', 'n2', 'n3'].map(total);
    expect(Math.max(...totals)).toBeLessThanOrEqual(2);
    expect(totals.reduce((sum, count) => sum + count, 0)).toBeGreaterThanOrEqual(2);
    for (const line of found.match(/^pgquorum_conflicts_found_total\{.*/gm)!)
      expect(line).toMatch(/kind="(update|delete)-(update|delete)"/);
    const text = await eventually('housekeeping has counted', async () => {
      const now = await metrics();
      return /pgquorum_conflicts_open\{node="n1",collection="docs"[^}]*\} 0/.test(now) && now;
    });
    expect(text).not.toMatch(/pgquorum_conflicts_found_total\{[^}]*collection="docs"/);
  });
});
