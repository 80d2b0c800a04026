/** pgvector before 0.8.4 has faults in the vacuum of HNSW indexes, and before 0.8.2 in their parallel builds. */
import { expect, test } from '@jest/globals';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileIndexes } from '#core/schema/indexes/reconcile.pg.ts';
import { foundTestCluster } from '#testing/cluster.pg.ts';

test('an HNSW index is built without parallel workers only before pgvector 0.8.2', async () => {
  await using cluster = await foundTestCluster({ count: 1 });
  const workersAfterBuild = (version: string, name: string) =>
    withConnection({ url: cluster.nodes[0]!.superUrl }, { application: 'a test' }, async (client) => {
      await client.query(`update pg_extension set extversion = $1 where extname = 'vector'`, [version]);
      await client.query(
        `set max_parallel_maintenance_workers = 2; create table public.${name} (v public.vector(3))`,
      );
      const statement = `create index ${name}_v on public.${name} using hnsw (v public.vector_l2_ops)`;
      await reconcileIndexes(client, { schema: 'public', name }, [
        { kind: 'present', name: `${name}_v`, statement },
      ]);
      const sql = `select current_setting('max_parallel_maintenance_workers') as workers`;
      return (await client.query<{ workers: string }>(sql)).rows[0]!.workers;
    });
  expect(await workersAfterBuild('0.8.1', 'old')).toBe('0');
  expect(await workersAfterBuild('0.8.10', 'mended')).toBe('2');
});
