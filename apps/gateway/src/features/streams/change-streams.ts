/** Opens the streams of changes from the change log that the settings name, WAL or Kafka. */
import { kafkaAddress } from '#core/changelog/kafka/address.ts';
import { changeCodec } from '#core/changelog/encoding/schema.ts';
import { ChangeChannel } from '#core/changelog/streams/channel.ts';
import { KafkaSource } from '#core/changelog/streams/source.kafka.ts';
import { WalSource } from '#core/changelog/streams/source.pg.ts';
import { ChangeStreams } from '#core/changelog/streams/streams.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { topicName } from '#core/model/names.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';

export function openChangeStreams(settings: Settings, nodes: Nodes): ChangeStreams {
  const streams = new ChangeStreams(channelsOf(settings, nodes));
  nodes.onChange(() => streams.replace(channelsOf(settings, nodes)));
  return streams;
}

function channelsOf(settings: Settings, nodes: Nodes): ChangeChannel[] {
  const { cluster, kafkaBrokers, transactionBytesMax, changesKeptBytes } = settings;
  const sources = nodes.all.map((node) =>
    kafkaBrokers === undefined
      ? new WalSource({
          cluster,
          node,
          peers: nodes.all.filter((peer) => peer !== node),
          transactionBytesMax,
          behindBytesMax: 2 * changesKeptBytes,
        })
      : new KafkaSource({
          kafka: kafkaAddress(settings),
          topic: topicName(cluster, node.name),
          origin: node,
          codec: changeCodec(),
        }),
  );
  return sources.map((source) => new ChangeChannel(source));
}
