/** The guarantee "ordered" in its simplest case. test/regions/quorum-writes.test.ts has the others. */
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
  await cluster.query(1, `insert into docs values ('a', '[1,2,3]', '{"by": "first"}')`);
  cluster.edges.start(1, 2);
  await cluster.edges.applied();

  const vectors = '/v1/collections/docs/vectors';
  const body = { vectors: [{ id: 'a', embedding: [1, 2, 3], metadata: { by: 'second' } }] };
  const written = await gateway.send('POST', `${vectors}?consistency=quorum&coordinator=nearest`, { body });
  expect(written).toMatchObject({ status: 200, body: { results: [{ coordinator: 'n1' }] } });
  const read = await gateway.send('GET', `${vectors}/a?consistency=all`);
  expect(read.body).toMatchObject({ metadata: { by: 'second' } });
});
