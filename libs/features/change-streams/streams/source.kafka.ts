/** Reads the changes of one origin from its Kafka topic, without a consumer group. */
import {
  heldPositions,
  inspectTopic,
  KafkaLogReader,
  TopicConnection,
  translate,
  type KafkaAddress,
} from '#core/changelog/index.kafka.ts';
import type { ChangeCodec } from '#core/changelog/encoding/codec.ts';
import type { ChangeLogReader } from '#core/changelog/index.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import type { HeldLog, OriginPosition } from './position.ts';
import type { ChangeSource } from './source.ts';

export interface KafkaSourceOptions {
  readonly kafka: KafkaAddress;
  readonly topic: string;
  readonly origin: { readonly name: string; readonly number: NodeNumber };
  readonly codec: ChangeCodec;
  readonly wholeBytesMax: number;
  readonly heartbeatIntervalMs: number;
}

/** How far behind the end a reader may be and still count as up to date, in messages. */
const nearMessages = 5000n;
const readingsMax = 8;
/** The topic of an idle node gets a heartbeat in every second interval. */
const silenceMax = { intervals: 6, atLeastMs: 6000 };

export class KafkaSource implements ChangeSource {
  readonly origin: string;
  readonly nearMax = nearMessages;
  readonly readingsMax = readingsMax;
  readonly silenceMaxMs: number;
  readonly #options: KafkaSourceOptions;

  constructor(options: KafkaSourceOptions) {
    this.#options = options;
    this.origin = options.origin.name;
    this.silenceMaxMs = Math.max(silenceMax.atLeastMs, silenceMax.intervals * options.heartbeatIntervalMs);
  }

  async held(): Promise<HeldLog> {
    const { kafka, topic } = this.#options;
    const connection = new TopicConnection(kafka, topic);
    try {
      const extent = await inspectTopic(connection);
      return { logId: extent.logId ?? '', ...heldPositions(extent) };
    } catch (cause) {
      throw translate(cause, topic);
    } finally {
      connection.destroy();
    }
  }

  open({ logId }: OriginPosition): Promise<ChangeLogReader> {
    const { kafka, topic, origin, codec, wholeBytesMax } = this.#options;
    return Promise.resolve(
      new KafkaLogReader({
        kafka,
        topic,
        origin: origin.number,
        codec,
        wholeBytesMax,
        logId: logId === '' ? null : logId,
      }),
    );
  }

  async close(): Promise<void> {}
}
