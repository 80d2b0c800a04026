/** Which of two writes wins. test/regions/quorum-writes.test.ts has the other cases of the guarantee "ordered". */
import { expect, test } from '@jest/globals';
import { startCluster } from '../harness/cluster.ts';

test('a write at QUORUM wins against an earlier one that its coordinator lacks, whatever the clocks say', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  const env = { PGQUORUM_ZONE: cluster.nodes[0]!.zone };
  await using gateway = await cluster.startGateway(env);
  // n2 writes as if its clock were an hour ahead. Only n3 gets that write.
  const hlc = BigInt(Date.now() + 3_600_000) << 16n;
  await cluster.query(
    1,
    `update pgquorum.node set floors = '{"docs": ${hlc}}'; select setval('pgquorum.floor', ${hlc})`,
  );
  await cluster.query(1, `insert into docs values ('a', '[1,2,3]', '{"by": "first"}'), ('b', null, '{}')`);
  cluster.edges.start(1, 2);
  await cluster.edges.applied();

  const vectors = '/v1/collections/docs/vectors';
  const body = { vectors: [{ id: 'a', embedding: [1, 2, 3], metadata: { by: 'second' } }] };
  const written = await gateway.send('POST', `${vectors}?consistency=quorum&coordinator=nearest`, { body });
  expect(written).toMatchObject({ status: 200, body: { results: [{ coordinator: 'n1' }] } });
  const read = await gateway.send('GET', `${vectors}/a?consistency=all`);
  expect(read.body).toMatchObject({ metadata: { by: 'second' } });

  // A transaction waits for the change log, so n1 must send its writes. It still receives none.
  cluster.edges.start(0, 2);
  const operations = [{ op: 'upsert', collection: 'docs', vectors: [{ ...body.vectors[0], id: 'b' }] }];
  const committed = await gateway.send('POST', '/v1/transactions/run?consistency=quorum', {
    body: { operations },
  });
  expect(committed).toMatchObject({ status: 200, body: { nodes: ['n1'] } });
  const readAgain = await gateway.send('GET', `${vectors}/b?consistency=all`);
  expect(readAgain.body).toMatchObject({ metadata: { by: 'second' } });
});

test('of two transactions that write the same rows on two nodes, one wins them all', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['texts', 'vectors'], started: 'nodes' });
  const sessions = [await cluster.session(0), await cluster.session(1)];
  // The pause gives each statement a millisecond of its own.
  const put = (place: number, table: string) =>
    sessions[place]!.query(
      `insert into ${table} values ('k', null, '{"by": ${place}}'); select pg_sleep(0.002)`,
    );
  for (const session of sessions) await session.query('begin');
  await put(1, 'texts');
  await put(0, 'texts');
  await put(0, 'vectors');
  await put(1, 'vectors');
  await sessions[1]!.query('update texts set embedding = null');
  await sessions[0]!.query('update vectors set embedding = null');
  for (const session of sessions) await session.query('commit');
  cluster.edges.start(0, 1);
  cluster.edges.start(1, 0);
  await cluster.edges.applied();
  const winners = await cluster.everywhere(
    'select t.metadata as text, v.metadata as vector from texts t, vectors v',
  );
  expect(winners).toEqual(Array(2).fill([{ text: { by: 0 }, vector: { by: 0 } }]));
});
