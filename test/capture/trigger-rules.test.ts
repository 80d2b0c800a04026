/**
 * How the rules of a collection affect its triggers: incarnations of CRDT fields, and siblings that stay. Also tests
 * the counters that writes draw.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import type { ConflictRules } from '#core/tables/conflict-rules.ts';
import { changeCollection } from '#core/ddl/create/change.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

interface Row extends Record<string, unknown> {
  id: string;
  dot: string;
  deleted: boolean;
  seen: Record<string, number> | null;
  clock: Record<string, number>;
  crdt: Record<string, unknown> | null;
}

describe.each([18, 16] as const)('rules on Postgres %i', (major) => {
  let cluster: Cluster;
  let tables = 0;

  beforeAll(async () => {
    cluster = await startCluster({ count: 1, major, started: 'nodes' });
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  async function collection(conflicts: ConflictRules) {
    const name = `docs${++tables}`;
    await cluster.create(name, { conflicts });
    const sql = (text: string, values?: unknown[]) => cluster.query(0, text.replaceAll('docs', name), values);
    const versions = () =>
      cluster.query<Row>(
        0,
        `select id, origin || '.' || counter as dot, deleted, seen, clock, crdt
          from pgquorum.version_${name} order by id`,
      );
    const version = async (id: string) => (await versions()).find((row) => row.id === id)!;
    return { name, sql, versions, version };
  }

  const counted: ConflictRules = { strategy: 'crdt', crdt: { views: 'pn-counter', tags: 'or-set' } };

  test('counters that are drawn while the sequence is moved forward are all different', async () => {
    const clients = await Promise.all([1, 2, 3, 4].map(() => cluster.session(0)));
    const drawn = await Promise.all(
      clients.map(async (client, at) => {
        const counters: string[] = [];
        for (let time = 0; time < 150; time += 1) {
          if (at < 2) await client.query('select pgquorum.advance_dot(last_value + 3) from pgquorum.dot');
          const { rows } = await client.query<{ counter: string }>(
            `select nextval('pgquorum.dot')::text as counter from generate_series(1, 50)`,
          );
          counters.push(...rows.map(({ counter }) => counter));
        }
        return counters;
      }),
    );
    expect(new Set(drawn.flat()).size).toBe(4 * 150 * 50);
  });

  test('a writer that is cancelled while it notes or draws something keeps no lock', async () => {
    const holder = await cluster.session(0);
    const writer = await cluster.session(0);
    const note = `select pgquorum.unconfirmed_number(n.number, n.spare, n.timeline, 'epoch') from pgquorum.node n`;
    await writer.query('set statement_timeout = 200');
    for (const [sequence, statement] of [
      ['unconfirmed_lsn', note],
      ['dot', 'select pgquorum.advance_dot(last_value + 3) from pgquorum.dot'],
    ]) {
      await holder.query(`begin; alter sequence pgquorum.${sequence} cache 1`);
      await expect(writer.query(statement!)).rejects.toMatchObject({ code: '57014' });
      await holder.query('rollback');
      const { rows } = await writer.query(
        `select from pg_locks where locktype = 'advisory' and pid = pg_backend_pid()`,
      );
      expect(rows).toEqual([]);
    }
  });

  test('an insert begins an incarnation named after its dot, in bulk and alone; other writes keep it', async () => {
    const { sql, version } = await collection(counted);
    await sql(`insert into docs values ('a', '[1,2,3]')`);
    const first = await version('a');
    expect(first.crdt).toEqual({ [first.dot]: {} });
    await sql(`insert into docs values ('b', '[1,2,3]'), ('c', '[1,2,3]')`);
    for (const id of ['b', 'c']) {
      const row = await version(id);
      expect(row.crdt).toEqual({ [row.dot]: {} });
    }
    await sql(`update docs set metadata = '{"n":1}' where id = 'a'`);
    await sql(`update docs set metadata = '{"n":1}'`);
    await sql(`delete from docs where id = 'a'`);
    const gone = await version('a');
    expect(gone.deleted).toBe(true);
    expect(gone.crdt).toEqual(first.crdt);
  });

  test('an insert over a tombstone begins anew, unless it brings the deleted row back', async () => {
    const { name, sql, version } = await collection(counted);
    await sql(`insert into docs values ('a', '[1,2,3]'), ('b', '[1,2,3]')`);
    for (const id of ['a', 'b']) await sql(`select pgquorum.counter_add('docs', '${id}', 'views', 3)`);
    const before = await version('b');
    await sql('delete from docs');
    await sql(`insert into docs values ('a', '[1,2,3]')`);
    const again = await version('a');
    expect(again.crdt).toEqual({ [again.dot]: {} });
    const client = await cluster.session(0);
    await client.query('begin');
    await client.query(`set local pgquorum.revive = 'on'`);
    await client.query(`insert into ${name} values ('b', '[1,2,3]')`);
    await client.query('commit');
    expect((await version('b')).crdt).toEqual(before.crdt);
    expect(await sql(`select pgquorum.crdt_get('docs', 'b') ->> 'views' as views`)).toEqual([{ views: '3' }]);
  });

  test('a write over an operation covers its dot, and leaves nothing seen beyond its clock', async () => {
    const { sql, version } = await collection(counted);
    await sql(`insert into docs values ('a', '[1,2,3]')`);
    await sql(`select pgquorum.counter_add('docs', 'a', 'views', 1)`);
    const operated = await version('a');
    expect(operated.seen![1]).toBeGreaterThan(operated.clock[1]!);
    await sql(`update docs set metadata = '{"n":1}'`);
    const written = await version('a');
    expect(written.seen).toBeNull();
    expect(written.clock[1]).toBeGreaterThan(operated.seen![1]!);
    expect(written.crdt).toEqual(operated.crdt);
  });

  test('a sequence that went back names a new incarnation after the dot that is drawn anew', async () => {
    const { sql, version } = await collection(counted);
    await sql(
      `insert into pgquorum.version_docs (id, epoch, hlc, origin, counter, clock, deleted, applied, shard,
        crdt) values ('a', 0, 1, 1, 1000000, '{"1":1000000}', true, true, 0, '{"1.9":{}}')`,
    );
    await sql(`insert into docs values ('a', '[1,2,3]'), ('fresh', '[1,2,3]')`);
    for (const id of ['a', 'fresh']) {
      const row = await version(id);
      expect(Number(row.dot.slice(2))).toBeGreaterThan(1_000_000);
      expect(row.crdt).toEqual({ [row.dot]: {} });
    }
  });

  test('a change of the rules takes hold of the triggers with its commit', async () => {
    const { name, sql, version } = await collection({ strategy: 'lww' });
    await sql(`insert into docs values ('a', '[1,2,3]')`);
    await changeCollection({
      nodes: cluster.numbered.map((node) => node.address),
      name,
      change: (before) => ({ ...before, conflicts: counted }),
    });
    await sql(`insert into docs values ('b', '[1,2,3]')`);
    expect((await version('a')).crdt).toBeNull();
    const row = await version('b');
    expect(row.crdt).toEqual({ [row.dot]: {} });
    await sql(`select pgquorum.counter_add('docs', 'a', 'views', 2)`);
    expect(await sql(`select pgquorum.crdt_get('docs', 'a') ->> 'views' as views`)).toEqual([{ views: '2' }]);
  });
});
