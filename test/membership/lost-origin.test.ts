/**
 * A node is lost permanently while its deltas (changes that leave out an unchanged vector) are being replicated. The
 * first node has applied them, which made a quorum. The second node has parked them, and no longer has the vectors that
 * the deltas leave out.
 */
import { expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { readState } from '../harness/checkers/states.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';

const dimension = 768;
const vectorOf = (seed: number): number[] => Array.from({ length: dimension }, (_, at) => (at * seed) % 251);
const textOf = (seed: number): string => JSON.stringify(vectorOf(seed));
const other = 200;

/** Writes rows at ALL until the third node has coordinated four of them. Returns their ids, which are numbers. */
async function rowsOfThird(cluster: Cluster): Promise<string[]> {
  const vectors = Array.from({ length: 60 }, (_, at) => ({
    id: String(at + 1),
    embedding: vectorOf(at + 1),
  }));
  return eventually('the third node coordinates writes', async () => {
    await cluster.gateway.send('POST', '/v1/collections/docs/vectors?consistency=all', { body: { vectors } });
    const found = await cluster.query<{ id: string }>(
      2,
      'select id from pgquorum.version_docs where origin = 3 limit 4',
    );
    return found.length === 4 && found.map(({ id }) => id);
  });
}

test('nothing that was acknowledged at QUORUM is lost with the origin of its deltas', async () => {
  const env = { PGQUORUM_VERIFY_ROWS_PER_S: '0' }; // anti-entropy must not repair the rows first
  await using cluster = await startCluster({
    servers: true,
    replicators: 'each',
    env,
  });
  const [first, , third] = cluster.replicators;
  await cluster.call('PUT', '/v1/collections/docs', { dimension });
  const ids = await rowsOfThird(cluster);
  const [kept, winning, losing, unsafe] = ids as [string, string, string, string];
  // Only the change log delivers this row. So when it has arrived, all earlier changes have arrived too.
  await cluster.query(2, `insert into docs (id) values ('last')`);
  await cluster.converged('docs', [0, 1, 2]);
  const parked = async (): Promise<string[]> =>
    (await cluster.query<{ key: string }>(1, 'select key from pgquorum.parked')).map(({ key }) => key);

  // Two users of the second node lock the rows. One replaces vectors before the patches, and one after them.
  const user = await cluster.session(1);
  const lateUser = await cluster.session(1);
  const embed = (id: string, session = user) =>
    session.query('update docs set embedding = $2 where id = $1', [id, textOf(other)]);
  await user.query('begin');
  await user.query('select from docs where id = any($1) for update', [[kept, winning, unsafe]]);
  await lateUser.query(`begin; select from docs where id = '${losing}' for update`);
  await embed(winning);
  await embed(unsafe);
  for (const id of [kept, winning, losing])
    await eventually(`the patch of ${id} is made on the third node and acknowledged`, async () => {
      const path = `/v1/collections/docs/vectors/${id}?consistency=quorum`;
      const { status } = await cluster.gateway.send('PATCH', path, {
        body: { metadata: { acknowledged: true } },
      });
      const own = await cluster.query(2, 'select from pgquorum.version_docs where id = $1 and not applied', [
        id,
      ]);
      return status === 200 && own.length === 1;
    });
  // No other node acknowledges this write, and only the second node gets its delta. The table lock keeps that node
  // from fetching the whole row.
  await first!.stop();
  const writer = await cluster.session(2);
  await writer.query(
    `begin; update docs set metadata = '{"alone": true}' where id = '${unsafe}'; commit and chain; lock table docs`,
  );
  await eventually('all are parked', async () => new Set(await parked()).size === ids.length);
  await cluster.servers[2]!.kill9();
  await third!.stop();
  await first!.start();
  // The gateway may still be trying to deliver the patches itself. It gives up when it loses its connections.
  await eventually('the gateway delivers nothing more', async () => {
    const ended = await cluster.query(
      1,
      `select pg_terminate_backend(pid) from pg_stat_activity
        where starts_with(application_name, 'pgquorum gateway replication')`,
    );
    return ended.length === 0;
  });
  await embed(losing, lateUser);
  for (const session of [user, lateUser]) {
    await session.query('commit');
    await session.end();
  }

  // The acknowledged writes arrive before anybody declares the node lost.
  await eventually(
    'only one change waits for its origin',
    async () => (await parked()).join() === unsafe,
    longWait,
  );
  await eventually('the removal is accepted', async () => {
    return (await cluster.gateway.send('DELETE', '/v1/replication/replicas/n3?lost=true')).status === 202;
  });
  const removal = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
  expect(await cluster.finished(removal.items[0]!.id, jobWait)).toMatchObject({ state: 'done' });
  // `converged` cannot be used here, because it fails on the dead letter that the second node has.
  await eventually('both have the same rows and versions', async () => {
    const [firstState, secondState] = await Promise.all(
      [0, 1].map((node) => readState(cluster.nodes[node]!, 'docs')),
    );
    expect([firstState!.rows, firstState!.versions]).toEqual([secondState!.rows, secondState!.versions]);
    return true;
  });

  for (const node of [0, 1]) {
    const rowOf = (id: string) =>
      cluster.query(node, 'select embedding::text, metadata from docs where id = $1', [id]);
    for (const id of [kept, winning])
      expect(await rowOf(id)).toEqual([{ embedding: textOf(Number(id)), metadata: { acknowledged: true } }]);
    for (const id of [losing, unsafe])
      expect(await rowOf(id)).toEqual([{ embedding: textOf(other), metadata: {} }]);
    const lost = `select loser_row ->> 'embedding' as embedding, loser_row ->> 'metadata' as metadata
      from pgquorum.conflict where key = $1 and state = 'open'`;
    expect(await cluster.query(node, lost, [losing])).toEqual([
      { embedding: textOf(Number(losing)), metadata: '{"acknowledged": true}' },
    ]);
  }
  expect(await cluster.query(1, 'select key from pgquorum.dead_letter')).toEqual([{ key: unsafe }]);
});
