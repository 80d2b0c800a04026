/** The transaction code of a gateway, without its HTTP and gRPC servers. */
import 'reflect-metadata';
import { NestFactory } from '@nestjs/core';
import { RenewedLeases } from '#core/leases/renewals.ts';
import type { Nodes } from '#core/nodes/nodes.pg.ts';
import { Aliases } from '#core/ddl/directory/aliases.pg.ts';
import { TransactionManager } from '#features/transactions/protocol/transactions.ts';
import { Relay } from '#features/transactions/protocol/relay.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { operationCatalog } from '#testing/operations.ts';
import { transactions } from '#features/transactions/feature.ts';
import { openNodes } from '../../../apps/gateway/src/open-nodes.ts';
import { settingsFor, type NodeUrl } from '../../support/gateway-fixture.ts';
import { AppModule } from '../../../apps/gateway/src/app.module.ts';

export interface Relayed extends AsyncDisposable {
  readonly relay: Relay;
  readonly coordinator: TransactionManager;
  readonly nodes: Nodes;
}

export async function openRelayed(
  urls: readonly NodeUrl[],
  cluster: string,
  tickMs = 1000,
): Promise<Relayed> {
  const settings = settingsFor(urls, cluster, { PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '120000' });
  const logger = createLogger({ app: 'test', level: 'error' });
  const opened = await openNodes(settings, logger);
  const { nodes, reads } = opened;
  const app = await NestFactory.createApplicationContext(
    await AppModule.with(
      {
        settings,
        nodes,
        reads,
        aliases: new Aliases(nodes),
        logger,
        metrics: new GatewayMetrics(cluster),
        operations: operationCatalog,
      },
      [transactions],
    ),
    { logger: false, abortOnError: false },
  );
  const coordinator = app.get(TransactionManager);
  const relay = new Relay({
    manager: coordinator,
    nodes,
    tickMs,
    onError: (err) => logger.error({ err }, 'relay'),
  });
  return {
    relay,
    coordinator,
    nodes,
    [Symbol.asyncDispose]: async () => {
      await app.close();
      await relay.close();
      await Promise.all([app.get(ReplicaStates).close(), app.get(RenewedLeases).close()]);
      await opened.close();
    },
  };
}

export const me = { principal: 'me', timeoutMs: 120_000 };

export const upsert = (collection: string, ids: readonly string[], fields: object = {}) => ({
  op: 'upsert',
  collection,
  vectors: ids.map((id) => ({ id, embedding: [1, 2, 3], ...fields })),
});
export const lock = (collection: string, ...ids: string[]) => ({
  op: 'get',
  collection,
  ids,
  forUpdate: true,
});
export const abortedFor = (reason: string) => ({ code: 'transaction_aborted', extra: { reason } });

/** SQL: the sessions of transactions and of the relay in this database. */
export const sessionsSql = `select application_name as name, state, wait_event_type as waits from pg_stat_activity
  where datname = current_database() and application_name ~ '^pgquorum (transaction$|relay)'`;
