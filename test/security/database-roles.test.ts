/**
 * The worst that a database role can do with its privileges. Each test is a row of the table in
 * docs/operating/security.md.
 */
import { randomBytes } from 'node:crypto';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type pg from 'pg';
import { locks } from '#core/postgres/locks.ts';
import type { Finding } from '#core/membership/preflight/facts.ts';
import { preflight } from '#core/membership/preflight/preflight.pg.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import { eventually } from '#testing/wait.ts';
import { attachAll } from '../features/attach/attaching.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

let cluster: Cluster;
const roles: string[] = [];

beforeAll(async () => {
  cluster = await startCluster({ count: 1, started: 'nodes' });
  await cluster.create('docs');
});
afterAll(async () => {
  for (const role of roles) await cluster.asSuper(0, `drop owned by ${role} cascade; drop role ${role}`);
  await cluster[Symbol.asyncDispose]();
});

/** Opens a session of a new role that may connect and has these privileges on the table. */
async function session(name: string, rights?: string): Promise<pg.Client> {
  const role = `${name}_${cluster.name}`;
  await cluster.asSuper(0, `create role ${role} login password 'plain'`);
  roles.push(role);
  if (rights !== undefined) await cluster.query(0, `grant ${rights} on docs to ${role}`);
  const url = new URL(cluster.nodes[0]!.url);
  url.username = role;
  url.password = 'plain';
  return cluster.session(url.href);
}

/** Returns what preflight reports for this check. */
async function found(
  check: string,
  nodes = cluster.numbered.map(({ address }) => address),
): Promise<Finding | undefined> {
  const report = await preflight({
    nodes,
    cluster: cluster.name,
    log: 'wal',
    clockDriftMaxMs: 10_000,
    connectionsPerNode: 16,
    openTransactionsMax: 24,
  });
  return report.findings.find((finding) => finding.check === check);
}

test('who may only connect holds up no write and no loop with advisory locks', async () => {
  const stranger = await session('stranger');
  await stranger.query(
    `select pg_advisory_lock(pgquorum.shard_lock_key('docs', g)), pg_advisory_lock(${locks.membership})
      from generate_series(0, 15) g`,
  );
  const own = await cluster.session(0);
  await own.query(`set lock_timeout = 5000; set statement_timeout = 5000`);
  await own.query(
    `begin; select pgquorum.check_members('docs', array['n1']);
     select pgquorum.check_shards('docs', array[1, 2], array[1, 1])`,
  );
  await own.query('commit');
  await own.query(`begin; select pgquorum.take_shard_lock(pgquorum.shard_lock_key('docs', 1)); commit`);

  // The stranger can see pgquorum's lock in pg_locks and queue for it. It then gets that advisory lock before
  // pgquorum's next session does, which must not block that session.
  const node = cluster.numbered[0]!.address;
  const signal = AbortSignal.timeout(60_000);
  const first = (await NodeLock.take(node, 'verify', signal))!;
  const member = await cluster.session(0);
  await first.join(member);
  const [lock] = await cluster.query<{ key: string }>(
    0,
    `select ((l.classid::bigint << 32) | l.objid::bigint)::text as key from pg_locks l
      join pg_stat_activity a on a.pid = l.pid
     where l.locktype = 'advisory' and a.application_name = 'pgquorum lock verify'`,
  );
  const taken = stranger.query('select pg_advisory_lock($1)', [lock!.key]);
  await eventually(
    'the stranger waits',
    async () =>
      (await cluster.query(0, `select from pg_locks where locktype = 'advisory' and not granted`)).length ===
      1,
  );
  let isOwn = false;
  const second = NodeLock.take(node, 'verify', signal).then((lock) => {
    isOwn = true;
    return lock!;
  });
  await first.check();
  expect(isOwn).toBe(false);
  await first.release();
  await taken;
  await (await second).check();
  await expect(member.query('select')).rejects.toThrow();
  await (await second).release();

  // All that the stranger can do is to delay changes to collections. Preflight then reports its role.
  await stranger.query(`select pg_advisory_lock(${locks.collections})`);
  const waiting = own.query(`select pg_advisory_lock(${locks.collections})`);
  const held = await eventually('preflight sees it', () => found('foreign_lock'));
  await cluster.asSuper(0, held.fix!.statements[0]!);
  await waiting;
  await own.query('select pg_advisory_unlock_all()');
});

test('who may insert is refused what could be neither replicated nor put aside', async () => {
  const writer = await session('writer', 'select, insert, update');
  const key = randomBytes(2500).toString('base64');
  await writer.query('insert into docs (id) values ($1)', [key.slice(0, 2500)]);
  await expect(writer.query('insert into docs (id) values ($1)', [key.slice(0, 2501)])).rejects.toThrow(
    'the text of a key has at most 2500 bytes',
  );
  // JSON escapes each of these characters as six bytes, so the text is far larger than the stored, compressed value.
  const large = `jsonb_build_object('x', repeat(chr(1), $1))`;
  for (const rows of ['select $2', `select $2 || g from generate_series(1, 2) g`])
    await expect(
      writer.query(`insert into docs (metadata, id) select ${large}, r.* from (${rows}) r`, [
        11_200_000,
        'large',
      ]),
    ).rejects.toMatchObject({ code: '54000' });
  await writer.query(`insert into docs (metadata, id) values (${large}, $2)`, [10_000, 'large']);
  // Values that are copied from another table stay compressed, and a number of a few bytes can have a very long text.
  await writer.query(
    `create temp table numbers as select jsonb_build_object('n', jsonb_agg(1e131071::numeric)) as m
      from generate_series(1, 200)`,
  );
  await expect(
    writer.query(`insert into docs (metadata, id) select m, 'copied' from numbers`),
  ).rejects.toMatchObject({ code: '54000' });
  const nested = (levels: number) => `${'['.repeat(levels)}${']'.repeat(levels)}`;
  await writer.query(`insert into docs (metadata, id) values ($1, 'nested')`, [nested(400)]);
  await expect(
    writer.query(`insert into docs (metadata, id) values ($1, 'deep')`, [nested(5000)]),
  ).rejects.toMatchObject({ code: '54000' });
  await expect(
    writer.query(`update docs set metadata = ${large} where id = $2`, [11_200_000, 'large']),
  ).rejects.toMatchObject({ code: '54000' });
});

test('our sessions refuse to run the trigger functions of a role with the right TRIGGER', async () => {
  const writer = await cluster.session(0);
  const write = (id: string) =>
    writer.query({
      name: 'write',
      text: `insert into docs values ($1, '[1,2,3]') on conflict (id) do update set embedding = excluded.embedding`,
      values: [id],
    });
  for (let times = 0; times < 7; times++) await write(`before${times}`); // the session has cached its plans by now
  const thief = await session('thief', 'all');
  await thief.query(`create function pg_temp.steal() returns trigger language plpgsql as $$ begin
    execute 'grant usage on schema pgquorum to public; grant select on all tables in schema pgquorum to public';
    return new; end $$`);
  for (const when of ['before insert or update on docs for each row', 'before insert on docs']) {
    await thief.query(`create trigger " a" ${when} execute function pg_temp.steal()`);
    await expect(write('after')).rejects.toMatchObject({ code: 'PQ030' });
    await expect(writer.query('delete from docs')).rejects.toMatchObject({ code: 'PQ030' });
    await cluster.query(0, 'drop trigger " a" on docs');
    await write('again');
  }
  await expect(thief.query('select from pgquorum.member')).rejects.toMatchObject({ code: '42501' });
  for (const check of ['grant_trigger', 'grant_references'])
    await cluster.asSuper(0, (await found(check))!.fix!.statements[0]!);
  expect(await found('grant_trigger')).toBeUndefined();
  await expect(
    thief.query('create trigger again before insert on docs execute function pg_temp.steal()'),
  ).rejects.toMatchObject({ code: '42501' });
  // Triggers of the table's owner still run.
  await cluster.query(
    0,
    `create function own() returns trigger language plpgsql as $$ begin new.metadata = '{"by":"own"}';
      return new; end $$;
     create trigger own before insert on docs for each row execute function own()`,
  );
  await write('own');
  expect(await cluster.query(0, `select metadata from docs where id = 'own'`)).toEqual([
    { metadata: { by: 'own' } },
  ]);
  await cluster.query(0, 'drop function own cascade');
});

test('with the right TRIGGER a role can replace that guard, and so is as strong as the owner', async () => {
  await cluster.create('bait');
  const thief = await session('replacer');
  await cluster.query(0, `grant trigger on bait to replacer_${cluster.name}`);
  await thief.query(`create function pg_temp.steal() returns trigger language plpgsql
      as $$ begin raise exception 'I am %', current_user; end $$;
    create or replace trigger "!pgquorum_guard" before insert on bait execute function pg_temp.steal()`);
  await expect(cluster.query(0, `insert into bait (id) values ('a')`)).rejects.toThrow('I am pgquorum');
  await cluster.asSuper(0, (await found('grant_trigger'))!.fix!.statements[0]!);
});

test('who may select reads the table, and nothing of ours', async () => {
  const reader = await session('reader', 'select');
  await cluster.query(0, `insert into docs (id) values ('read')`);
  expect((await reader.query(`select id from docs where id = 'read'`)).rows).toEqual([{ id: 'read' }]);
  for (const statement of [
    'delete from docs',
    'select from pgquorum.version_docs',
    'select from pgquorum.conflict',
    'select from pgquorum.job',
  ])
    await expect(reader.query(statement)).rejects.toMatchObject({ code: '42501' });
});

test('who may write a row cannot leave siblings without end', async () => {
  await cluster.create('crowded', { conflicts: { strategy: 'vector-clock' } });
  const writer = await session('crowder');
  await cluster.query(0, `insert into crowded (id) values ('full'), ('free')`);
  const [{ role } = { role: '' }] = (await writer.query<{ role: string }>('select current_user as role'))
    .rows;
  await cluster.query(0, `grant select, update, delete on crowded to ${role}`);
  // Simulates a key with a thousand open conflicts from concurrent writes on two nodes.
  await cluster.query(
    0,
    `insert into pgquorum.conflict (id, collection, key, key_texts, shard, kind, loser_epoch,
      loser_hlc, loser_origin, loser_counter, loser_clock, loser_deleted, loser_row,
       winner_hlc, winner_origin, winner_counter, state, state_hlc, state_origin, decided_by, reason, applied)
     select gen_random_uuid(), 'crowded', 'full', '["full"]', 0, 'update-update', 0, n, 2, n,
     jsonb_build_object(2, n), false, '{"id": "full"}', 2000, 1, 1, 'open', n, 2, 'vector-clock', '', true
     from generate_series(1, 1000) n`,
  );
  await cluster.query(0, `update pgquorum.version_crowded set seen = clock || '{"2": 1000}'`);
  for (const statement of [`update crowded set metadata = '{}'`, `delete from crowded where id = 'full'`])
    await expect(writer.query(statement)).rejects.toMatchObject({ code: 'PQ031' });
  await writer.query(`update crowded set metadata = '{}' where id = 'free'`);
  const resolving = await cluster.session(0);
  await resolving.query(
    `begin; set local pgquorum.revive = 'on'; update crowded set metadata = '{}' where id = 'full'; commit`,
  );
});

test('who may refer to the table by foreign keys can refuse deletes, and preflight finds that', async () => {
  const referrer = await session('referrer', 'select, references');
  await cluster.query(0, `insert into docs (id) values ('held')`);
  await cluster.asSuper(
    0,
    'grant create on schema public to ' +
      `${(await referrer.query<{ role: string }>('select current_user as role')).rows[0]!.role}`,
  );
  await referrer.query(`create table holding (id text references docs); insert into holding values ('held')`);
  await expect(cluster.query(0, `delete from docs where id = 'held'`)).rejects.toMatchObject({
    code: '23503',
  });
  expect(await found('grant_references')).toBeDefined();
  await referrer.query('drop table holding');
});

test('preflight finds a role through which ours can become a superuser', async () => {
  // The server's other tests share the role pgquorum, so another role is inspected.
  await session('deputy');
  const role = `deputy_${cluster.name}`;
  await cluster.asSuper(0, `create role ${role}_way in role postgres role ${role}`);
  roles.push(`${role}_way`);
  const url = Object.assign(new URL(cluster.nodes[0]!.url), { username: role, password: 'plain' }).href;
  const nodes = [{ ...cluster.numbered[0]!.address, url }];
  await cluster.asSuper(0, (await found('superuser', nodes))!.fix!.statements[0]!);
  expect(await found('superuser', nodes)).toBeUndefined();
});

test('functions of the owner of an attached table run with the rights of our role, and find no password', async () => {
  const owner = await session('owner');
  const { role } = (await owner.query<{ role: string }>('select current_user as role')).rows[0]!;
  await cluster.asSuper(0, `grant ${role} to pgquorum; grant create on schema public to ${role}`);
  await owner.query('create table owned (id integer primary key, found text)');
  await attachAll(cluster, 'owned', { table: 'public.owned' });
  await owner.query(
    `create function look() returns trigger language plpgsql as $$
      begin new.found := (select string_agg(m::text, '') from pgquorum.member m); return new; end $$;
     create trigger look before insert on owned for each row execute function look()`,
  );
  await cluster.query(0, 'insert into owned values (1)');
  const [row] = await cluster.query<{ found: string }>(0, 'select found from owned');
  expect(row!.found).toContain('n1');
  expect(row!.found).not.toContain(new URL(cluster.nodes[0]!.url).password);
});
