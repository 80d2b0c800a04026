/**
 * Who may call the functions for CRDT fields. They run as the owner of the tables, so they check the caller's
 * privileges themselves.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type pg from 'pg';
import { startCluster, type Cluster } from '../harness/cluster.ts';

describe.each([18, 16] as const)('on Postgres %i', (major) => {
  let cluster: Cluster;
  let tables = 0;
  let role: string;
  let client: pg.Client;
  let name: string;

  /** Creates a collection with a row a. */
  async function collection(): Promise<string> {
    const made = `docs${++tables}`;
    await cluster.create(made);
    await cluster.query(
      0,
      `update pgquorum.collection
        set definition = jsonb_set(definition, '{conflicts}',
        '{"strategy": "crdt", "crdt": {"likes": "g-counter"}}') where name = $1`,
      [made],
    );
    await cluster.query(0, `insert into ${made} values ('a', '[1,2,3]')`);
    return made;
  }

  beforeAll(async () => {
    cluster = await startCluster({ count: 1, major, started: 'nodes' });
    role = `crdt_${cluster.name}`;
    await cluster.asSuper(0, `create role ${role} login password 'plain'`);
    const url = new URL(cluster.nodes[0]!.url);
    url.username = role;
    url.password = 'plain';
    client = await cluster.session(url.href);
    name = await collection();
  });
  afterAll(async () => {
    await client.end();
    await cluster.asSuper(0, `drop owned by ${role}; drop role ${role}`);
    await cluster[Symbol.asyncDispose]();
  });

  const add = (by: pg.Client = client) => by.query(`select pgquorum.counter_add('${name}', 'a', 'likes')`);
  const get = () => client.query(`select pgquorum.crdt_get('${name}', 'a') as v`);
  const denied = (attempt: Promise<unknown>) => expect(attempt).rejects.toMatchObject({ code: '42501' });

  test('need select to read, and select and update to operate', async () => {
    await denied(add());
    await denied(get());
    await cluster.query(0, `grant update on ${name} to ${role}`);
    // UPDATE alone is not enough, because the function returns values that the caller may not read.
    await denied(add());
    await cluster.query(0, `revoke update on ${name} from ${role}; grant select on ${name} to ${role}`);
    await denied(add());
    expect((await get()).rows[0].v).toMatchObject({ likes: 0 });
    await cluster.query(0, `grant update on ${name} to ${role}`);
    await add();
    await add();
    expect((await get()).rows[0].v).toMatchObject({ likes: 2 });
  });

  test('are checked for the current role: a superuser who became another role has only its rights', async () => {
    const other = await collection();
    const become = await cluster.session(cluster.nodes[0]!.superUrl);
    await become.query(`select pgquorum.counter_add('${other}', 'a', 'likes')`);
    await become.query(`set role ${role}`);
    await denied(become.query(`select pgquorum.counter_add('${other}', 'a', 'likes')`));
    await add(become);
  });

  test('get nowhere where row-level security applies to them', async () => {
    await cluster.query(
      0,
      `alter table ${name} enable row level security; create policy everything on ${name} using (true)`,
    );
    await denied(add());
    await denied(get());
    // Row level security does not apply to the owner.
    await cluster.query(0, `select pgquorum.counter_add('${name}', 'a', 'likes')`);
    await cluster.query(0, `alter table ${name} disable row level security`);
    await add();
  });

  test('see and call nothing else of the schema that has rights of its own', async () => {
    await client.query(
      `create temporary table node (number smallint); create temporary table request (collection text)`,
    );
    await add();
    const callable = await client.query<{ name: string }>(
      `select p.proname as name from pg_proc p where p.pronamespace = 'pgquorum'::regnamespace and p.prosecdef
        and has_function_privilege(p.oid, 'execute') order by 1`,
    );
    expect(callable.rows.map((row) => row.name)).toEqual([
      'ask_replicas',
      'await_token',
      'count_demand',
      'crdt_assign',
      'crdt_change',
      'crdt_get',
      'fence',
      'plan_search',
      'replicas_have',
      'set_merge',
      'write_token',
    ]);
    const unpinned = await client.query(
      `select p.proname from pg_proc p where p.pronamespace = 'pgquorum'::regnamespace
        and (p.prosecdef or p.proname like any ('{crdt%,counter%,register%,set%}'))
        and not coalesce(array_to_string(p.proconfig, ';') like '%search_path=pg_catalog, pg_temp%', false)`,
    );
    expect(unpinned.rows).toEqual([]);
    const readable = await client.query(
      `select c.relname from pg_class c where c.relnamespace = 'pgquorum'::regnamespace
        and c.relkind in ('r', 'p', 'v', 'm', 'S') and case c.relkind
        when 'S' then has_sequence_privilege(c.oid, 'usage,select,update')
        else has_any_column_privilege(c.oid, 'select,insert,update,references')
        or has_table_privilege(c.oid, 'delete,truncate,trigger') end`,
    );
    expect(readable.rows).toEqual([]);
    await denied(client.query(`select pgquorum.crdt_target('${name}', 'a', true)`));
  });
});
