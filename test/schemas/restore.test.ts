/** Backups of a schema whose changes are replicated. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, expect, test } from '@jest/globals';
import { connect, closeClient } from '#core/postgres/connect.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, quietly, rowsConverged, schemasConverged, startApplication } from './application.ts';

const folder = mkdtempSync(join(tmpdir(), 'pgquorum-schema-backups-'));
afterAll(() => rmSync(folder, { recursive: true, force: true }));
const start = (count = 3) => startApplication({ count, env: { PGQUORUM_BACKUP_TARGET: folder } });

async function job(cluster: Cluster, path: string, body = {}): Promise<void> {
  const { job: started } = await cluster.call<{ job: { id: string } }>('POST', path, body);
  expect(await cluster.finished(started.id, longWait)).toMatchObject({
    state: 'done',
    result: { warnings: [] },
  });
}

/** The application writes on each node, and migrates the restored table and its type. */
async function goOn(cluster: Cluster): Promise<void> {
  await cluster.healthy();
  for (const node of cluster.places) await asApp(cluster, node, `insert into bill (customer) values (1)`);
  await asApp(cluster, 0, `alter type state add value 'void'; alter table bill add note text`);
  await quietly(cluster, async () => {
    await expect(
      asApp(cluster, 1, `set statement_timeout = 200; insert into bill (customer) values (1)`),
    ).rejects.toMatchObject({ code: '57014' });
    await asApp(cluster, 0, 'alter table bill rename state to stage');
  });
  await schemasConverged(cluster);
  expect(await asApp(cluster, 2, 'select stage, count(*)::int from bill group by 1 order by 1')).toEqual([
    { stage: 'open', count: 3 },
    { stage: 'paid', count: 3 },
  ]);
}

test('an application goes on after the restore of a dropped table, and after that into a new cluster', async () => {
  {
    await using cluster = await start();
    await asApp(
      cluster,
      0,
      `create type state as enum ('open', 'paid'); create table customer (id int primary key);
       create table bill (id serial primary key, customer int references customer, state state default 'open');
       create index on bill (customer); insert into customer values (1)`,
    );
    await schemasConverged(cluster);
    for (const node of cluster.places)
      await asApp(cluster, node, `insert into bill (customer, state) values (1, 'paid')`);
    await rowsConverged(cluster);
    await cluster.healthy();
    await job(cluster, '/v1/backups');
    await quietly(cluster, () => asApp(cluster, 0, 'drop table bill; drop type state'));
    await schemasConverged(cluster);
    await cluster.healthy();
    await job(cluster, '/v1/restores', { collections: ['bill'] });
    await goOn(cluster);
  }
  await using cluster = await start();
  await job(cluster, '/v1/restores');
  await goOn(cluster);
});

test('a backup and pgquorum migrate take turns', async () => {
  await using cluster = await start(2);
  await asApp(cluster, 0, 'create table bill (id int primary key, note text)');
  await schemasConverged(cluster);
  await using holding = new AsyncDisposableStack();
  let id = '';
  await quietly(cluster, async () => {
    id = (await cluster.call<{ job: { id: string } }>('POST', '/v1/backups', {})).job.id;
    await eventually('the backup waits', async () =>
      JSON.stringify(await cluster.call('GET', `/v1/jobs/${id}`)).includes('pgquorum migrate is running'),
    );
    // Locking pgquorum.horizon stops the backup after it has locked the tables of the collections.
    for (const node of cluster.nodes) {
      const client = holding.adopt(await connect(node, { application: 'a test' }), closeClient);
      await client.query('begin; lock table pgquorum.horizon');
    }
  });
  const dumping = `select from pg_stat_activity where application_name = 'pgquorum backup'
    and datname = current_database() and wait_event = 'relation'`;
  await eventually('the backup is reading', async () => {
    const found = await Promise.all(cluster.places.map((node) => cluster.query(node, dumping)));
    return found.flat().length > 0;
  });
  const dropping = () => asApp(cluster, 0, 'alter table bill drop note');
  await expect(quietly(cluster, dropping, { waitMs: 500 })).rejects.toThrow(/a backup is reading node/);
  await holding.disposeAsync();
  await quietly(cluster, dropping);
  expect(await cluster.finished(id)).toMatchObject({ state: 'done' });
  await schemasConverged(cluster);
});
