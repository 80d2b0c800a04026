/** `get`, `list` and an export return all columns of an ordinary table if they are asked to. */
import { expect, test } from '@jest/globals';
import { startCluster } from '../../harness/cluster.ts';
import { allOf } from './line-client.ts';

test('all columns of an attached table come with `include=columns`, and only then', async () => {
  await using cluster = await startCluster({ count: 2 });
  // A column has the name of the alias that the statements give the table.
  await cluster.everywhere('create table product (id int primary key, name text, t int[])');
  await cluster.query(0, `insert into product values (7, 'lamp', '{1,2}'), (8, null, null)`);
  const { collections, vectors } = cluster.client();
  await cluster.ready();
  const { job } = await collections.attach('product', { table: 'public.product' });
  expect(await cluster.finished(job.id)).toMatchObject({ state: 'done' });
  await cluster.converged('product');
  const lamp = { id: 7, name: 'lamp', t: [1, 2] };
  const all = [lamp, { id: 8, name: null, t: null }];

  const exported = await allOf(vectors.export('product', { include: ['columns'] }));
  expect(exported.toSorted((a, b) => Number(a.id) - Number(b.id)).map(({ columns }) => columns)).toEqual(all);
  const path = '/v1/collections/product/vectors';
  expect(await cluster.call('POST', `${path}/list`, { include: ['columns'] })).toMatchObject({
    items: all.map((columns) => ({ columns })),
  });
  for (const level of ['one', 'quorum'])
    expect(await cluster.call('GET', `${path}/7?include=columns&consistency=${level}`)).toMatchObject({
      columns: lamp,
    });
  expect(await cluster.call('GET', `${path}/7`)).not.toHaveProperty('columns');
  expect((await allOf(vectors.export('product')))[0]).not.toHaveProperty('columns');
});
