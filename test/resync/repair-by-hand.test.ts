/** Repairs that an operator may have to do by hand. Runs their statements on clusters that need them. */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { runVerify } from '../verify/run-verify.ts';

test('a change that was put aside as a dead letter is published again', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await cluster.query(1, `alter table docs add constraint small check (length(metadata::text) < 20)`);
  await cluster.query(
    0,
    `insert into docs values ('a', '[1,2,3]', '{"text": "too long for the other one"}')`,
  );
  await eventually(
    'the dead letter',
    async () => (await cluster.query(1, 'select from pgquorum.dead_letter')).length === 1,
  );

  await cluster.query(1, `alter table docs drop constraint small`);
  await cluster.query(0, `update pgquorum.version_docs set applied = false where id = 'a'`);
  await cluster.query(1, `delete from pgquorum.dead_letter where collection = 'docs' and key = 'a'`);
  await cluster.edges.caughtUp();
  const [first, second] = await cluster.states('docs');
  expect(second).toEqual(first);
  expect(second!.some((line) => line.includes('too long'))).toBe(true);
  expect(await cluster.query(1, 'select from pgquorum.dead_letter')).toEqual([]);
});

test('rows that lack an exchange of unique values are repaired by a replay, and by verify', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  // The foreign key rules out swapping the unique values by a delete and an insert: the delete would cascade.
  await cluster.everywhere(
    `alter table docs add place int not null unique;
     create table marks (doc text references docs on delete cascade)`,
  );
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs (id, place) values ('a', 1), ('b', 2)`);
  await cluster.edges.caughtUp();
  await cluster.query(1, `insert into marks values ('a'), ('b')`);
  const exchange = `update docs set place = -1 where id = 'a'; update docs set place = 1 where id = 'b';
    update docs set place = 2 where id = 'a'`;
  const letters = () => cluster.query<{ id: string }>(1, 'select id::text from pgquorum.dead_letter');
  const places = async (node: number) =>
    (await cluster.query<{ place: number }>(node, 'select place from docs order by id')).map(
      (row) => row.place,
    );

  const refuse = async (): Promise<void> => {
    await cluster.edges.caughtUp();
    await cluster.query(1, `alter table docs add constraint frozen check (metadata ->> 'n' is null)`);
    await cluster.query(0, `begin; ${exchange}; update docs set metadata = '{"n": 1}'; commit`);
    await eventually('both are refused', async () => (await letters()).length === 2);
    await cluster.query(1, 'alter table docs drop constraint frozen');
    expect(await places(1)).toEqual([1, 2]);
  };
  await refuse();
  await using gateway = await cluster.startGateway();
  const [letter] = await letters();
  expect(await gateway.send('POST', `/v1/dead-letters/n2.${letter!.id}/replay`)).toMatchObject({
    status: 200,
    body: { outcome: 'written' },
  });
  expect(await letters()).toEqual([]);
  expect(await places(1)).toEqual([2, 1]);

  // The rows differ, but both nodes have the same versions. Only an operator can decide which row is right.
  await cluster.query(
    1,
    `begin; set local pgquorum.apply = 'on';
      ${exchange.replaceAll(/'([ab])'/g, (_, id) => (id === 'a' ? `'b'` : `'a'`))}; commit`,
  );
  expect(await places(1)).toEqual([1, 2]);
  const alike = () =>
    eventually('the rows are alike', async () => {
      const first = await places(0);
      const second = await places(1);
      return first.join() === '2,1' && second.join() === '2,1';
    });
  await runVerify(cluster, { deep: true, repair: 'prefer:n1' });
  await alike();

  // This time the dead letters are deleted, so the repair must copy whole states, key by key.
  await cluster.query(0, `update docs set metadata = '{}'; update docs set place = 3 - place + 10`);
  await cluster.query(0, 'update docs set place = place - 10');
  await refuse();
  await cluster.query(1, 'delete from pgquorum.dead_letter');
  await runVerify(cluster, { deep: true, repair: 'merge' });
  await alike();
  expect(await runVerify(cluster, { deep: true })).toMatchObject({ differences: 0 });
  expect(await cluster.query(1, 'select from marks')).toHaveLength(2);
});
