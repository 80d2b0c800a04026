/** The pg_dump of an application whose role owns the database, with the commands of docs/operating/backups.md. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { reconcileDumpRights } from '#core/tables/dump-rights.pg.ts';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { dropCollection } from '#core/ddl/create/change.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { blockWith, Shell, traces } from '../features/attach/uninstall/pages.ts';

let cluster: Cluster;
let role: string;
let app: pg.Client;
let own: pg.Client;

const asRole = (url: string, name = role): string =>
  Object.assign(new URL(url), { username: name, password: 'plain' }).href;
const databaseOf = (url: string): string => new URL(url).pathname.slice(1);
const dump = blockWith('own-backups', 'pg_dump --dbname');

beforeAll(async () => {
  cluster = await startCluster({ count: 1, originPrivileges: true, started: 'nodes' });
  role = `app_${cluster.name}`;
  const { url } = cluster.nodes[0]!;
  await cluster.asSuper(
    0,
    `create role ${role} login password 'plain'; create role ${role}_reader login password 'plain';
     grant ${role} to pgquorum; alter database ${databaseOf(url)} owner to ${role}`,
  );
  app = await cluster.session(asRole(url));
  own = await cluster.session(0);
  await app.query(
    `create table orders (id integer primary key, embedding vector(3), touched boolean);
     create function touch() returns trigger language plpgsql as $$ begin new.touched = true; return new; end $$;
     create trigger touch before insert on orders for each row execute function touch();
     insert into orders values (1, '[1,2,3]'), (2, null); grant select on orders to ${role}_reader`,
  );
  await attachAll(cluster, 'orders', { table: 'public.orders', allow: { triggers: ['touch'] } });
  await cluster.asSuper(0, schemaChangeScript({ ownRole: 'pgquorum', migrationRole: role }));
});
afterAll(() => cluster[Symbol.asyncDispose]());

/** Counts the tables, sequences and views of the schema pgquorum on which the role has this privilege. */
async function granted(to: string, privilege: string): Promise<number> {
  const { rowCount } = await own.query(
    `select from pg_class r where r.relnamespace = 'pgquorum'::regnamespace and r.relkind in ('r', 'S', 'v')
     and has_table_privilege($1, r.oid, $2)`,
    [to, privilege],
  );
  return rowCount!;
}

test.each([
  ['a plain dump', dump],
  ['a dump of one table', `${dump.trim()} --table=orders`],
])('%s works, and the recipe restores the tables of it without an error', async (name, command) => {
  await using empty = await freshNodes({ count: 1, bare: true, originPrivileges: true });
  const target = empty.nodes[0]!;
  await cluster.asSuper(0, `alter database ${databaseOf(target.url)} owner to ${role}`);
  // A dump of one table lacks the function of its trigger.
  if (name !== 'a plain dump')
    await query(
      { url: asRole(target.url) },
      'create function touch() returns trigger language plpgsql as $$ begin return new; end $$',
    );
  using shell = new Shell();
  await shell.run(command + '\n' + blockWith('own-backups', '--use-list'), {
    APP_URL: asRole(cluster.nodes[0]!.url),
    EMPTY_URL: asRole(target.url),
  });
  expect(await traces(target)).toEqual([]);
  expect(await query(target, 'select id, embedding from orders order by id')).toEqual([
    { id: 1, embedding: '[1,2,3]' },
    { id: 2, embedding: null },
  ]);
  expect(await query(target, 'select tgname from pg_trigger')).toEqual([{ tgname: 'touch' }]);
});

test('the owner finds no password and can write nothing, and other roles can read nothing', async () => {
  using shell = new Shell();
  const { url } = cluster.nodes[0]!;
  const text = await shell.run('pg_dump "$APP_URL" --data-only --schema=pgquorum 2>/dev/null', {
    APP_URL: asRole(url),
  });
  expect(text).toContain(`${databaseOf(url)}`);
  expect(text).not.toContain(new URL(url).password);
  expect(await granted(role, 'insert, update, delete, truncate, trigger, references')).toBe(0);
  expect(await granted(`${role}_reader`, 'select')).toBe(0);
});

test('the owner reads nothing of ours while there is a collection that it may not read in full', async () => {
  const obstacles = async () => (await own.query(blockWith('own-backups', 'dump_obstacle'))).rows;
  const after = async (statement: string): Promise<boolean> => {
    await own.query(statement);
    await reconcileDumpRights(own);
    return (await granted(role, 'select')) > 0;
  };
  await cluster.create('hidden');
  expect(await obstacles()).toEqual([]);
  expect(await after(`revoke all on hidden from ${role}`)).toBe(false);
  expect(await obstacles()).toEqual([
    { reason: `role ${role} may not read all rows of table public.hidden` },
  ]);
  expect(await after(`grant select (id) on hidden to ${role}`)).toBe(false);
  expect(await after(`grant select on hidden to ${role}`)).toBe(true);
  await app.query('select from pgquorum.version_hidden');
  expect(await after('alter table hidden enable row level security')).toBe(false);
  await dropCollection({ nodes: cluster.numbered.map(({ address }) => address), name: 'hidden' });
  await app.query('select from pgquorum.conflict');
});
