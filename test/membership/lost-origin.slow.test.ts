/**
 * A node is lost for good while its deltas are under way. One of the others has applied them, which made a quorum. The
 * other one has parked them, and no longer has the vectors that they left out.
 */
import { expect, test } from '@jest/globals';
import pg from 'pg';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Scene } from './scene.ts';

const dimension = 768;
const vectorOf = (seed: number): number[] => Array.from({ length: dimension }, (_, at) => (at * seed) % 251);
const textOf = (seed: number): string => JSON.stringify(vectorOf(seed));
const other = 200;

/** Writes rows at ALL until the third node has coordinated four of them. Returns their ids, which are numbers. */
async function rowsOfThird(scene: Scene): Promise<string[]> {
  const vectors = Array.from({ length: 60 }, (_, at) => ({
    id: String(at + 1),
    embedding: vectorOf(at + 1),
  }));
  return eventually('the third node coordinates writes', async () => {
    await scene.gateway.send('POST', '/v1/collections/docs/vectors?consistency=all', { body: { vectors } });
    const found = await scene.query<{ id: string }>(
      2,
      'select id from pgquorum.version_docs where origin = 3 limit 4',
    );
    return found.length === 4 && found.map(({ id }) => id);
  });
}

test('nothing that was acknowledged at QUORUM is lost with the origin of its deltas', async () => {
  await withServers({ count: 3 }, async (servers) => {
    const env = { PGQUORUM_VERIFY_ROWS_PER_S: '0' }; // a repair must not do the work of the fetch
    await using scene = await Scene.start({ log: 'wal', databases: 3, members: 3, servers, each: true, env });
    const [first, , third] = scene.replicators;
    for (const replicator of scene.replicators) replicator.start();
    await scene.call('PUT', '/v1/collections/docs', { dimension, index: { type: 'none' } });
    const ids = await rowsOfThird(scene);
    const [kept, winning, losing, unsafe] = ids as [string, string, string, string];
    // Only the change log brings this row, so the earlier changes are no longer on their way then.
    await scene.query(2, `insert into docs (id) values ('last')`);
    await scene.converged([0, 1, 2], 'docs');
    const parked = async (): Promise<string[]> =>
      (await scene.query<{ key: string }>(1, 'select key from pgquorum.parked')).map(({ key }) => key);

    // A user of the second node locks the rows, and replaces vectors before and after the patches.
    const user = new pg.Client(servers.nodes[1]!.url);
    user.on('error', () => undefined); // the statement that fails rejects
    await user.connect();
    const embed = (id: string) =>
      user.query('update docs set embedding = $2 where id = $1', [id, textOf(other)]);
    await user.query('begin');
    await user.query('select from docs where id = any($1) for update', [ids]);
    await embed(winning);
    await embed(unsafe);
    for (const id of [kept, winning, losing])
      await eventually(`the patch of ${id} is made on the third node and acknowledged`, async () => {
        const path = `/v1/collections/docs/vectors/${id}?consistency=quorum`;
        const { status } = await scene.gateway.send('PATCH', path, {
          body: { metadata: { acknowledged: true } },
        });
        const own = await scene.query(2, 'select from pgquorum.version_docs where id = $1 and not applied', [
          id,
        ]);
        return status === 200 && own.length === 1;
      });
    // This write is acknowledged by nobody else, and only the second node gets its delta.
    await first!.kill('SIGKILL');
    await scene.query(2, `update docs set metadata = '{"alone": true}' where id = $1`, [unsafe]);
    await eventually('all are parked', async () => new Set(await parked()).size === ids.length);
    await servers.nodes[2]!.kill9();
    await third!.kill('SIGKILL');
    first!.start();
    // The gateway may still be trying to deliver the patches itself. It gives up when it loses its connections.
    await eventually('the gateway delivers nothing more', async () => {
      const ended = await scene.query(
        1,
        `select pg_terminate_backend(pid) from pg_stat_activity
          where starts_with(application_name, 'pgquorum gateway replication')`,
      );
      return ended.length === 0;
    });
    await embed(losing);
    await user.query('commit');
    await user.end();

    // The acknowledged writes arrive before anybody declares the node lost.
    await eventually('only one change waits for its origin', async () => (await parked()).join() === unsafe);
    await eventually('the removal is accepted', async () => {
      return (await scene.gateway.send('DELETE', '/v1/replication/replicas/n3?lost=true')).status === 202;
    });
    const removal = await scene.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
    expect(await scene.finished(removal.items[0]!.id)).toMatchObject({ state: 'done' });
    await scene.converged([0, 1], 'docs');

    for (const node of [0, 1]) {
      const rowOf = (id: string) =>
        scene.query(node, 'select embedding::text, metadata from docs where id = $1', [id]);
      for (const id of [kept, winning])
        expect(await rowOf(id)).toEqual([
          { embedding: textOf(Number(id)), metadata: { acknowledged: true } },
        ]);
      for (const id of [losing, unsafe])
        expect(await rowOf(id)).toEqual([{ embedding: textOf(other), metadata: {} }]);
      const lost = `select loser_row ->> 'embedding' as embedding, loser_row ->> 'metadata' as metadata
        from pgquorum.conflict where key = $1 and state = 'open'`;
      expect(await scene.query(node, lost, [losing])).toEqual([
        { embedding: textOf(Number(losing)), metadata: '{"acknowledged": true}' },
      ]);
    }
    expect(await scene.query(1, 'select key from pgquorum.dead_letter')).toEqual([{ key: unsafe }]);
  });
});
