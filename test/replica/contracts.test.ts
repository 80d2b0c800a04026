/** Runs the contracts of the replica port against Postgres, and against the in-memory nodes of the simulation. */
import { afterAll, beforeAll, describe } from '@jest/globals';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { readCollection } from '#core/tables/catalog.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { MemoryCluster } from '../simulation/requests/cluster.ts';
import { replicaContract, type Subject } from './contract.ts';
import { decisionContract, transactionContract, type TransactionSubject } from './transaction-contract.ts';
import { CollectionDirectory } from '#core/ddl/directory/directory.pg.ts';
import { ReplicaRouter } from '#core/quorum/routing/replica-router.pg.ts';
import { postgresTransactions } from '#features/transactions/protocol/replica.pg.ts';
import { ShardPlacement } from '#core/topology/shard-placement.ts';
import { settingsFor } from '../support/gateway-fixture.ts';

const counter = { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } } as const;

describe('with Postgres,', () => {
  const stack = new AsyncDisposableStack();
  let subject: Subject & TransactionSubject;
  let decide: () => Promise<unknown>;
  beforeAll(async () => {
    const cluster = stack.use(await startCluster({ count: 2, collections: ['docs'], started: 'nodes' }));
    await cluster.create('counted', counter);
    const nodes = stack.adopt(new Nodes(cluster.numbered, { poolMax: 4 }), (opened) => opened.close());
    const logger = createLogger({ app: 'test', level: 'silent' });
    const states = stack.adopt(new ReplicaStates({ nodes, sessionsMax: 1, logger }), (opened) =>
      opened.close(),
    );
    const client = await cluster.session(0);
    const settings = settingsFor(cluster.nodes, cluster.name);
    const placement = new ShardPlacement(nodes.all, settings);
    const router = new ReplicaRouter({ nodes, states, placement, directory: new CollectionDirectory(nodes) });
    decide = () => cluster.replicator.start();
    subject = {
      replicas: router.replicas,
      transactions: stack.adopt(postgresTransactions(router, states, 8), (opened) => opened.close()),
      docs: (await readCollection(client, 'docs'))!,
      counted: (await readCollection(client, 'counted'))!,
      replicate: async () => {
        cluster.edges.startAll();
        await cluster.edges.caughtUp();
        await cluster.edges.stop();
      },
    };
  });
  afterAll(() => stack.disposeAsync());
  replicaContract(() => subject);
  describe('a transaction:', () => transactionContract(() => subject));
  describe('with the control plane:', () => {
    beforeAll(() => decide());
    decisionContract(() => subject);
  });
});

describe('in memory,', () => {
  const cluster = new MemoryCluster(2);
  let subject: Subject & TransactionSubject;
  beforeAll(() => {
    const { replicas, transactions } = cluster.gateway('g1');
    subject = {
      replicas,
      transactions,
      docs: cluster.create('docs'),
      counted: cluster.create('counted', counter),
      replicate: () => Promise.resolve(void cluster.replicate()),
    };
  });
  afterAll(() => void (cluster.isClosed = true));
  replicaContract(() => subject);
  describe('a transaction:', () => transactionContract(() => subject));
  describe('with the control plane:', () => {
    beforeAll(() => void cluster.control.run());
    decisionContract(() => subject);
  });
});
