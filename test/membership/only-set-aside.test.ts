/** A commit is confirmed by a node that has it only as a dead letter. Then its origin loses it. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { copyFolder } from '../identity/copies.ts';

let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    replicators: 'each',
    collections: { docs: { dimension: 768 } },
    env: { PGQUORUM_VERIFY_ROWS_PER_S: '0' },
  });
  await cluster.ready();
  await cluster.query(1, `alter table docs add constraint refuses check (not metadata ? 'refused')`);
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** The update leaves out the vector. n2 refuses it, and n1 does not get it before n3 stops. */
async function commitAndStop(...ids: string[]): Promise<void> {
  await cluster.replicators[0]!.stop();
  await cluster.query(2, 'insert into docs select unnest($1::text[]), array_fill(1, array[768])', [ids]);
  await cluster.query(2, 'call pgquorum.await_replicas(timeout_ms => 120000)');
  await cluster.query(2, `update docs set metadata = '{"refused": true}' where id = any($1)`, [ids]);
  await cluster.query(2, 'call pgquorum.await_replicas(timeout_ms => 120000)');
  await cluster.replicators[2]!.stop();
  await cluster.servers[2]!.stop('immediate');
  await cluster.replicators[0]!.start();
}

const refuseOthers = (place: number) =>
  cluster.query(
    place,
    `alter table docs add constraint others check (not (id ^@ 'other' and metadata ? 'refused'))`,
  );

const arrives = (place: number, id: string) =>
  eventually(`node ${place + 1} has the commit`, async () => {
    const sql = `select from docs where id = $1 and metadata ? 'refused' and embedding is not null`;
    return (await cluster.query(place, sql, [id])).length === 1;
  });

test('a node that is restored gets the commit back, and sends it to the third node', async () => {
  const server = cluster.servers[2]!;
  const snapshot = `${server.dataDir}-copy`;
  await server.stop();
  await copyFolder(server.dataDir, snapshot);
  await server.start();
  await eventually(
    'n3 is confirmed',
    () => cluster.query(2, `call pgquorum.await_replicas('all')`),
    longWait,
  );
  await commitAndStop('restored');
  await copyFolder(snapshot, server.dataDir);
  await server.start();
  await cluster.replicators[2]!.start();
  await arrives(2, 'restored');
  await arrives(0, 'restored');
  await cluster.query(2, `call pgquorum.await_replicas('all', 120000)`);
});

test('the removal of a lost node brings the commit to the third node', async () => {
  // Both remaining nodes refuse two of the rows. That must not hold up the removal.
  await refuseOthers(0);
  await commitAndStop('lost', 'other left', 'other replayed');
  await cluster.insist('DELETE', '/v1/replication/replicas/n3?lost=true');
  await arrives(0, 'lost');
  await refuseOthers(1);
  await cluster.query(1, 'alter table docs drop constraint refuses');
  const { items } = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
  expect(await cluster.finished(items[0]!.id, jobWait)).toMatchObject({ state: 'done' });
  await arrives(1, 'lost');
  // Leave the only copies on n2 for the next tests.
  expect(await cluster.query(0, 'delete from pgquorum.dead_letter returning key')).toHaveLength(2);
  for (const place of [0, 1]) await cluster.query(place, 'alter table docs drop constraint others');
});

test('a dead letter is replayed from its stored state if no node has the vector any more', async () => {
  await cluster.query(1, `update docs set embedding = array_fill(2, array[768]) where id = 'other replayed'`);
  const sql = `select id::text from pgquorum.dead_letter where key = 'other replayed'`;
  const [letter] = await cluster.query<{ id: string }>(1, sql);
  await cluster.call('POST', `/v1/dead-letters/n2.${letter!.id}/replay`);
  expect(
    await cluster.query(1, `select loser_row from pgquorum.conflict where key = 'other replayed'`),
  ).toMatchObject([
    { loser_row: { embedding: expect.stringMatching(/^\[1,/), metadata: '{"refused": true}' } },
  ]);
});

test('a node that leaves passes on the dead letters of a lost node', async () => {
  await cluster.insist('DELETE', '/v1/replication/replicas/n2');
  await arrives(0, 'other left');
});
