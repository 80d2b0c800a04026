/**
 * Faults that change the topology. Each starts a job, and ends when that job is done. So other faults can happen while
 * the job runs.
 */
import { rmSync } from 'node:fs';
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { PgquorumClient, StartedJob } from '../../../libs/client/index.ts';
import { surely, type Fault, type Layout, type Run } from '../run.ts';
import { copyFolder, identityOf } from '../../identity/copies.ts';

/** A longer time limit for a resize. It does the work of several jobs, and each of them may need the default limit. */
export const resizeWait = { withinMs: 900_000, everyMs: 1000 };
/** For a job that adds or removes a node, or moves shards. */
export const jobWait = { ...longWait, everyMs: 400 };

/**
 * Starts a job, with retries. A retry first checks whether an earlier attempt has started the job, because the response
 * may have been lost. Returns a function that waits until the job is done.
 */
export async function startJob(run: Run, kind: string, start: (api: PgquorumClient) => Promise<StartedJob>) {
  const api = run.cluster.client();
  const list = async () => (await api.jobs.list({ kind })).items.map(({ id }) => id);
  const earlier = await surely('the jobs are listed', list);
  let tries = 0;
  const once = async () =>
    (tries++ > 0 && (await list()).find((id) => !earlier.includes(id))) || (await start(api)).job.id;
  const id = await surely(`the job ${kind} starts`, once, 'membership_busy');
  return async () => {
    const job = await run.cluster.finished(id, kind === 'resize' ? resizeWait : jobWait);
    expect({ kind, state: job.state, error: job.error }).toMatchObject({ kind, state: 'done' });
    return job;
  };
}

/** Starts the replicator of a node that a job is adding. */
async function serveNewNode({ cluster }: Run, place: number): Promise<void> {
  const isRegistered = async () => (await cluster.query(place, 'select from pgquorum.node')).length > 0;
  await eventually(`${cluster.nodes[place]!.name} is registered`, isRegistered);
  cluster.places = [...cluster.places, place];
  await (cluster.replicators[place] = cluster.program('replicator', { beside: place })).start();
}

export const nodeJoins: Fault = async ({ run, cluster, place }) => {
  const { name, url, zone } = cluster.address(place);
  const done = await startJob(run, 'add-replica', (api) => api.replication.addReplica({ name, url, zone }));
  await serveNewNode(run, place);
  return done;
};

export const nodeLeaves: Fault = async ({ run, cluster, place, server, replicator, choice }) => {
  const topics = cluster.brokers.length > 0 ? choice.of(['keep', 'delete'] as const) : undefined;
  const done = await startJob(run, 'remove-replica', (api) =>
    api.replication.removeReplica(server.name, { topics }),
  );
  return async () => {
    await done();
    cluster.places = cluster.places.filter((otherPlace) => otherPlace !== place);
    await replicator.stop();
  };
};

/** A resize adds the spare database and gives it shards. When the fault ends, that node is removed again. */
export const clusterResized: Fault = async ({ run, cluster }) => {
  const spare = run.initialNodes.length;
  const grown = await startJob(run, 'resize', (api) =>
    api.replication.resize({ add: [cluster.address(spare)] }),
  );
  await serveNewNode(run, spare);
  return async () => {
    await grown();
    run.say('  the cluster has grown');
    await run.under([nodeLeaves], spare);
  };
};

/**
 * Restores the node from a base backup. The node is first shut down cleanly, so that it sends its last writes.
 * Otherwise writes that were acknowledged at ONE would be lost.
 */
export const nodeRestored =
  (backup: string, whileDown?: () => Promise<unknown>): Fault<'server'> =>
  async ({ server }) => {
    const { spare } = await identityOf(server);
    await server.stop();
    await whileDown?.();
    await copyFolder(backup, server.dataDir);
    await server.start();
    return () =>
      eventually(
        `${server.name} goes on under its spare number`,
        async () => (await identityOf(server)).number === spare,
      );
  };

/**
 * Kills the server and deletes its data while its last commits are still being replicated. When the fault ends, the
 * node is removed as lost, as an operator would do.
 */
export const diskDestroyed: Fault = async ({ run, cluster, place, server, replicator }) => {
  await Promise.all([server.kill9(), replicator.kill()]);
  rmSync(server.dataDir, { recursive: true, maxRetries: 5 });
  cluster.places = cluster.places.filter((otherPlace) => otherPlace !== place);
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

/** Moves a shard from this node to a node that has no replica of it. */
export const shardMoves =
  (layout: Layout): Fault =>
  async ({ run, cluster, server }) => {
    const collection = await run.collection(layout);
    const map = await cluster.map(collection);
    const { shard, replicas } = map.find((entry) => entry.replicas.includes(server.name)) ?? map[0]!;
    const from = replicas.includes(server.name) ? server.name : replicas[0]!;
    const to = cluster.members.findLast(({ name }) => !replicas.includes(name))!.name;
    return startJob(run, 'move-shard', (api) => api.cluster.moveShard(collection, shard, { from, to }));
  };

/** Makes this node the writer of the cluster, and of all shards of the leased collection that it holds. */
export const writersHandedOver: Fault = async ({ run, cluster, server }) => {
  const collection = await run.collection('leased');
  const transfer = { to: server.name, timeoutMs: 60_000 };
  await surely('the writers change', () => cluster.client().cluster.transferWriters(collection, transfer));
  await surely('the writer moves', () => cluster.client().cluster.moveWriter(transfer));
  return () => undefined;
};
