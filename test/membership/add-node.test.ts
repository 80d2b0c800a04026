/** Adds a node through the API. For a busy cluster and processes that die, see add-under-load.test.ts. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';

test('what is in the way is told before anything is registered', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1, bare: true });
  for (const node of [0, 1]) await cluster.query(node, `create type mood as enum ('good')`);
  await cluster.query(
    0,
    `create schema "My App"; create table "My App".notes (id bigint primary key, mood mood, embedding vector(3));
     create index near on "My App".notes using hnsw (embedding vector_l2_ops);
     insert into "My App".notes select i, 'good', '[1,2,3]' from generate_series(1, 50) i`,
  );
  const attach = await cluster.call<{ job: { id: string } }>('POST', '/v1/collections/notes/attach', {
    table: '"My App".notes',
  });
  expect(await cluster.finished(attach.job.id)).toMatchObject({ state: 'done' });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.query(2, 'create table docs (id text)');
  await cluster.call('PUT', '/v1/collections/lines', { dimension: 3, shards: 4 });
  const fine = `create function fine(text) returns boolean language sql immutable return $1 <> ''`;
  for (const node of [0, 1])
    await cluster.query(node, `${fine}; alter table lines add constraint fine check (fine(id))`);
  const { name, url } = cluster.nodes[2]!;
  const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', {
    name,
    url,
  });
  const failed = await cluster.finished(job.id);
  expect(failed).toMatchObject({ state: 'failed', error: { code: 'preflight_failed' } });
  expect(failed.error!.detail).toContain('n3 has a relation "public"."docs"');
  expect(failed.error!.detail).toContain('n3 has no type public.mood, which "My App"."notes" needs');
  expect(failed.error!.detail).toMatch(
    /on n3, constraint "fine" of "public"."lines" cannot be created .*function public.fine\(text\) does not exist/,
  );
  const [, statement] =
    /does not have the attached table "My App"."notes": (create schema "My App"; CREATE TABLE .*?\(id\))/s.exec(
      failed.error!.detail,
    ) ?? [];
  expect(statement).toContain('id bigint');
  expect(failed.error!.detail).not.toContain('hnsw');
  expect(await cluster.query(2, `select to_regnamespace('pgquorum') as found`)).toEqual([{ found: null }]);
  expect(await cluster.query(0, `select from pgquorum.member where name = 'n3'`)).toEqual([]);
  // The problem is solved with the statement in the error detail, and the request is repeated.
  await cluster.query(2, `drop table docs; create type mood as enum ('good')`);
  // The first attempt to add the constraint to the copied row is chosen as the victim of a deadlock.
  await cluster.query(0, `insert into lines (id) values ('a')`);
  await cluster.query(
    2,
    `create sequence calls; create function fine(text) returns boolean language plpgsql immutable
      as $$ begin if nextval('public.calls') = 1 then raise deadlock_detected; end if; return true; end $$`,
  );
  await cluster.query(2, statement!);
  const again = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', {
    name,
    url,
  });
  const built = await eventually(
    'its vector index is built',
    async () => {
      const [found] = await cluster.query<{ rows: number }>(
        2,
        `select (select count(*)::int from "My App".notes) as rows from pg_index
          where indexrelid = to_regclass('"My App".near')`,
      );
      return found ?? null;
    },
    { everyMs: 20 },
  );
  expect(built.rows).toBe(50);
  expect(await cluster.finished(again.job.id)).toMatchObject({ state: 'done' });
  expect(
    await cluster.query(
      2,
      `select indisvalid as valid from pg_index where indexrelid = '"My App".near'::regclass`,
    ),
  ).toEqual([{ valid: true }]);
  expect(await cluster.query(2, `select from pg_constraint where conname = 'fine'`)).toHaveLength(1);
  expect(
    await cluster.gateway.send('POST', '/v1/replication/replicas', {
      body: { name: 'x', url: 'mysql://secret@h/' },
    }),
  ).toMatchObject({
    status: 400,
    body: { code: 'invalid_request', detail: expect.not.stringContaining('secret') },
  });
});
