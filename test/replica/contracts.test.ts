/** Runs the contract of the port to a replica with Postgres, and with the nodes in memory of the simulation. */
import { afterAll, beforeAll, describe } from '@jest/globals';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { readCollection } from '#core/collections/catalog.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { ReplicaStates } from '#core/replica/postgres/replica-states.pg.ts';
import { PostgresReplicas } from '#core/replica/postgres/replica.pg.ts';
import { foundTestCluster } from '#testing/cluster.pg.ts';
import { MemoryCluster } from '../simulation/requests/cluster.ts';
import { replicaContract, type Subject } from './contract.ts';

const counter = { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } } as const;

describe('with Postgres,', () => {
  const stack = new AsyncDisposableStack();
  let subject: Subject;
  beforeAll(async () => {
    const cluster = stack.use(await foundTestCluster({ count: 2, collections: ['docs'] }));
    await cluster.create('counted', counter);
    const nodes = stack.adopt(new Nodes(cluster.nodes, { poolMax: 4 }), (one) => one.close());
    const logger = createLogger({ app: 'test', level: 'silent' });
    const states = stack.adopt(new ReplicaStates({ nodes, sessionsMax: 1, logger }), (one) => one.close());
    const client = await cluster.client(0);
    subject = {
      replicas: new PostgresReplicas(nodes, states),
      docs: (await readCollection(client, 'docs'))!,
      counted: (await readCollection(client, 'counted'))!,
      replicate: async () => {
        cluster.replicate();
        await cluster.caughtUp();
        await cluster.stopEdges();
      },
    };
  });
  afterAll(() => stack.disposeAsync());
  replicaContract(() => subject);
});

describe('in memory,', () => {
  const cluster = new MemoryCluster(2);
  let subject: Subject;
  beforeAll(() => {
    subject = {
      replicas: cluster.gateway('g1').replicas,
      docs: cluster.create('docs'),
      counted: cluster.create('counted', counter),
      replicate: () => Promise.resolve(void cluster.replicate()),
    };
  });
  afterAll(() => void (cluster.isClosed = true));
  replicaContract(() => subject);
});
