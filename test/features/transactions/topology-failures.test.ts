/** The writer of a leased collection fails with a committed part that no other node has received. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { convergedServers } from '../../harness/checkers/states.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { stopLog } from '../../harness/faults/database.ts';
import { createCollection, isWhole, startLeaseCluster } from '../../leases/holders/cluster.ts';
import { Writers } from '../../leases/holders/writers.ts';

let cluster: Cluster;
beforeAll(async () => {
  cluster = await startLeaseCluster({ replicators: 'one' });
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const put = (collection: string) => ({ op: 'upsert', collection, vectors: [{ id: 'a', embedding: [1, 2] }] });

test('a transfer that only the failed writer has committed is not torn by the next writer', async () => {
  const name = 'money';
  const [old, ...others] = cluster.servers;
  const client = cluster.client(0, { deadlineMs: 120_000 });
  await using writers = new Writers(cluster);
  await createCollection(cluster, name, { shards: 1, writes: 'leased', conflicts: { strategy: 'lww' } });
  await writers.handTo(name, 'n1');
  const vectors = ['a', 'b', 'c'].map((id) => ({ id, embedding: [1, 2], metadata: { balance: 100 } }));
  const patient = { consistency: 'quorum', timeoutMs: 60_000, retryForMs: 120_000 } as const;
  await client.transactions.run([{ op: 'upsert', collection: name, vectors }], {
    ...patient,
    consistency: 'all',
  });
  const transfer = (from: string, to: string, amount: number) =>
    client.transaction(async (transaction) => {
      for (const { id, metadata } of await transaction.getForUpdate(name, [from, to])) {
        const balance = (metadata as { balance: number }).balance + (id === to ? amount : -amount);
        await transaction.patch(name, id, { metadata: { balance } });
      }
    }, patient);
  const balances = async () =>
    (await query<{ one: number }>(old!, `select metadata -> 'balance' as one from ${name} order by id`)).map(
      ({ one }) => one,
    );
  for (const node of others) await stopLog(old!, node);
  const first = transfer('a', 'b', 10).catch((cause: unknown) => cause);
  await eventually('the writer has committed', async () => (await balances())[0] === 90);
  await old!.kill9();
  try {
    await transfer('a', 'c', 5);
  } finally {
    await old!.start();
  }
  await isWhole(cluster);
  await convergedServers(cluster.servers, name);
  expect([await balances(), await first]).toEqual([[85, 110, 105], undefined]);
});

test('the next writer has the part before it opens the shard, and the node can then be declared lost', async () => {
  const { gateway } = cluster;
  const [old, ...others] = cluster.servers;
  await using writers = new Writers(cluster);
  for (const [name, writer] of Object.entries({ led: 'n1', other: 'n2' })) {
    await createCollection(cluster, name, {
      shards: 1,
      writes: 'leased',
      ...(name === 'other' && { replicationFactor: 3 }),
    });
    await writers.handTo(name, writer);
  }
  const post = (path: string, options: object = {}) =>
    gateway.send('POST', `/v1/transactions${path}`, { body: {}, ...options });
  let key = 0;
  const commitOnce = async () => {
    const { id } = (await post('?consistency=quorum')).body as { id: string };
    await post(`/${id}/execute`, { body: put('everywhere') });
    return post(`/${id}/commit?timeoutMs=60000`, { headers: { 'idempotency-key': `key-${key}` } });
  };
  await createCollection(cluster, 'everywhere', { shards: 1 });
  const once = await eventually('n1 commits', async () => {
    key += 1;
    const answer = (await commitOnce()).body as { id: string; nodes?: string[] };
    return answer.nodes?.[0] === 'n1' && answer;
  });
  for (const node of others) {
    // Records what the node has at the moment when it opens the shard.
    await query(
      { url: node.superUrl },
      `create table public.opened (rows bigint);
       create function public.note() returns trigger language plpgsql security definer
         as $$ begin insert into public.opened select count(*) from public.led; return null; end $$;
       create trigger note after insert on pgquorum.shard_writer
         for each row when (new.collection = 'led') execute function public.note()`,
    );
    await stopLog(old!, node);
  }
  const body = {
    operations: [{ op: 'get', collection: 'led', ids: ['a'], forUpdate: true }, put('led'), put('other')],
  };
  const answer = await gateway.send('POST', '/v1/transactions/run?consistency=one&timeoutMs=60000', { body });
  expect(answer).toMatchObject({ status: 200, body: { nodes: ['n1', 'n2'] } });
  await old!.kill9();
  const opened = await eventually('another node opens the shard', async () => {
    const found = others.map(({ superUrl }) =>
      query({ url: superUrl }, 'select rows::integer from public.opened'),
    );
    return (await Promise.all(found)).flat()[0];
  });
  expect(opened).toEqual({ rows: 1 });

  const again = await eventually('another node runs the transaction', async () => {
    const { status, body } = await commitOnce();
    return status === 200 && body;
  });
  expect(again).toMatchObject({ id: once.id, nodes: ['n1'] });

  const remove = () => gateway.send('DELETE', '/v1/replication/replicas/n1?lost=true');
  await eventually('the removal begins', async () => (await remove()).status === 202);
  for (const node of others) {
    const retiredSql = `select (select count(*)::integer from led) as rows from pgquorum.member
      where name = 'n1' and retired`;
    const retired = await eventually('n1 is retired', async () => (await query(node, retiredSql))[0]);
    expect(retired).toEqual({ rows: 1 });
  }
  // The transaction's marker was lost with n1, but its rows survived. So the answer must not say "aborted".
  const repeated = await eventually('the gateway does not wait for n1 any more', async () => {
    const { status, body } = await post(`/${once.id}/commit?timeoutMs=500`);
    return status < 500 && body;
  });
  expect(repeated).toMatchObject({ code: 'transaction_not_found' });
});
