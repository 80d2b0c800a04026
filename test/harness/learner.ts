/** Learners in a test cluster. */
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from './cluster.ts';
import { surely } from './run.ts';

/** Demotes or promotes a node, and waits until each gateway knows its new role. */
export async function changeRole(cluster: Cluster, place: number, role: 'voter' | 'learner'): Promise<void> {
  const { name } = cluster.nodes[place]!;
  const api = cluster.client().cluster;
  const start = () => (role === 'learner' ? api.addLearner({ name }) : api.removeLearner(name));
  const { job } = await surely(`${name} begins to become a ${role}`, start);
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  for (const at of cluster.gateways.keys())
    await eventually('the cluster is stable', () => cluster.client(at).cluster.waitForStable(), longWait);
}

/** Adds a spare database as a learner, with a replicator. Users must not write there, so it gets no place. */
export async function addLearner(cluster: Cluster, place: number): Promise<void> {
  const { name, url, zone } = cluster.address(place);
  const { job } = await surely(`${name} begins to join`, () =>
    cluster.client().cluster.addLearner({ name, url, zone }),
  );
  await eventually(
    `${name} is registered`,
    async () => (await cluster.query(place, 'table pgquorum.node')).length > 0,
    longWait,
  );
  const nodes = JSON.stringify([...cluster.addresses(place), cluster.address(place, place)]);
  const replicator = cluster.program('replicator', { beside: place, env: { PGQUORUM_NODES: nodes } });
  await replicator.start();
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.learners = [...cluster.learners, place];
  cluster.learnerReplicators.push(replicator);
}
