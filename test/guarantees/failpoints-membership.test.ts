/**
 * Jobs, purging and joining are killed with SIGKILL at each step that makes something durable, and continue from there.
 * Nothing may be lost, done twice or left behind.
 */
import { expect, test } from '@jest/globals';
import { attachCollection } from '#features/attach/table/attach.pg.ts';
import { attachJob } from '#features/attach/table/attach-progress.ts';
import { parseAttach } from '#core/ddl/existing/attach-request.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import type { Job } from '#core/jobs/job.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { withUserSession } from '../harness/checkers/states.ts';
import { failpointsOf } from './failpoints/places.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';
import { definition, startUsers } from './failpoints/killing.ts';

const options = { count: 2, replicators: 'each', started: 'nodes' } as const;

const start = (cluster: Cluster, kind: string, args: object): Promise<Job> =>
  withUserSession(cluster.nodes[0]!, (client) => startJob(client, { kind, arguments: args }));

async function done(cluster: Cluster, id: string): Promise<void> {
  await using client = await cluster.session(0);
  await eventually(
    'the job is done',
    async () => {
      expect(await readJob(client, id)).toMatchObject({ state: 'done' });
      return true;
    },
    longWait,
  );
}

/**
 * Creates a table with the same rows on both nodes, some rows on only one node, and two different rows with the same
 * key.
 */
async function existingTables(cluster: Cluster): Promise<void> {
  for (const place of [0, 1]) {
    await cluster.query(
      place,
      'create table public.items (id text primary key, embedding vector(8) not null, metadata jsonb)',
    );
    await cluster.query(
      place,
      `insert into items select k || i, array_fill(i, array[8])::vector, jsonb_build_object('w', k || i || case
        when k = 'differs' then $1 else '' end)
       from unnest(array['same', $1, 'differs']) k, generate_series(1, 20) i`,
      [`only${place}-`],
    );
  }
}

test('an attach is finished by whoever comes next', async () => {
  await using cluster = await startCluster(options);
  const nodes = cluster.addresses();
  await existingTables(cluster);
  const second = cluster.replicators[1]!;
  await second.start();
  const request = parseAttach(
    { table: 'public.items', embedding: 'embedding', metadata: 'metadata', merge: 'all' },
    { shards: 4, strategy: 'lww' },
  );
  await attachCollection({ nodes, name: 'items', request });
  const users = startUsers(cluster, 'items');
  const attaching = await start(cluster, attachJob.kind, { collection: 'items' });
  const first = cluster.replicators[0]!;
  await first.dies('backfill-agreed');
  await first.dies('backfill-committed');
  await first.dies('job-checkpointed');
  await first.dies('job-worked');
  await first.start();
  await done(cluster, attaching.id);
  await users.audit();
  expect(cluster.reached).toEqual(failpointsOf('attach').toSorted());
});

test('purging that is cut off deletes no tombstone that somebody needs, and brings no row back', async () => {
  await using cluster = await startCluster({
    ...options,
    tuning: { verifyIntervalMs: 500 },
    env: { PGQUORUM_TOMBSTONE_GRACE_MS: '0' },
  });
  for (const name of ['docs', 'busy']) await cluster.create(name, definition);
  const [first, second] = cluster.replicators as [Program, Program];
  await second.start();
  const users = startUsers(cluster, 'busy');
  const replace = async (round: number): Promise<void> => {
    await cluster.query(
      0,
      `insert into docs (id, embedding) select 'r${round}-' || i, array_fill(i, array[8])::vector
        from generate_series(1, 40) i`,
    );
    await cluster.query(0, `delete from docs where id like 'r${round}-%' and id <> 'r${round}-1'`);
  };
  const points = ['purge-horizon-raised', 'purge-horizons-raised', 'purge-tombstones-deleted'] as const;
  for (const [round, point] of points.entries()) {
    await replace(round);
    await first.dies(point);
  }
  await first.start();
  await eventually(
    'all tombstones have gone on both nodes',
    async () => {
      const left = await Promise.all(
        [0, 1].map((place) => cluster.query(place, 'select from pgquorum.version_docs where deleted')),
      );
      return left.every((rows) => rows.length === 0);
    },
    { everyMs: 200 },
  );
  for (const place of [0, 1])
    expect(await cluster.query(place, 'select id from docs order by id')).toEqual(
      points.map((_, round) => ({ id: `r${round}-1` })),
    );
  await users.stop();
  for (const name of ['docs', 'busy']) await cluster.converged(name);
  expect(cluster.reached).toEqual(failpointsOf('purge').toSorted());
});

test('a node whose replicator dies at each step of joining has everything in the end', async () => {
  await using cluster = await startCluster({ ...options, spare: 1 });
  const indexed = { ...definition, index: { type: 'hnsw', m: 8, efConstruction: 32 } } as const;
  await cluster.create('docs', indexed);
  const users = startUsers(cluster, 'docs');
  // A user's table, which its owner has also created on the third node.
  for (const place of [0, 1, 2])
    await cluster.query(place, 'create table papers (id integer primary key, embedding vector(8))');
  // The index exists on one node only, and not on the first one that is checked.
  await cluster.query(1, 'create index papers_near on papers using hnsw (embedding vector_l2_ops)');
  const request = parseAttach({ table: 'public.papers' }, { shards: 4, strategy: 'lww' });
  await attachCollection({ nodes: cluster.addresses(), name: 'papers', request });
  await cluster.query(
    0,
    'insert into papers select i, array_fill(i, array[8])::vector from generate_series(1, 20) i',
  );
  cluster.places = [0, 1, 2];
  const third = cluster.program('replicator', { beside: 2 });
  await third.dies('join-collections-made');
  await Promise.all(cluster.replicators.map((other) => other.start()));
  await third.dies('join-copied');
  await third.dies('join-index-built');
  await third.dies('join-horizons-taken');
  await third.start();
  await eventually('the third has joined', async () =>
    (await cluster.query(2, 'select from pgquorum.node where joining_since is null')).length === 1
      ? true
      : null,
  );
  expect(
    await cluster.query(
      2,
      `select indisvalid from pg_index
        where indexrelid in ('public.docs_embedding'::regclass, 'public.papers_near'::regclass)`,
    ),
  ).toEqual([{ indisvalid: true }, { indisvalid: true }]);
  expect(await cluster.query(2, 'select count(*)::int as rows from papers')).toEqual([{ rows: 20 }]);
  await users.audit();
  expect(cluster.reached).toEqual(failpointsOf('join').toSorted());
});
