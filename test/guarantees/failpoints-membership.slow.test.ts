/**
 * Jobs, purging and joining are killed with SIGKILL at each step that makes something durable, and continue from there.
 * Nothing may be lost, done twice or left behind.
 */
import { expect, test } from '@jest/globals';
import { attachCollection } from '#core/schema/attach/attach.pg.ts';
import { attachJob } from '#core/schema/attach/attach-progress.ts';
import { parseAttach } from '#core/schema/attach/attach-request.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import type { Job } from '#core/jobs/job.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import type { AppProcess } from '../harness/processes.ts';
import { convergedServers } from './convergence/compare.ts';
import { withClient } from './convergence/states.ts';
import { failpointsOf } from './failpoints/places.ts';
import { definition, Scene } from './failpoints/scene.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';

const start = (scene: Scene, kind: string, given: object): Promise<Job> =>
  withClient(scene.servers[0]!, (client) => startJob(client, { kind, arguments: given }));

const done = (scene: Scene, id: string): Promise<Job> =>
  eventually(
    'the job is done',
    async () => {
      const job = (await withClient(scene.servers[0]!, (client) => readJob(client, id)))!;
      if (['failed', 'cancelled'].includes(job.state)) throw new Error(JSON.stringify(job.error));
      return job.state === 'done' ? job : null;
    },
    { everyMs: 100 },
  );

/**
 * Creates a table with the same rows on both nodes, some rows on only one node, and two different rows with the same
 * key.
 */
async function existingTables(scene: Scene): Promise<void> {
  for (const place of [0, 1]) {
    await scene.query(
      place,
      'create table public.items (id text primary key, embedding vector(8) not null, metadata jsonb)',
    );
    await scene.query(
      place,
      `insert into items select k || i, array_fill(i, array[8])::vector, jsonb_build_object('w', k || i || case
        when k = 'differs' then $1 else '' end)
       from unnest(array['same', $1, 'differs']) k, generate_series(1, 20) i`,
      [`only${place}-`],
    );
  }
}

/**
 * Users write on both nodes meanwhile, including the same keys. So there are losing rows without the new column and
 * losing rows with it.
 */
async function alter(scene: Scene, replicator: AppProcess): Promise<void> {
  const altering = await start(scene, 'ddl', {
    collection: 'items',
    statement: 'alter table items add column note text',
  });
  const insert = async (): Promise<void> => {
    for (let at = 0; at < 20; at += 1)
      for (const place of [0, 1])
        await scene.query(
          place,
          `insert into items (id, embedding)
            values ('${place}-${at}', array_fill(1, array[8])::vector),
            ('both-${at}', array_fill(${place} + 1, array[8])::vector)
           on conflict (id) do update set embedding = excluded.embedding`,
        );
  };
  await scene.dies(replicator, 'ddl-committed', { during: insert });
  await insertLast(scene);
  replicator.start();
  await done(scene, altering.id);
  await convergedServers(scene.servers, 'items');
  for (const place of [0, 1])
    expect(
      await scene.query(
        place,
        `select count(*)::int as n, count(note)::int as notes from items where id ~ '^[01]-'`,
      ),
    ).toEqual([{ n: 42, notes: 1 }]);
}

/** Inserts rows while only the first node has the column. */
async function insertLast(scene: Scene): Promise<void> {
  const values = `array_fill(1, array[8])::vector`;
  await scene.query(0, `insert into items (id, embedding, note) values ('0-last', ${values}, 'new')`);
  await scene.query(1, `insert into items (id, embedding) values ('1-last', ${values})`);
}

test('an attach and a statement on all nodes are finished by whoever comes next', async () => {
  await using scene = await Scene.open(2);
  const nodes = scene.addresses();
  await foundCluster({ nodes, cluster: scene.cluster, log: 'wal' });
  await existingTables(scene);
  const second = scene.replicator(1);
  second.start();
  const request = parseAttach(
    { table: 'public.items', embedding: 'embedding', metadata: 'metadata', merge: 'all' },
    { shards: 4, strategy: 'lww' },
  );
  await attachCollection({ nodes, name: 'items', request });
  await scene.write('items');
  const attaching = await start(scene, attachJob.kind, { collection: 'items' });
  const first = scene.replicator(0);
  await scene.dies(first, 'backfill-agreed');
  await scene.dies(first, 'backfill-committed');
  await scene.dies(first, 'job-checkpointed');
  await scene.dies(first, 'job-worked');
  first.start();
  await done(scene, attaching.id);
  await scene.converged('items');
  await alter(scene, first);
  expect([...scene.reached].toSorted()).toEqual(failpointsOf('attach').toSorted());
});

test('purging that is cut off deletes no tombstone that somebody needs, and brings no row back', async () => {
  await using scene = await Scene.open(2, {
    PGQUORUM_VERIFY_INTERVAL_MS: '200',
    PGQUORUM_TOMBSTONE_GRACE_MS: '0',
  });
  const nodes = scene.addresses();
  await foundCluster({ nodes, cluster: scene.cluster, log: 'wal' });
  for (const name of ['docs', 'busy']) await createCollection({ nodes, name, definition });
  const [first, second] = [scene.replicator(0), scene.replicator(1)] as const;
  second.start();
  await scene.write('busy');
  const replace = async (round: number): Promise<void> => {
    await scene.query(
      0,
      `insert into docs (id, embedding) select 'r${round}-' || i, array_fill(i, array[8])::vector
        from generate_series(1, 40) i`,
    );
    await scene.query(0, `delete from docs where id like 'r${round}-%' and id <> 'r${round}-1'`);
  };
  const points = ['purge-horizon-raised', 'purge-horizons-raised', 'purge-tombstones-deleted'] as const;
  for (const [round, point] of points.entries()) {
    await replace(round);
    await scene.dies(first, point);
  }
  first.start();
  await eventually(
    'all tombstones have gone on both nodes',
    async () => {
      const left = await Promise.all(
        [0, 1].map((place) => scene.query(place, 'select from pgquorum.version_docs where deleted')),
      );
      return left.every((rows) => rows.length === 0);
    },
    { everyMs: 200 },
  );
  for (const place of [0, 1])
    expect(await scene.query(place, 'select id from docs order by id')).toEqual(
      points.map((_, round) => ({ id: `r${round}-1` })),
    );
  await scene.stopWriting();
  for (const name of ['docs', 'busy']) await convergedServers(scene.servers, name);
  expect([...scene.reached].toSorted()).toEqual(failpointsOf('purge').toSorted());
});

test('a node whose replicator dies at each step of joining has everything in the end', async () => {
  await using scene = await Scene.open(3);
  const two = scene.addresses(2);
  await foundCluster({ nodes: two, cluster: scene.cluster, log: 'wal' });
  const indexed = { ...definition, index: { type: 'hnsw', m: 8, efConstruction: 32 } } as const;
  await createCollection({ nodes: two, name: 'docs', definition: indexed });
  await scene.write('docs', 2);
  // A user's table, which its owner has also created on the third node.
  for (const place of [0, 1, 2])
    await scene.query(place, 'create table papers (id integer primary key, embedding vector(8))');
  // The index exists on one node only, and not on the first one that is checked.
  await scene.query(1, 'create index papers_near on papers using hnsw (embedding vector_l2_ops)');
  const request = parseAttach({ table: 'public.papers' }, { shards: 4, strategy: 'lww' });
  await attachCollection({ nodes: two, name: 'papers', request });
  await scene.query(
    0,
    'insert into papers select i, array_fill(i, array[8])::vector from generate_series(1, 20) i',
  );
  const third = scene.replicator(2);
  await scene.dies(third, 'join-collections-made');
  const others: AppProcess[] = [scene.replicator(0), scene.replicator(1)];
  for (const other of others) other.start();
  await scene.dies(third, 'join-copied');
  await scene.dies(third, 'join-index-built');
  await scene.dies(third, 'join-horizons-taken');
  third.start();
  await eventually('the third has joined', async () =>
    (await scene.query(2, 'select from pgquorum.node where joining_since is null')).length === 1
      ? true
      : null,
  );
  expect(
    await scene.query(
      2,
      `select indisvalid from pg_index
        where indexrelid in ('public.docs_embedding'::regclass, 'public.papers_near'::regclass)`,
    ),
  ).toEqual([{ indisvalid: true }, { indisvalid: true }]);
  expect(await scene.query(2, 'select count(*)::int as rows from papers')).toEqual([{ rows: 20 }]);
  await scene.converged('docs');
  expect([...scene.reached].toSorted()).toEqual(failpointsOf('join').toSorted());
});
