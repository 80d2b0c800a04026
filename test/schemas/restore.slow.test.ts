/** Backups of a schema whose changes are replicated. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, expect, test } from '@jest/globals';
import { connect, closeClient } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Application } from './application.ts';

const folder = mkdtempSync(join(tmpdir(), 'pgquorum-schema-backups-'));
afterAll(() => rmSync(folder, { recursive: true, force: true }));
const start = () => Application.start({ log: 'wal', env: { PGQUORUM_BACKUP_TARGET: folder } });

async function job({ scene }: Application, path: string, body = {}): Promise<void> {
  const { job: started } = await scene.call<{ job: { id: string } }>('POST', path, body);
  expect(await scene.finished(started.id)).toMatchObject({ state: 'done', result: { warnings: [] } });
}

/** The application writes on each node, and migrates the restored table and its type. */
async function goOn(app: Application): Promise<void> {
  await app.healthy();
  for (const node of app.nodes) await app.run(node, `insert into bill (customer) values (1)`);
  await app.run(0, `alter type state add value 'void'; alter table bill add note text`);
  await app.quietly(async () => {
    await expect(
      app.run(1, `set statement_timeout = 200; insert into bill (customer) values (1)`),
    ).rejects.toMatchObject({ code: '57014' });
    await app.run(0, 'alter table bill rename state to stage');
  });
  await app.converged();
  expect(await app.run(2, 'select stage, count(*)::int from bill group by 1 order by 1')).toEqual([
    { stage: 'open', count: 3 },
    { stage: 'paid', count: 3 },
  ]);
}

test('an application goes on after the restore of a dropped table, and after that into a new cluster', async () => {
  {
    await using app = await start();
    await app.run(
      0,
      `create type state as enum ('open', 'paid'); create table customer (id int primary key);
       create table bill (id serial primary key, customer int references customer, state state default 'open');
       create index on bill (customer); insert into customer values (1)`,
    );
    await app.converged();
    for (const node of app.nodes)
      await app.run(node, `insert into bill (customer, state) values (1, 'paid')`);
    await app.converged();
    await app.healthy();
    await job(app, '/v1/backups');
    await app.quietly(() => app.run(0, 'drop table bill; drop type state'));
    await app.converged();
    await app.healthy();
    await job(app, '/v1/restores', { collections: ['bill'] });
    await goOn(app);
  }
  await using app = await start();
  await job(app, '/v1/restores');
  await goOn(app);
});

test('a backup and pgquorum migrate take turns', async () => {
  await using app = await start();
  const { scene } = app;
  await app.run(0, 'create table bill (id int primary key, note text)');
  await app.converged();
  await using holding = new AsyncDisposableStack();
  let id = '';
  await app.quietly(async () => {
    id = (await scene.call<{ job: { id: string } }>('POST', '/v1/backups', {})).job.id;
    await eventually('the backup waits', async () =>
      JSON.stringify(await scene.call('GET', `/v1/jobs/${id}`)).includes('pgquorum migrate is running'),
    );
    // The backup reads this table after it has locked those of the collections.
    for (const node of scene.fresh.nodes) {
      const client = holding.adopt(await connect(node, { application: 'a test' }), closeClient);
      await client.query('begin; lock table pgquorum.horizon');
    }
  });
  const dumping = `select from pg_stat_activity where application_name = 'pgquorum backup'
    and datname = current_database() and wait_event = 'relation'`;
  await eventually('the backup is reading', async () => {
    const found = await Promise.all(app.nodes.map((node) => scene.query(node, dumping)));
    return found.flat().length > 0;
  });
  const dropping = () => app.run(0, 'alter table bill drop note');
  await expect(app.quietly(dropping, 500)).rejects.toThrow(/a backup is reading node/);
  await holding.disposeAsync();
  await app.quietly(dropping);
  expect(await scene.finished(id)).toMatchObject({ state: 'done' });
  await app.converged();
});
