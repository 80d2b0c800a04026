/** The common case of replicated schema changes. The other files in this folder cover the other cases. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { asApp, startApplication } from './application.ts';

test('another node repeats statements and rows in their order', async () => {
  await using cluster = await startApplication({ count: 2 });
  const run = (node: number, sql: string) => asApp(cluster, node, sql);
  const items = (node: number) => run(node, 'select * from item order by id');

  await run(
    0,
    `create table item (id int primary key, price int not null);
    insert into item values (1, 5);
    alter table item add stock int default 1;
    alter table item alter stock set default 2;
    insert into item values (2, 7)`,
  );
  await eventually('n2 has both rows', async () => (await items(1)).length === 2);
  expect(await items(1)).toEqual([
    { id: 1, price: 5, stock: 1 },
    { id: 2, price: 7, stock: 2 },
  ]);

  await run(1, 'alter table item add note text');
  expect(await cluster.call('GET', '/v1/schema-changes')).toMatchObject({ node: 'n2' });
  await run(1, 'insert into item values (3, 9)');
  await eventually(
    'n1 has the row that n2 wrote into the new table',
    async () => (await items(0)).length === 3,
  );

  // The constraint holds only after the update.
  await run(0, 'update item set price = 10; alter table item add constraint dear check (price >= 10)');
  const constraints = `select from pg_constraint where conname = 'dear'`;
  await eventually('n2 has the constraint', async () => (await run(1, constraints)).length === 1);
  expect(await items(1)).toMatchObject([{ price: 10 }, { price: 10 }, { price: 10 }]);
});
