import { Module } from '@nestjs/common';
import { ChangeChannel } from '../streams/channel.ts';
import { ChangeStreams } from '../streams/streams.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { kafkaAddress } from '#core/changelog/kafka/address.ts';
import { KafkaSource } from '../streams/source.kafka.ts';
import { WalSource } from '../streams/source.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { Aliases, CollectionDirectory } from '#core/ddl/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { topicName } from '#core/model/names.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { provide, SETTINGS } from '#host/gateway/core.module.ts';
import { ChangesController } from './changes.controller.ts';
import { ChangeOperations } from './changes.ts';
import { TableTopicsController } from './table-topics.ts';

@Module({
  controllers: [ChangesController, TableTopicsController],
  providers: [
    provide(
      ChangeOperations,
      [SETTINGS, Nodes, CollectionDirectory, Aliases, ReplicaRouter],
      (settings, nodes, directory, aliases, router) =>
        new ChangeOperations({
          streams: openChangeStreams(settings, nodes),
          directory,
          aliases,
          nodes,
          router,
        }),
    ),
  ],
})
export class FeatureModule {}

/** Opens the streams of changes from the change log that the settings name, WAL or Kafka. */
function openChangeStreams(settings: Settings, nodes: Nodes): ChangeStreams {
  const streams = new ChangeStreams(channelsOf(settings, nodes));
  nodes.onChange(() => streams.replace(channelsOf(settings, nodes)));
  return streams;
}

function channelsOf(settings: Settings, nodes: Nodes): ChangeChannel[] {
  const { cluster, kafkaBrokers, transactionBytesMax, changesKeptBytes } = settings;
  const sources = nodes.full.map((node) =>
    kafkaBrokers === undefined
      ? new WalSource({
          cluster,
          node,
          peers: nodes.full.filter((peer) => peer !== node),
          transactionBytesMax,
          behindBytesMax: 2 * changesKeptBytes,
        })
      : new KafkaSource({
          kafka: kafkaAddress(settings),
          topic: topicName(cluster, node.name),
          origin: node,
          codec: changeCodec(),
          wholeBytesMax: settings.wholeTransactionBytesMax,
          heartbeatIntervalMs: settings.heartbeatIntervalMs,
        }),
  );
  return sources.map((source) => new ChangeChannel(source));
}
