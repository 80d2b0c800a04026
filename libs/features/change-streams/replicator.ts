/** The loops that publish the table topics, and that limit the WAL which a node keeps for streams. */
import type { KafkaObserver } from '#core/changelog/index.kafka.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { ttlMsOf, type Replication, type MakeReplicatorPart } from '#host/replicator/replication.ts';
import { kafkaOf, observerOf } from '#host/replicator/change-log.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { Counter, type Registry } from '#core/platform/observability/metrics.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { isAnchorOverSql, limitAnchor } from './streams/anchor.pg.ts';
import { runTableTopics } from './table-topics/publisher.pg.ts';

/** How long a node keeps WAL for change streams after the last stream has ended. */
const changesUnusedMs = 24 * 3_600_000;
/** After a move to Kafka, only gateways with the old settings still use that WAL. */
const changesUnusedAfterMoveMs = 300_000;

const unusedMsOf = ({ isMoved }: Replication): number =>
  isMoved ? changesUnusedAfterMoveMs : changesUnusedMs;

export const replicatorPart: MakeReplicatorPart = (settings, registry) => {
  const brokers = settings.tableTopicsBrokers ?? settings.kafkaBrokers;
  return {
    loops: [
      {
        name: 'table-topics',
        everyMs: 1000,
        does: 'while it holds the lease, publishes the table topics of the cluster',
        when: () => brokers !== undefined,
        run: publishTables(brokers ?? [], countersOf(registry)),
      },
      {
        name: 'anchor',
        alone: true,
        everyMs: 5000,
        does: 'limits the WAL that it keeps for change streams',
        run: limitKeptWal,
      },
    ],
  };
};

const limitKeptWal =
  (r: Replication) =>
  async (schedule: Schedule, { name, address }: ClusterNode): Promise<void> => {
    await using checks = WorkChecks.on(address);
    schedule.healthy?.();
    await every(schedule, async () => {
      const keptBytes = r.settings.changesKeptBytes;
      // A machine may start with a wrong clock, so nothing expires before the other clocks are known.
      const unusedMs = r.view.nodes.clock.isKnown ? unusedMsOf(r) : null;
      if (!(await checks.isAny(isAnchorOverSql({ keptBytes, unusedMs })))) return;
      const outcome = await withConnection(
        address,
        { application: 'pgquorum anchor', answerWithinMs: 60_000 },
        (client) => limitAnchor(client, { keptBytes, unusedMs }),
      );
      if (outcome === 'dropped')
        r.logger.info(
          { node: name },
          'dropped the slot for change streams, because no stream was open for a long time',
        );
    });
  };

const publishTables =
  (brokers: readonly string[], { rows, comparisons }: ReturnType<typeof countersOf>) =>
  (r: Replication) =>
  (schedule: Schedule, node: ClusterNode): Promise<void> => {
    const { cluster, kafkaReplication: replication, compression } = r.settings;
    const logger = r.logger.child({ node: node.name });
    const observer: KafkaObserver = {
      ...observerOf(r, 'publishing'),
      unusedPartitions: (found) =>
        logger.warn(found, 'a table topic has more partitions than it was made with: the others stay empty'),
    };
    return runTableTopics(
      {
        cluster,
        node,
        nodes: r.nodes,
        ttlMs: ttlMsOf(r.settings),
        brokers: { kafka: { ...kafkaOf(r), brokers }, replication, compression, observer },
        logger,
        onSent: (collection, count) => rows.inc({ collection }, count),
        onCompared: (collection) => comparisons.inc({ collection }),
      },
      schedule,
    );
  };

const countersOf = (registry: Registry) => ({
  rows: new Counter({
    name: 'pgquorum_table_topic_rows_total',
    help: 'Rows and deletes that this process has sent to a table topic.',
    labelNames: ['collection'] as const,
    registers: [registry],
  }),
  comparisons: new Counter({
    name: 'pgquorum_table_topic_comparisons_total',
    help: 'Comparisons of a table topic with its table that this process has finished.',
    labelNames: ['collection'] as const,
    registers: [registry],
  }),
});
