/**
 * Ways in which a table may change on one node, and how replication must react. Each case uses a separate collection.
 */
import { expect } from '@jest/globals';
import type { Cluster } from '../../harness/cluster.ts';
import { reasonsOn, pauses, othersGoOn, rowsOn, settles } from './drifting.ts';

type Case = (cluster: Cluster, name: string) => Promise<void>;

const put = (cluster: Cluster, place: number, name: string, id: string, set = '') =>
  cluster.query(
    place,
    `insert into ${name} (id, embedding, metadata) values ($1, '[1,2,3]', '{}') on conflict (id) do update
      set metadata = jsonb_build_object('by', ${place}::int)${set}`,
    [id],
  );

export const cases: Readonly<Record<string, Case>> = {
  /** A column is added on one node and written there. The other node writes too, including the same keys. */
  added: async (cluster, name) => {
    await put(cluster, 0, name, 'both');
    await settles(cluster, name);
    await cluster.query(0, `alter table ${name} add lang text`);
    await cluster.query(0, `update ${name} set lang = 'en' where id = 'both'`);
    await pauses(cluster, 1, name, /^schema_drift: .*has no column lang on this node/);
    await othersGoOn(cluster);
    await put(cluster, 1, name, 'both');
    await put(cluster, 1, name, 'other');
    await cluster.query(0, `insert into ${name} (id, lang) values ('late', 'de')`);
    expect(await reasonsOn(cluster, 0, name)).toEqual([]);
    await cluster.query(1, `alter table ${name} add lang text`);
    const rows = await settles(cluster, name);
    expect(rows).toMatchObject([
      { id: 'both', lang: null, metadata: { by: 1 } },
      { id: 'late', lang: 'de' },
      { id: 'other', lang: null },
    ]);
    // The replacing write did not know the column, so the old value is kept in a conflict record.
    const [record] = await cluster.query<{ row: { lang: string } }>(
      1,
      `select loser_row as row from pgquorum.conflict where collection = $1`,
      [name],
    );
    expect(record!.row.lang).toBe('en');
  },

  /**
   * A column is dropped on one node while the other has values in it. Writes from a node without the column must not
   * delete these values.
   */
  dropped: async (cluster, name) => {
    await cluster.everywhere(`alter table ${name} add lang text`);
    await cluster.query(0, `insert into ${name} (id, lang) values ('a', 'en'), ('b', null)`);
    await settles(cluster, name);
    await cluster.query(1, `alter table ${name} drop lang`);
    await put(cluster, 1, name, 'b');
    await put(cluster, 1, name, 'a');
    await put(cluster, 1, name, 'c');
    await pauses(
      cluster,
      0,
      name,
      /^schema_drift: .*has no column lang, but .* on this node has values in it/,
    );
    await othersGoOn(cluster);
    expect((await rowsOn(cluster, 0, name))[0]).toEqual({ id: 'a', lang: 'en', metadata: {} });
    await cluster.query(0, `alter table ${name} drop lang`);
    expect(await settles(cluster, name)).toEqual([
      { id: 'a', metadata: { by: 1 } },
      { id: 'b', metadata: { by: 1 } },
      { id: 'c', metadata: {} },
    ]);
  },

  /**
   * A column is dropped by mistake and added again. The lost values differ between the nodes until they are written
   * again.
   */
  addedAgain: async (cluster, name) => {
    await cluster.everywhere(`alter table ${name} add lang text`);
    await cluster.query(0, `insert into ${name} (id, lang) values ('a', 'en')`);
    await settles(cluster, name);
    await cluster.query(1, `alter table ${name} drop lang`);
    await put(cluster, 1, name, 'a');
    await pauses(cluster, 0, name, /on this node has values in it/);
    await cluster.query(0, `insert into ${name} (id, lang) values ('b', 'de')`);
    await pauses(cluster, 1, name, /has no column lang on this node/);
    await cluster.query(1, `alter table ${name} add lang text`);
    expect(await settles(cluster, name)).toEqual([
      { id: 'a', lang: null, metadata: { by: 1 } },
      { id: 'b', lang: 'de', metadata: {} },
    ]);
  },

  /** The type of a column is changed on both nodes while changes with the old type are on their way. */
  retyped: async (cluster, name) => {
    await cluster.everywhere(`alter table ${name} add n integer`);
    await cluster.query(0, `insert into ${name} (id, n) values ('before', 1)`);
    await settles(cluster, name);
    await cluster.query(0, `alter table ${name} alter n type bigint`);
    await cluster.query(0, `insert into ${name} (id, n) values ('large', 5000000000)`);
    await pauses(
      cluster,
      1,
      name,
      /^schema_drift: column n of .* is int4 on this node, but int8 on the origin/,
    );
    await cluster.query(1, `insert into ${name} (id, n) values ('old', 2)`);
    await pauses(cluster, 0, name, /column n of .* is int8 on this node, but int4 on the origin/);
    await othersGoOn(cluster);
    await cluster.query(1, `alter table ${name} alter n type bigint`);
    expect(await settles(cluster, name)).toMatchObject([
      { id: 'before', n: 1 },
      { id: 'large', n: 5000000000 },
      { id: 'old', n: 2 },
    ]);
  },

  renamed: async (cluster, name) => {
    await cluster.everywhere(`alter table ${name} add lang text`);
    await cluster.query(0, `insert into ${name} (id, lang) values ('a', 'en')`);
    await settles(cluster, name);
    await cluster.query(0, `alter table ${name} rename lang to language`);
    await cluster.query(0, `insert into ${name} (id, language) values ('b', 'de')`);
    await cluster.query(1, `update ${name} set lang = 'fr' where id = 'a'`);
    await pauses(cluster, 1, name, /has no column language on this node/);
    await pauses(cluster, 0, name, /has no column lang on this node/);
    await othersGoOn(cluster);
    await cluster.query(1, `alter table ${name} rename lang to language`);
    expect(await settles(cluster, name)).toMatchObject([
      { id: 'a', language: 'fr' },
      { id: 'b', language: 'de' },
    ]);
  },

  /** Rows from a node without the column get the default, as existing rows do when the column is added. */
  addedWithDefault: async (cluster, name) => {
    await put(cluster, 1, name, 'old');
    await settles(cluster, name);
    await cluster.query(0, `alter table ${name} add n integer not null default 7`);
    await put(cluster, 1, name, 'old');
    await put(cluster, 1, name, 'new');
    await cluster.query(0, `insert into ${name} (id) values ('mine')`);
    await pauses(cluster, 1, name, /has no column n on this node/);
    await othersGoOn(cluster);
    expect(await reasonsOn(cluster, 0, name)).toEqual([]);
    await cluster.query(1, `alter table ${name} add n integer not null default 7`);
    expect(await settles(cluster, name)).toMatchObject([
      { id: 'mine', n: 7 },
      { id: 'new', n: 7 },
      { id: 'old', n: 7 },
    ]);
  },

  /** If the default is different for each row or node, the nodes cannot agree on a value. */
  addedWithOwnDefault: async (cluster, name) => {
    await cluster.query(0, `alter table ${name} add made timestamptz default clock_timestamp()`);
    await put(cluster, 1, name, 'a');
    await pauses(cluster, 0, name, /has no column made .* has a different value on each node/);
    await othersGoOn(cluster);
    await cluster.query(1, `alter table ${name} add made timestamptz default clock_timestamp()`);
    await settles(cluster, name);
  },

  /** Rows from a node without the column have no value for it. They must wait and not become dead letters. */
  notNull: async (cluster, name) => {
    await cluster.query(0, `alter table ${name} add n integer not null`);
    await put(cluster, 1, name, 'a');
    await pauses(cluster, 0, name, /has no column n of .*, which does not allow nulls on this node/);
    await othersGoOn(cluster);
    await cluster.query(1, `alter table ${name} add n integer`);
    await cluster.query(1, `update ${name} set n = 1`);
    await cluster.query(1, `alter table ${name} alter n set not null`);
    expect(await settles(cluster, name)).toMatchObject([{ id: 'a', n: 1 }]);
  },

  /**
   * Generated values are not sent, because each node computes them itself. If a column is generated on one node and
   * written on the other, that is drift.
   */
  generated: async (cluster, name) => {
    const expression = `text generated always as (metadata ->> 'lang') stored`;
    await cluster.query(0, `alter table ${name} add lang ${expression}`);
    await cluster.query(0, `insert into ${name} (id, metadata) values ('a', '{"lang":"en"}')`);
    await cluster.query(1, `insert into ${name} (id, metadata) values ('b', '{"lang":"de"}')`);
    await othersGoOn(cluster);
    await cluster.query(1, `alter table ${name} add lang text`);
    await cluster.query(1, `insert into ${name} (id, lang) values ('c', 'it')`);
    await pauses(cluster, 0, name, /column lang of .* is generated on this node, but not on the origin/);
    await cluster.query(1, `alter table ${name} drop lang, add lang ${expression}`);
    expect(await settles(cluster, name)).toMatchObject([
      { id: 'a', lang: 'en' },
      { id: 'b', lang: 'de' },
      { id: 'c', lang: null },
    ]);
  },
};
