/** Schema changes on the nodes that receive them. The tests of one change log share a cluster, and run in order. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { changeLogs } from '#testing/change-logs.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { KafkaLogAppender } from '#core/changelog/kafka/appender.kafka.ts';
import { topicName } from '#core/model/names.ts';
import { query } from '#testing/query.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { NodeCopy } from '#core/replication/copy/copy.pg.ts';
import type { FoundNode } from '#core/model/node-numbers.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  asApp,
  atOnce,
  healthSays,
  quietly,
  rowsConverged,
  schemasConverged,
  startApplication,
} from './application.ts';
import { checksOf } from './table-checks.ts';

describe.each(await changeLogs())('schema changes through %s', (log) => {
  let cluster: Cluster;
  const byWal = log === 'wal' ? test : () => undefined;
  const byKafka = log === 'kafka' ? test : () => undefined;
  beforeAll(async () => {
    cluster = await startApplication({
      log,
      count: 2,
      spare: 1,
      tuning: { transactionBytesMax: 64 * 1024 },
    });
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  const { whileStopped } = checksOf(() => cluster);

  const sum = async (node: number, column: string, table: string): Promise<number> =>
    (await asApp<{ sum: number }>(cluster, node, `select sum(${column})::float8 from ${table}`))[0]!.sum;

  test('statements and rows of one transaction arrive together, and a price is multiplied once', async () => {
    await asApp(
      cluster,
      0,
      `create table item (id int primary key, price int not null);
      insert into item values (1, 5), (2, 7);
      alter table item add cents int;
      update item set cents = price * 100;
      do $$ begin execute 'create index item_cents on item (cents)'; update item set price = price * 100; end $$`,
    );
    await schemasConverged(cluster);
    for (const node of cluster.places) {
      expect([await sum(node, 'price', 'item'), await sum(node, 'cents', 'item')]).toEqual([1200, 1200]);
      expect(await cluster.query(node, 'select from pgquorum.schema_change')).toHaveLength(3);
    }
  });

  test('a node that joins takes over the history of schema changes, and does not run it', async () => {
    const { name, url, zone } = cluster.nodes[2]!;
    await asApp(cluster, 2, 'create table item (id int primary key, price int not null, cents int)');
    await asApp(cluster, 2, 'create index item_cents on item (cents)');
    const body = { name, url, zone };
    const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/replication/replicas', body);
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
    cluster.places = [0, 1, 2];
    await schemasConverged(cluster);
  });

  test('tables that are renamed or dropped before capture reads them still bring their rows', async () => {
    await quietly(cluster, () =>
      whileStopped(async () => {
        await asApp(cluster, 0, 'create table maker (id int primary key); insert into maker values (1)');
        await asApp(
          cluster,
          0,
          'create table part (id int primary key, maker int); insert into part values (1, 1)',
        );
        await asApp(
          cluster,
          0,
          'alter table part add foreign key (maker) references maker; drop table maker cascade',
        );
        await asApp(cluster, 0, 'alter table part rename to piece; alter table piece rename id to code');
        await asApp(
          cluster,
          0,
          `insert into piece values (2, 2); create table maker (name text primary key)`,
        );
        await asApp(cluster, 0, `insert into maker values ('new')`);
      }),
    );
    await schemasConverged(cluster);
    expect(await sum(2, 'code', 'piece')).toBe(3);
    await asApp(cluster, 2, `insert into piece values (3, 3); insert into maker values ('far')`);
    await rowsConverged(cluster);
    expect(await sum(0, 'code', 'piece')).toBe(6);
  });

  test('a row that capture must read again is not looked for in a later table of the same name', async () => {
    // The WAL has only the oid of a regclass, so capture reads such rows from the table.
    const createSql = 'create table memo (id int primary key, about regclass)';
    await asApp(cluster, 0, createSql);
    await quietly(cluster, () =>
      whileStopped(async () => {
        await asApp(cluster, 0, `insert into memo values (1, 'item'), (2, 'item')`);
        await asApp(cluster, 0, `drop table memo; ${createSql}`);
        await asApp(cluster, 0, `insert into memo values (2, 'piece')`);
      }),
    );
    await rowsConverged(cluster);
    expect(await sum(2, 'id', 'memo')).toBe(2);
    expect(cluster.replicator.log).not.toMatch(/changes of memo did not become visible/);
  });

  byWal('a table is dropped although changes of it are parked', async () => {
    await asApp(cluster, 0, 'create table seat (id int primary key, guest text unique)');
    await rowsConverged(cluster);
    await atOnce(cluster, `insert into seat values (1, 'ann')`, `insert into seat values (2, 'ann')`);
    await eventually(
      'n2 parks the row',
      async () => (await cluster.query(1, 'table pgquorum.parked')).length > 0,
    );
    await asApp(cluster, 0, 'drop table seat');
    await rowsConverged(cluster);
    expect(cluster.replicator.log).not.toMatch(/earlier changes of seat/);
  });

  test('a transaction that is too large for memory brings its rows as they were between its statements', async () => {
    await asApp(
      cluster,
      0,
      `create table stock (id int primary key, old int, price int);
      insert into stock select n, n, 1 from generate_series(1, 1500) n`,
    );
    await quietly(cluster, () =>
      whileStopped(() =>
        asApp(
          cluster,
          0,
          `alter table stock add new int; update stock set new = old * 2;
          alter table stock drop old, alter new set not null;
          alter table stock alter price type bigint using price * 100;
          alter table stock add nonce uuid default gen_random_uuid(), add at timestamptz default now()`,
        ),
      ),
    );
    await schemasConverged(cluster);
    expect(await sum(1, 'price', 'stock')).toBe(150_000);
  });

  test('the topology, the gateway and verification know the collections that statements have made', async () => {
    await cluster.healthy();
    const decided = `select name, value #>> '{live,table,table}' as table from pgquorum.topology_part
      where kind = 'collections' and value -> 'live' <> 'null' order by 1`;
    await eventually(
      'the topology follows',
      async () => (await cluster.query(1, decided)).at(4)?.['name'] === 'stock',
    );
    expect(await cluster.query(1, decided)).toEqual([
      { name: 'item', table: 'item' },
      { name: 'maker', table: 'maker' },
      { name: 'memo', table: 'memo' },
      { name: 'part', table: 'piece' },
      { name: 'stock', table: 'stock' },
    ]);
    const { items } = await cluster.call<{ items: { name: string }[] }>('GET', '/v1/collections');
    expect(items.map(({ name }) => name)).toEqual(['item', 'maker', 'memo', 'part', 'stock']);
    const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/verify', { deep: true });
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
    await schemasConverged(cluster);
  });

  /** Writes a schema change directly to the schema node's topic, as anybody with write access to Kafka could. */
  async function publish(row: string): Promise<void> {
    const { name, number: origin } = (await cluster.query<FoundNode>(0, 'select * from pgquorum.node'))[0]!;
    const writer = await KafkaLogAppender.open({
      kafka: { brokers: cluster.brokers },
      topic: topicName(cluster.name, name),
      origin,
      originName: name,
      settings: {},
      codec: changeCodec(),
    });
    const changes = [
      { kind: 'schema', number: (JSON.parse(row) as { number: number }).number, row } as const,
    ];
    const commit = { origin, commitLsn: 1n, commitTimeMs: Date.now() + 60_000 };
    try {
      await writer.append([{ ...commit, changes, position: 1n, bytes: row.length }]);
    } finally {
      await writer.close();
    }
  }

  const lastChange = async (patch = `'{}'`): Promise<string> =>
    (
      await cluster.query<{ row: string }>(
        0,
        `select (to_jsonb(s) || ${patch})::text as row from pgquorum.schema_change s order by number desc limit 1`,
      )
    )[0]!.row;

  byKafka('a forged schema change is skipped, and a node without the key asks the origin', async () => {
    await asApp(cluster, 0, `comment on table item is 'true'`);
    await schemasConverged(cluster);
    await cluster.query(2, 'delete from pgquorum.signing_key');
    await publish(
      await lastChange(
        `jsonb_build_object('number', number + 1, 'query', 'comment on table item is ''forged''')`,
      ),
    );
    await asApp(cluster, 0, `comment on column item.price is 'true'`);
    await schemasConverged(cluster);
    expect(await asApp(cluster, 1, `select obj_description('item'::regclass) as text`)).toEqual([
      { text: 'true' },
    ]);
    expect(cluster.log).toContain('skipped a forged schema change');
    expect(await cluster.query(2, 'select from pgquorum.signing_key')).toHaveLength(1);
  });

  byKafka('a schema change that is in the topic is run while its origin is down', async () => {
    const { url, superUrl } = cluster.nodes[0]!;
    const database = new URL(url).pathname.slice(1);
    const server = { url: superUrl.replace(`/${database}`, '/postgres') };
    await whileStopped(async () => {
      await asApp(cluster, 0, `comment on table item is 'last'`);
      await publish(await lastChange());
      await query(server, `alter database ${database} allow_connections false`);
    });
    try {
      const sql = `select where obj_description('item'::regclass) = 'last'`;
      await eventually('node 1 has it', async () => (await asApp(cluster, 1, sql)).length > 0);
    } finally {
      await query(server, `alter database ${database} allow_connections true`);
    }
  });

  byWal('a row from before a new column gets what the old rows got, not the default of today', async () => {
    await whileStopped(async () => {
      await asApp(cluster, 1, 'insert into item values (10, 1)');
      await asApp(
        cluster,
        0,
        `alter table item add size int default 3, add tags text[] default '{a,b}', add note text`,
      );
      await asApp(cluster, 0, `alter table item alter size drop default, alter note set default 'later'`);
    });
    await schemasConverged(cluster);
    expect(await asApp(cluster, 0, 'select size, tags, note from item where id = 10')).toEqual([
      { size: 3, tags: ['a', 'b'], note: null },
    ]);
  });

  byWal(
    'rows that a copy brings before the statement that has computed them are not computed twice',
    async () => {
      const before = await sum(0, 'price', 'item');
      const [source, target] = await Promise.all(
        [0, 2].map(async (at) => {
          const [numbers] = await cluster.query<FoundNode>(
            at,
            'select name, number, spare from pgquorum.node',
          );
          const { name, url, zone } = cluster.nodes[at]!;
          return { ...numbers!, address: { name, url, zone, weight: 1 } };
        }),
      );
      await quietly(cluster, () =>
        whileStopped(async () => {
          await asApp(cluster, 0, 'alter table item alter price type int using price * 100');
          const logger = createLogger({ app: 'test', level: 'silent' });
          await using copy = await NodeCopy.open({
            cluster: cluster.name,
            source: source!,
            target: target!,
            logger,
            signal: new AbortController().signal,
          });
          for await (const page of copy.from('item', { shard: 0, after: null })) expect(page).toBeDefined();
          expect(await sum(2, 'price', 'item')).toBe(before * 100);
        }),
      );
      await schemasConverged(cluster);
      expect(await sum(2, 'price', 'item')).toBe(before * 100);
    },
  );

  byWal(
    'a change that fails stops visibly, rows of a third node wait for it, and it has a way out',
    async () => {
      await using operator = await cluster.session(cluster.nodes[2]!.url, {
        application_name: 'pgquorum by hand',
      });
      await operator.query('create index item_size on item (size)');
      await asApp(cluster, 0, 'insert into item values (20, 1); create index item_size on item (size)');
      const text = await healthSays(cluster, /cannot repeat schema change \d+/);
      expect(text).toContain('already exists');
      await eventually(
        'node 1 has it',
        async () => (await asApp(cluster, 1, 'select from item where id = 20')).length > 0,
      );
      await asApp(cluster, 1, 'insert into item values (21, 1)');
      await eventually(
        'node 0 has it',
        async () => (await asApp(cluster, 0, 'select from item where id = 21')).length > 0,
      );
      expect(await asApp(cluster, 2, 'select from item where id >= 20')).toEqual([]);
      const number = /cannot repeat schema change (\d+)/.exec(text)![1];
      await operator.query('insert into pgquorum.replaced_statement values ($1, null)', [number]);
      await schemasConverged(cluster);
      await cluster.healthy();
    },
  );

  byWal(
    'a node that has lost its place in the log runs the changes that it lacks, and is then resynced',
    async () => {
      await whileStopped(async () => {
        await asApp(cluster, 0, `create table late (id int primary key); insert into late values (1)`);
        await asApp(cluster, 0, `alter table item add late int; update item set late = 1`);
        const slots = `select slot_name from pg_replication_slots where database = current_database()`;
        await eventually(
          'no slot is read',
          async () => (await cluster.query(0, `${slots} and active`)).length === 0,
        );
        await cluster.query(0, `select pg_drop_replication_slot(slot_name) from (${slots}) s`);
      });
      await schemasConverged(cluster);
      expect(await sum(2, 'id', 'late')).toBe(1);
      expect(cluster.log).toContain('ran a schema change that this node had missed');
    },
  );
});
