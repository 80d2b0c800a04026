/**
 * Tests the strategy crdt as a whole. Clients on all nodes change counters, sets and rows at the same time, through
 * HTTP and SQL, while replicators stop and start, with both change logs. At the end, counters must be the sum of all
 * acknowledged increments, and all nodes must have the same data.
 */
import { describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

const logs = await changeLogs();
const all = [0, 1, 2];
const keys = Array.from({ length: 6 }, (_, at) => `k${at}`);
const roundsOfAClient = 12;

interface Sums {
  views: number;
  stock: number;
}

describe.each(logs)('through %s', (log) => {
  test('what clients on all nodes do to the fields adds up, whatever else is written', async () => {
    // At the level `one`, the change log brings the operations of the gateway to the other nodes.
    const env = { PGQUORUM_CONSISTENCY_LEVEL: 'one' };
    await using cluster = await startCluster({ log, env });
    const { gateway, replicator } = cluster;
    await gateway.send('PUT', '/v1/collections/docs', {
      body: {
        dimension: 3,
        conflicts: {
          strategy: 'crdt',
          crdt: { views: 'g-counter', stock: 'pn-counter', tags: 'or-set', by: 'lww-register' },
        },
      },
    });
    await gateway.send('POST', '/v1/collections/docs/vectors', {
      body: { vectors: keys.map((id) => ({ id, embedding: [1, 2, 3], metadata: { n: 0 } })) },
    });
    await eventually('the rows are everywhere', async () => {
      const counts = await Promise.all(
        all.map((node) => gateway.sql<{ rows: number }>(node, 'select count(*)::int as rows from docs')),
      );
      return counts.every(([row]) => row!.rows === keys.length);
    });
    const sums = new Map<string, Sums>(keys.map((key) => [key, { views: 0, stock: 0 }]));
    const bySql = async (node: number): Promise<void> => {
      for (let at = 0; at < roundsOfAClient; at += 1) {
        const key = keys[(at + node) % keys.length]!;
        await gateway.sql(
          node,
          `select pgquorum.counter_add('docs', $1, 'views', 1), pgquorum.counter_add('docs', $1, 'stock', $2)`,
          [key, at % 3 === 0 ? -2 : 3],
        );
        const sum = sums.get(key)!;
        sum.views += 1;
        sum.stock += at % 3 === 0 ? -2 : 3;
        await gateway.sql(node, `select pgquorum.set_add('docs', $1, 'tags', $2)`, [key, `sql${node}`]);
        if (at % 4 === 0)
          await gateway.sql(
            node,
            `update docs set metadata = jsonb_build_object('n', $2::int) where id = $1`,
            [key, at],
          );
      }
    };
    const byHttp = async (client: number): Promise<void> => {
      for (let at = 0; at < roundsOfAClient; at += 1) {
        const key = keys[(at * 5 + client) % keys.length]!;
        const headers = { 'idempotency-key': `client ${client} at ${at}` };
        const body = {
          crdt: {
            views: { increment: 2 },
            by: { set: `client ${client}` },
            tags: { [at % 2 === 0 ? 'add' : 'remove']: 'http' },
          },
        };
        // Every request is sent twice and must count once.
        for (const attempt of [1, 2]) {
          const answer = await gateway.send('PATCH', `/v1/collections/docs/vectors/${key}`, {
            body,
            headers,
          });
          expect([attempt, answer.status]).toEqual([attempt, 200]);
        }
        sums.get(key)!.views += 2;
      }
    };
    const restarts = async (): Promise<void> => {
      for (const _ of [1, 2]) {
        await replicator.stop();
        await replicator.start();
      }
    };
    await Promise.all([...all.map(bySql), byHttp(0), byHttp(1), restarts()]);
    const stateOf = async (node: number) => ({
      rows: await gateway.sql(node, 'select id, embedding::text, metadata from docs order by id'),
      fields: await gateway.sql(
        node,
        `select id, pgquorum.crdt_get('docs', id) as fields from docs order by id`,
      ),
      versions: await gateway.sql(
        node,
        `select id, hlc, origin, counter, clock, coalesce(seen, clock) as seen, crdt
            from pgquorum.version_docs order by id`,
      ),
      open: await gateway.sql(node, `select id from pgquorum.conflict where state = 'open' order by id`),
    });
    await eventually(
      'all nodes hold the same',
      async () => {
        const [first, ...others] = (await Promise.all(all.map(stateOf))).map((state) =>
          JSON.stringify(state),
        );
        return others.every((other) => other === first);
      },
      { everyMs: 500 },
    );
    for (const [id, { views, stock }] of sums) {
      const { body } = await gateway.send('GET', `/v1/collections/docs/vectors/${id}`);
      const { crdt } = body as { crdt: { views: number; stock: number; tags: string[] } };
      expect([id, crdt.views, crdt.stock]).toEqual([id, views, stock]);
      expect(crdt.tags).toEqual(expect.arrayContaining(['sql0', 'sql1', 'sql2']));
    }
  });
});
