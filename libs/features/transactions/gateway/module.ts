/** Builds the transaction manager, with its metrics, and ends the open ones when the gateway stops. */
import { Inject, Module, type BeforeApplicationShutdown, type OnApplicationShutdown } from '@nestjs/common';
import { ABANDON, LOGGER, provide, SETTINGS, Shutdown } from '#host/gateway/core.module.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { ReplicaRouter, ReplicaStates } from '#core/quorum/index.pg.ts';
import { QuorumReplicator } from '#core/quorum/index.ts';
import { transactionsAtOnce } from '#core/postgres/connection-shares.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { Counter, Gauge, Histogram, latencyBuckets } from '#core/platform/observability/metrics.ts';
import { InDoubtController } from './in-doubt.ts';
import { abandon, TransactionsController } from './transactions.ts';
import { postgresTransactions } from '../protocol/replica.pg.ts';
import { Relay } from '../protocol/relay.ts';
import { TransactionManager, type TransactionEnd } from '../protocol/transactions.ts';

@Module({
  controllers: [TransactionsController, InDoubtController],
  providers: [
    provide(
      TransactionManager,
      [SETTINGS, ReplicaRouter, QuorumReplicator, ReplicaStates, RenewedLeases, GatewayMetrics],
      (settings, router, replicator, states, { reader: leases }, metrics) => {
        const onEnd = countTransactions(metrics, () => manager.openCount);
        const replicas = postgresTransactions(router, states, transactionsAtOnce(settings));
        const manager: TransactionManager = new TransactionManager({
          settings,
          router,
          replicator,
          replicas,
          leases,
          onEnd,
        });
        return manager;
      },
    ),
    provide(Relay, [TransactionManager, Nodes, LOGGER], (manager, nodes, logger) => {
      const onError = (err: unknown) => logger.error({ err }, 'a request from another gateway has failed');
      return new Relay({ manager, nodes, onError });
    }),
    { provide: ABANDON, inject: [Relay], useFactory: abandon },
  ],
})
export class FeatureModule implements BeforeApplicationShutdown, OnApplicationShutdown {
  constructor(
    @Inject(TransactionManager) private readonly manager: TransactionManager,
    @Inject(Relay) private readonly relay: Relay,
    @Inject(Shutdown) private readonly shutdown: Shutdown,
  ) {}

  /** Nest calls this while the servers still listen, so the open transactions can finish. */
  beforeApplicationShutdown(): Promise<void> {
    return this.manager.drain(this.shutdown.graceMs);
  }

  onApplicationShutdown(): Promise<void> {
    return this.relay.close();
  }
}

function countTransactions(metrics: GatewayMetrics, openCount: () => number): (end: TransactionEnd) => void {
  const registers = [metrics.registry];
  const transactions = new Counter({
    name: 'pgquorum_transactions_total',
    help: 'Ended transactions by outcome: committed, rolled-back, aborted with a reason, failed or unknown.',
    labelNames: ['outcome', 'reason'],
    registers,
  });
  const commits = new Histogram({
    name: 'pgquorum_transaction_commit_seconds',
    help: 'Commits by their number of phases, without the wait for replicas. For run, with its operations.',
    labelNames: ['phases'],
    buckets: latencyBuckets,
    registers,
  });
  const open = new Gauge({
    name: 'pgquorum_open_transactions',
    help: 'Transactions that this gateway has begun, and that have not ended.',
    registers,
    collect: (): void => open.set(openCount()),
  });
  return (end) => {
    transactions.inc({ outcome: end.kind, reason: end.kind === 'aborted' ? end.reason : '' });
    if (end.kind !== 'committed') return;
    commits.observe({ phases: end.phases }, end.tookMs / 1000);
    for (const { collection, keys } of end.rows) metrics.countWrite(collection, 'ok', keys.length);
  };
}
