/** The embedder on a partitioned table. */
import { readFileSync } from 'node:fs';
import { expect, test } from '@jest/globals';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../../harness/cluster.ts';
import { embedded } from './rows.ts';

/** The trigger holds the embedder's statement up after it has taken its snapshot, and before it locks the rows. */
const tableSql = `create table papers (id text primary key, body text, n int, embedding vector(4))
    partition by hash (id);
  create table papers_0 partition of papers for values with (modulus 2, remainder 0);
  create table papers_1 partition of papers for values with (modulus 2, remainder 1);
  create function hold_up() returns trigger language plpgsql set lock_timeout = 0 as $$ begin
    perform pg_advisory_xact_lock_shared(7);
    return null;
  end $$`;
const triggerSql = `create trigger hold_up before update of embedding on papers execute function hold_up();
  alter table papers enable always trigger hold_up`;

test('Postgres 18 does not crash if a row changes just before the embedder locks it', async () => {
  await using endpoint = await EmbeddingEndpoint.start();
  // The C library then overwrites freed memory, so a use of it crashes at once.
  const servers = { environment: () => ({ MALLOC_PERTURB_: '165' }) };
  await using cluster = await startCluster({ count: 1, major: 18, servers, env: endpoint.env() });
  const { collections } = cluster.client();
  await cluster.query(0, tableSql);
  const { job } = await collections.attach('papers', { table: 'public.papers' });
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  await collections.change('papers', { embedder: { endpoint: 'test', column: 'body' } });
  await cluster.query(0, triggerSql);

  const holder = await cluster.session(0);
  await holder.query('select pg_advisory_lock(7)');
  await cluster.query(0, `insert into papers (id, body) select i, 'text ' || i from generate_series(1, 8) i`);
  const waitingSql = `select from pg_locks where locktype = 'advisory' and objid = 7 and not granted`;
  await eventually('the embedder waits', async () => (await cluster.query(0, waitingSql)).length > 0);
  await cluster.query(0, 'update papers set n = 1');
  await holder.query('select pg_advisory_unlock(7)');

  await embedded(cluster, 'papers', { text: 'body' }).finally(() =>
    expect(readFileSync(cluster.servers[0]!.logFile, 'utf8').match(/terminated by signal.*/g)).toBeNull(),
  );
});
