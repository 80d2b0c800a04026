/**
 * If each key has only one writer, there must never be a conflict, whatever dies or is repeated. Replicators are killed
 * and restarted several times, also during their start, and every request to the gateway is sent twice.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { isLong } from '#testing/variables.ts';
import { Choice, seed } from '../harness/choice.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

/** The minimum for each writer, however long that takes on a busy machine. */
const writesMin = 20;
const rounds = isLong ? 12 : 3;
const keys = 12;

/** Upserts or deletes one of a few keys on the first node. */
async function writeBySql(cluster: Cluster, choice: Choice, turn: number): Promise<void> {
  const key = `sql${choice.below(keys)}`;
  const upsert = `insert into docs values ($1, '[1,2,3]', $2)
    on conflict (id) do update set metadata = excluded.metadata`;
  if (choice.chance(20)) await cluster.query(0, 'delete from docs where id = $1', [key]);
  else await cluster.query(0, upsert, [key, { turn }]);
}

/**
 * Sends a request twice with the same idempotency key. The second one may go to a closer coordinator. At the level ONE,
 * only the replicators bring the write to the other nodes.
 */
async function writeByHttp({ gateway }: Cluster, choice: Choice, turn: number): Promise<void> {
  const id = `http${choice.below(keys)}`;
  const send = () =>
    gateway.send('POST', '/v1/collections/docs/vectors?consistency=one', {
      body: { vectors: [{ id, embedding: [4, 5, 6], metadata: { turn } }] },
      headers: { 'idempotency-key': `${id}-${turn}` },
    });
  const first = await send();
  expect(first.status).toBe(200);
  expect((await send()).body).toEqual(first.body);
}

test('one writer per key never causes a conflict, even if replicators are killed and requests repeated', async () => {
  process.stderr.write(`single writer: PGQUORUM_TEST_SEED=${seed}\n`);
  const choice = new Choice(seed);
  await using cluster = await startCluster({
    collections: ['docs'],
    replicators: 'each',
    children: 'replicators',
  });
  let isOver = false;
  const repeat = async (write: typeof writeBySql, pauseMs: number): Promise<void> => {
    for (let turn = 0; !isOver || turn < writesMin; turn++, await sleep(pauseMs))
      await write(cluster, choice, turn);
  };
  const killAndStart = async (): Promise<void> => {
    for (let left = rounds; left > 0; left--) {
      await sleep(choice.between(300, 1000));
      const replicator = choice.of(cluster.replicators);
      await replicator.kill();
      // The second kill does not wait until the replicator is ready.
      await Promise.all([replicator.start(), sleep(choice.between(300, 1000)).then(() => replicator.kill())]);
      await replicator.start();
    }
  };
  await Promise.all([
    repeat(writeBySql, 30),
    repeat(writeByHttp, 100),
    killAndStart().finally(() => (isOver = true)),
  ]);
  await cluster.converged('docs');
  expect((await cluster.everywhere('table pgquorum.conflict')).flat()).toEqual([]);
  expect((await cluster.everywhere(`select * from pgquorum.event where type = 'conflict'`)).flat()).toEqual(
    [],
  );
});
