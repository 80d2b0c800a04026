/** pgvector before 0.8.4 has faults in the vacuum of HNSW indexes, and before 0.8.2 in their parallel builds. */
import { expect, test } from '@jest/globals';
import { preflight } from '#core/membership/preflight/preflight.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { reconcileIndexes } from '#core/ddl/indexes/reconcile.pg.ts';
import { startCluster } from '../harness/cluster.ts';

test('an HNSW index is built without parallel workers only before pgvector 0.8.2', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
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

test('preflight warns of an old pgvector only if there is an HNSW index outside the schema pgquorum', async () => {
  await using cluster = await startCluster({ count: 1, started: 'nodes' });
  // This view hides the catalog view of the same name, and reports an old pgvector.
  await cluster.asSuper(
    0,
    `create view public.pg_available_extensions as select 'vector' as name, '0.8.1' as default_version;
     grant select on public.pg_available_extensions to public;
     alter role pgquorum in database ${cluster.name}_n1 set search_path = public, pg_catalog`,
  );
  const warnings = async () => {
    const { findings } = await preflight({
      nodes: cluster.numbered.map(({ address }) => address),
      cluster: cluster.name,
      log: 'wal',
      clockDriftMaxMs: 10_000,
      connectionsPerNode: 16,
      openTransactionsMax: 24,
    });
    return findings.filter(({ check }) => check === 'pgvector_faults').map(({ seen }) => seen);
  };
  const index = (schema: string) =>
    cluster.query(
      0,
      `create table ${schema}.notes (v public.vector(3));
       create index near on ${schema}.notes using hnsw (v public.vector_l2_ops)`,
    );
  await index('pgquorum');
  expect(await warnings()).toEqual([]);
  await index('public');
  expect(await warnings()).toEqual([expect.stringMatching(/pgvector 0.8.1, .* index public.near$/)]);
});
