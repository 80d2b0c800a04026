/** Keys whose text depends on the session or on their spelling. The tests share a cluster, and run in order. */
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { readKeyText } from '#core/changelog/wal/values.ts';
import { keyPartTextSql } from '#core/tables/key-types.ts';
import { keyHash } from '#core/model/placement/key-hash.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, quietly, schemasConverged, startApplication } from './application.ts';
import { checksOf } from './table-checks.ts';

let cluster: Cluster;
const folder = mkdtempSync(join(tmpdir(), 'pgquorum-tables-'));
beforeAll(async () => {
  cluster = await startApplication({ count: 2, spare: 1, env: { PGQUORUM_BACKUP_TARGET: folder } });
});
afterAll(async () => {
  await cluster[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true });
});

const { job, textsOf, equal, whileStopped, known } = checksOf(() => cluster);

const tokyo = `set local timezone = 'Asia/Tokyo'; set local datestyle = 'German';`;
const rateColumns = `at timestamptz, day timestamp(3), price numeric, code char(4), embedding vector(2), note text`;
const rateKey = 'primary key (at, day, price, code)';
const rateId = JSON.stringify(['2024-01-31 00:00:00.25+00', '2024-02-01 10:00:00', '1.5', 'ab']);
const oddRates = `values ('infinity', '0044-03-15 12:00:00.001 BC', 'NaN', ''),
  ('-infinity', '12345-01-01', -0.000010, ' x'),
  ('1999-12-31 23:59:59.999999+00', '1900-01-01', 10000.00, 'abcd'),
  ('0001-01-01 00:00+02', 'infinity', 0.0, 'ü')`;

test('a key has one text and one shard, whatever its spelling and the settings of the session', async () => {
  await asApp(
    cluster,
    0,
    `${tokyo} create table rate (${rateColumns}, ${rateKey}); insert into rate ${oddRates}`,
  );
  await schemasConverged(cluster);
  await whileStopped(async () => {
    await asApp(
      cluster,
      1,
      `insert into rate values ('2024-01-31 00:00:00.25Z', '2024-02-01 10:00', 1.5, 'ab', null, 'a')`,
    );
    await asApp(
      cluster,
      0,
      `${tokyo} insert into rate values ('31.01.2024 09:00:00.25', '01.02.2024 10:00', 1.500, 'ab  ', null, 'b')`,
    );
  });
  expect(await equal('rate')).toHaveLength(5);
  for (const node of cluster.places) {
    const conflicts = () => cluster.query(node, 'select key from pgquorum.conflict');
    await eventually('the conflict is known', async () => (await conflicts()).length > 0);
    expect(await conflicts()).toEqual([{ key: rateId }]);
    expect(await cluster.query(node, 'select shard from pgquorum.version_rate where price = 1.5')).toEqual([
      { shard: keyHash(rateId) % 4 },
    ]);
  }
  await asApp(cluster, 1, `${tokyo} update rate set price = price * 1.0, note = 'c'`);
  expect((await equal('rate')).join()).toContain('10000.000');
  expect(await cluster.query(1, `select from pgquorum.conflict where state = 'open'`)).toEqual([]);
});

test('the API reads and writes a row by that text, and refuses other texts', async () => {
  await known('rate');
  const { gateway } = cluster;
  const vectors = '/v1/collections/rate/vectors';
  const row = `${vectors}/${encodeURIComponent(rateId)}`;
  for (const embedding of [
    [1, 2],
    [3, 4],
  ]) {
    const written = await gateway.send('POST', `${vectors}?consistency=all`, {
      body: { vectors: [{ id: rateId, embedding }] },
    });
    expect(written).toMatchObject({ status: 200 });
  }
  const read = await gateway.send('GET', `${row}?consistency=all`);
  expect(read.body).toMatchObject({ id: rateId });
  expect((await equal('rate')).join()).toContain('[3,4]');
  expect(await textsOf(0, `select from pgquorum.request where key <> '${rateId}'`)).toEqual([]);
  const other = await gateway.send('GET', `${vectors}/${encodeURIComponent(rateId.replace('1.5', '1.50'))}`);
  expect(other.body).toMatchObject({ code: 'invalid_key' });
});

test('the request of a replaced version is remembered by that text, also after a key column is renamed', async () => {
  const request = '0190b2a4-0000-7000-8000-00000000beef';
  const rename = (columns: string) =>
    quietly(cluster, () => asApp(cluster, 0, `alter table rate rename ${columns}`));
  await rename('code to origin');
  const update = `update rate set note = 'd' where price = 1.5;`;
  await cluster.query(
    0,
    `begin; ${tokyo} set local pgquorum.request = '${request}'; ${update}
    set local pgquorum.request = ''; ${update} commit`,
  );
  expect(await cluster.query(0, `select key from pgquorum.request where request = '${request}'`)).toEqual([
    { key: rateId },
  ]);
  await rename('origin to code');
});

test('a float has the text that Postgres gives it', async () => {
  for (const [type, name, power] of [
    ['float4', 'real', 37],
    ['float8', 'double precision', 307],
  ] as const) {
    const values = await cluster.query<{ bytes: string; text: string }>(
      0,
      `select encode(${type}send(v), 'hex') as bytes, ${keyPartTextSql(name, 'v')} as text from (
        select (d || 'e' || e)::${type} from generate_series(1, 9) d, generate_series(-${power} - 7, ${power}) e
        union all select (2::float8 ^ e)::${type} from generate_series(-3 * ${power}, 3 * ${power}) e
        union all select (sin(n) * 10 ^ (n % 50 - 25))::${type} from generate_series(1, 10000) n
        union all select unnest('{NaN,Infinity,-Infinity,-0}'::${type}[])) all_values (v)`,
    );
    expect(values.filter(({ bytes, text }) => readKeyText(type, Buffer.from(bytes, 'hex')) !== text)).toEqual(
      [],
    );
  }
});

test('0 and -0 are one key, and a session that rounds floats writes the same keys', async () => {
  const rounding = 'set extra_float_digits = -3;';
  await asApp(
    cluster,
    0,
    `${rounding} create table metric (value float8, step real, note text, primary key (value, step));
     insert into metric values ('NaN', 'Infinity'), (1e23, 1e6), (1 / 3::float8, 0.7654321)`,
  );
  await schemasConverged(cluster);
  await whileStopped(async () => {
    await asApp(cluster, 1, `insert into metric values (0, 1.2345678, 'a')`);
    await asApp(cluster, 0, `${rounding} insert into metric values ('-0', 1.2345678, 'b')`);
  });
  expect(await equal('metric')).toContain('(-0,1.2345678,b)');
  const key = '["0","1.2345678"]';
  for (const node of cluster.places) {
    // The node with the winning write has the right row before it learns of the conflict. So this waits.
    const conflicts = await eventually('the node has the conflict', async () => {
      const found = await cluster.query(
        node,
        `select key from pgquorum.conflict where collection = 'metric'`,
      );
      return found.length > 0 && found;
    });
    expect(conflicts).toEqual([{ key }]);
    expect(await cluster.query(node, 'select shard from pgquorum.version_metric where value = 0')).toEqual([
      { shard: keyHash(key) % 4 },
    ]);
  }
  await asApp(cluster, 1, `${rounding} update metric set note = 'c'`);
  expect(await equal('metric')).toContain('(NaN,Infinity,c)');
  expect(await cluster.query(1, `select from pgquorum.conflict where state = 'open'`)).toEqual([]);
});

test('tables with such keys are attached with their rows', async () => {
  for (const node of [0, 1, 2])
    await cluster.query(node, 'create schema one; create schema whole authorization shop');
  await cluster.query(
    0,
    `create table one.rate (${rateColumns}, ${rateKey}); insert into one.rate ${oddRates};
    create table one.score (id real primary key); insert into one.score values ('-0'), (0.1), ('NaN')`,
  );
  await asApp(
    cluster,
    0,
    `create table whole.price (id numeric(8,2) primary key);
    create table whole.land (id char(3) primary key); create table whole.tick (id timestamptz primary key);
    insert into whole.price values (1), (2.5); insert into whole.land values ('d');
    create table whole.score (id float8 primary key); insert into whole.score values ('-0'), (0.1), (1e23);
    insert into whole.tick values (now())`,
  );
  await job('/v1/collections/one_rate/attach', { table: 'one.rate' });
  await job('/v1/collections/one_score/attach', { table: 'one.score' });
  await job('/v1/attach', { schemas: ['whole'] });
  await cluster.query(
    1,
    `${tokyo} delete from whole.price where id = 1; update whole.tick set id = '01.02.2020'`,
  );
  expect(await equal('one_rate', 'one.rate')).toHaveLength(4);
  expect(await equal('whole_price', 'whole.price')).toEqual(['(2.50)']);
  expect(await equal('one_score', 'one.score')).toEqual(['(-0)', '(0.1)', '(NaN)']);
  expect(await equal('whole_score', 'whole.score')).toHaveLength(3);
  expect(await equal('whole_land', 'whole.land')).toEqual(['("d  ")']);
  expect(await equal('whole_tick', 'whole.tick')).toEqual(['("2020-01-31 15:00:00+00")']);
});

const tables = {
  rate: 'rate',
  metric: 'metric',
  whole_score: 'whole.score',
  one_rate: 'one.rate',
  whole_price: 'whole.price',
  whole_tick: 'whole.tick',
};
const everything = () => Promise.all(Object.entries(tables).map(([name, table]) => equal(name, table)));

test('a node that joins gets all rows, and verification finds no difference', async () => {
  const before = await everything();
  const { name, url, zone } = cluster.nodes[2]!;
  const path = '/v1/replication/replicas';
  const refused = await cluster.call<{ job: { id: string } }>('POST', path, { name, url, zone });
  // The error contains the statements that create the tables which were attached individually.
  const { error } = await cluster.finished(refused.job.id);
  for (const [statement] of error!.detail.matchAll(/CREATE TABLE one\..*?(?=; and n3 |$)/gs))
    await cluster.query(2, statement);
  await job(path, { name, url, zone });
  cluster.places = [0, 1, 2];
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});

test('a restore brings the rows back', async () => {
  const before = await everything();
  const { id } = await job('/v1/backups');
  await cluster.query(
    1,
    Object.values(tables)
      .map((table) => `delete from ${table}`)
      .join('; '),
  );
  expect((await everything()).flat()).toEqual([]);
  await job('/v1/restores', { backup: id, collections: Object.keys(tables) });
  await eventually(
    'the rows are back',
    async () => (await everything()).flat().length === before.flat().length,
  );
  expect(await everything()).toEqual(before);
  expect(await job('/v1/verify', { deep: true })).toMatchObject({ differences: 0 });
});
