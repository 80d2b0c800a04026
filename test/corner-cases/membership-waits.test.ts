/**
 * A node is added while a long statement on a large table holds the lock of the collections. Only the job may wait for
 * it.
 */
import { expect, test } from '@jest/globals';
import pg from 'pg';
import { locks } from '#core/postgres/locks.ts';
import { eventually } from '#testing/wait.process.ts';
import { startGateway } from '../integration/gateway-fixture.ts';
import { Scene } from '../integration/membership/scene.ts';

/** Starts the job while the lock of the collections on n1 is held, and starts a gateway meanwhile. */
async function changeWhileHeld(scene: Scene, method: string, path: string, body?: object): Promise<void> {
  const holder = new pg.Client(scene.fresh.nodes[0]!.url);
  await holder.connect();
  try {
    await holder.query(`begin; select pg_advisory_xact_lock(${locks.collections})`);
    const { job } = await scene.call<{ job: { id: string } }>(method, path, body);
    await eventually('it waits', async () => (await scene.job(job.id)).error?.code === 'not_ready');
    const nodes = scene.fresh.nodes.slice(0, 2);
    await using gateway = await startGateway({ nodes, cluster: scene.fresh.cluster });
    expect((await gateway.send('GET', '/readyz')).status).toBe(200);
    expect((await scene.job(job.id)).state).not.toBe('done');
    await holder.query('commit');
    expect(await scene.finished(job.id)).toMatchObject({ state: 'done' });
  } finally {
    await holder.end();
  }
}

test('a gateway starts while a node waits to be added', async () => {
  await using scene = await Scene.start({ log: 'wal', databases: 3, members: 2 });
  scene.replicator.start();
  await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  const { name, url, zone } = scene.fresh.nodes[2]!;
  await changeWhileHeld(scene, 'POST', '/v1/replication/replicas', { name, url, zone });
});
