/** The loops that publish a topic in another format, and that limit the WAL which a node keeps for streams. */
import { formatTopicName, topicName } from '#core/model/names.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import type { ChangeLogAppender } from '#core/changelog/index.ts';
import { KafkaLogReader, KafkaLogAppender } from '#core/changelog/index.kafka.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Replication, MakeReplicatorPart } from '#host/replicator/replication.ts';
import { kafkaOf, observerOf } from '#host/replicator/change-log.ts';
import { every, type Schedule } from '#core/platform/loops.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { Counter } from '#core/platform/observability/metrics.ts';
import { WorkChecks } from '#core/postgres/work-checks.pg.ts';
import { DebeziumEncoder, type DebeziumOptions } from './formats/debezium.ts';
import { runRepublish } from './formats/republish.pg.ts';
import { isAnchorOverSql, limitAnchor } from './streams/anchor.pg.ts';

/** How long a node keeps WAL for change streams after the last stream has ended. */
const changesUnusedMs = 24 * 3_600_000;
/** After a move to Kafka, only gateways with the old settings still use that WAL. */
const changesUnusedAfterMoveMs = 300_000;

const unusedMsOf = ({ isMoved }: Replication): number =>
  isMoved ? changesUnusedAfterMoveMs : changesUnusedMs;

export const replicatorPart: MakeReplicatorPart = (settings, registry) => {
  if (settings.kafkaBrokers === undefined && settings.changeFormat !== 'protobuf')
    throw new PgquorumError(
      'settings_invalid',
      `PGQUORUM_CHANGE_FORMAT=${settings.changeFormat} needs PGQUORUM_KAFKA_BROKERS`,
    );
  const published = new Counter({
    name: 'pgquorum_changes_published_total',
    help: 'Changes of an origin that were republished in another format.',
    labelNames: ['origin', 'format'],
    registers: [registry],
  });
  return {
    loops: [
      {
        name: 'publish',
        everyMs: 0,
        does: 'republishes its topic in another format',
        when: ({ log }) => log === 'kafka' && settings.changeFormat !== 'protobuf',
        run: (r) => publishTopic(r, published),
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

const publishTopic =
  (r: Replication, published: Counter<'origin' | 'format'>) =>
  async ({ signal, healthy }: Schedule, origin: ClusterNode): Promise<void> => {
    const format = r.settings.changeFormat;
    if (format === 'protobuf') return; // the topic itself has this format
    await runRepublish(
      {
        origin,
        format,
        openReader: (logId) => openTopic(r, origin, logId),
        openAppender: (tableOf) => openFormatAppender(r, origin, { format, tableOf }),
        onHealthy: healthy,
        onPublished: (changes) => published.inc({ origin: origin.name, format }, changes),
      },
      signal,
    );
  };

type JsonFormat = Exclude<Replication['settings']['changeFormat'], 'protobuf'>;

/** Opens a reader of the origin's Kafka topic, to publish its changes again in another format. */
function openTopic(replication: Replication, origin: ClusterNode, logId: string | null): KafkaLogReader {
  return new KafkaLogReader({
    kafka: kafkaOf(replication),
    topic: topicName(replication.settings.cluster, origin.name),
    origin: origin.number,
    codec: changeCodec(),
    logId,
    wholeBytesMax: replication.settings.wholeTransactionBytesMax,
    observer: observerOf(replication, 'publishing'),
  });
}

function openFormatAppender(
  replication: Replication,
  origin: ClusterNode,
  { format, tableOf }: { format: JsonFormat; tableOf: DebeziumOptions['tableOf'] },
): Promise<ChangeLogAppender> {
  const { settings } = replication;
  const { cluster } = settings;
  return KafkaLogAppender.open({
    kafka: kafkaOf(replication),
    topic: formatTopicName(cluster, origin.name, format),
    origin: origin.number,
    originName: origin.name,
    settings: { usesAllPartitions: true, replication: settings.kafkaReplication },
    codec: new DebeziumEncoder({
      name: topicName(cluster, origin.name),
      cluster,
      withSchema: format === 'debezium-schema',
      tableOf,
    }),
    compression: settings.compression,
    observer: observerOf(replication, 'publishing'),
  });
}
