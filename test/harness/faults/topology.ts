/** Changes of the topology. A fault starts its job, and ends when the job is done. So other faults can meet the job. */
import { rmSync } from 'node:fs';
import { expect } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient, StartedJob } from '../../../libs/client/index.ts';
import { surely, type Fault, type Layout, type Run } from '../run.ts';
import { copyFolder, identityOf } from '../../identity/copies.ts';

/** A resize is the work of several jobs, each of which may take the usual time. */
export const resizeWait = { withinMs: 900_000, everyMs: 1000 };

/** Starts a job, unless a try whose answer was lost has done so. Returns a function that waits until it is done. */
export async function startJob(run: Run, kind: string, start: (api: PgquorumClient) => Promise<StartedJob>) {
  const api = run.cluster.client();
  const list = async () => (await api.jobs.list({ kind })).items.map(({ id }) => id);
  const earlier = await surely('the jobs are listed', list);
  let tries = 0;
  const once = async () =>
    (tries++ > 0 && (await list()).find((id) => !earlier.includes(id))) || (await start(api)).job.id;
  const id = await surely(`the job ${kind} starts`, once, 'membership_busy');
  return async () => {
    const job = await run.cluster.finished(id, kind === 'resize' ? resizeWait : undefined);
    expect({ kind, state: job.state, error: job.error }).toMatchObject({ kind, state: 'done' });
    return job;
  };
}

export const nodeJoins: Fault = async ({ run, cluster, place }) => {
  const { name, url, zone } = cluster.address(place);
  const done = await startJob(run, 'add-replica', (api) => api.replication.addReplica({ name, url, zone }));
  const isRegistered = async () => (await cluster.query(place, 'select from pgquorum.node')).length > 0;
  await eventually(`${name} is registered`, isRegistered);
  cluster.places = [...cluster.places, place];
  await (cluster.replicators[place] = cluster.program('replicator', { beside: place })).start();
  return done;
};

export const nodeLeaves: Fault = async ({ run, cluster, place, server, replicator, choice }) => {
  const topics = cluster.brokers.length > 0 ? choice.of(['keep', 'delete'] as const) : undefined;
  const done = await startJob(run, 'remove-replica', (api) =>
    api.replication.removeReplica(server.name, { topics }),
  );
  return async () => {
    await done();
    cluster.places = cluster.places.filter((one) => one !== place);
    await replicator.stop();
  };
};

/**
 * The node goes back to a base backup. It is first stopped in order, which sends its last writes: those at ONE would
 * otherwise be lost with it.
 */
export const nodeRestored =
  (backup: string): Fault<'server'> =>
  async ({ server }) => {
    const { spare } = await identityOf(server);
    await server.stop();
    await copyFolder(backup, server.dataDir);
    await server.start();
    return () =>
      eventually(
        `${server.name} goes on under its spare number`,
        async () => (await identityOf(server)).number === spare,
      );
  };

/** The server dies with its disk, while its last commits are on their way. An operator removes it as lost. */
export const diskDestroyed: Fault = async ({ run, cluster, place, server, replicator }) => {
  await Promise.all([server.kill9(), replicator.kill()]);
  rmSync(server.dataDir, { recursive: true, maxRetries: 5 });
  cluster.places = cluster.places.filter((one) => one !== place);
  return async () => {
    await eventually('the gateway has lost it', async () =>
      (await cluster.client().cluster.nodes()).some(
        ({ id, status }) => id === server.name && status !== 'alive',
      ),
    );
    await (
      await startJob(run, 'remove-replica', (api) =>
        api.replication.removeReplica(server.name, { lost: true }),
      )
    )();
  };
};

/** Moves a shard away from the node, to one that lacks it. */
export const shardMoves =
  (layout: Layout): Fault =>
  async ({ run, cluster, server }) => {
    const collection = await run.collection(layout);
    const map = await cluster.map(collection);
    const { shard, replicas } = map.find((one) => one.replicas.includes(server.name)) ?? map[0]!;
    const from = replicas.includes(server.name) ? server.name : replicas[0]!;
    const to = cluster.members.findLast(({ name }) => !replicas.includes(name))!.name;
    return startJob(run, 'move-shard', (api) => api.cluster.moveShard(collection, shard, { from, to }));
  };

/** Hands the shards of the leased collection that the node holds to that node. */
export const writersHandedOver: Fault = async ({ run, cluster, server }) => {
  const [collection, transfer] = [await run.collection('leased'), { to: server.name, timeoutMs: 60_000 }];
  await surely('the writers change', () => cluster.client().cluster.transferWriters(collection, transfer));
  return () => undefined;
};
