/** Opens readers and appenders of the configured change log: WAL or Kafka. The adapters themselves are in libs/core. */
import type pg from 'pg';
import type { Limiter } from '#core/platform/bandwidth/limiter.ts';
import {
  setLogId,
  setProblem,
  WalChangeLog,
  type EdgeStart,
  type PinnedPosition,
  type ReplicaFallbackOptions,
  type SourceState,
} from '#core/changelog/index.pg.ts';
import { topicName, type LogKind } from '#core/model/names.ts';
import { changeCodec } from '#core/changelog/encoding/codec.ts';
import { lsnText, type ChangeLogReader, type ChangeLogAppender } from '#core/changelog/index.ts';
import { kafkaAddress, kafkaProblem } from '#core/changelog/kafka/address.ts';
import {
  deleteTopics,
  KafkaLogReader,
  KafkaLogAppender,
  topicEnd,
  topicEndIfAny,
  type KafkaObserver,
} from '#core/changelog/index.kafka.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import { timeoutSignal } from '#core/platform/runtime.ts';
import {
  hasAppliedTopic,
  pinSlotPosition,
  pinTopicPosition,
  type PinOptions,
  type TopicApplied,
} from '#core/replication/index.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Position } from '#core/model/changes/change.ts';
import type { Replication } from './replication.ts';

/**
 * Opens the WAL of `origin`. Set `feeds` if its changes are written to a Kafka topic. That needs other options, because
 * a topic also has readers outside the cluster, and may lose its latest changes.
 */
export function openWal(
  r: Replication,
  origin: ClusterNode,
  start: EdgeStart,
  { limiter, feeds = false }: { readonly limiter?: Limiter | undefined; readonly feeds?: boolean } = {},
): WalChangeLog {
  const { settings, logger, nodes } = r;
  if (start.source.slot === null)
    throw new PgquorumError('invariant_broken', `no slot is recorded for origin ${origin.name}`);
  return new WalChangeLog({
    node: origin.address,
    origin: origin.number,
    slot: start.source.slot,
    status: () => r.view.nodes.byName(origin.name),
    sole: true, // the lock of the edge or feed allows only one reader
    confirmed: true,
    publication: start.source.publication,
    kind: start.source.kind,
    transactionBytesMax: settings.transactionBytesMax,
    limiter,
    ...(feeds ? { keepsBefore: true, fallback: elsewhereOf({ nodes, logger }, origin) } : { deltas: true }),
    onRowless: (collection, keys) =>
      logger.warn(
        { collection, keys: keys.length },
        'the versions of some keys say that a row exists, but the row is missing: it was deleted with triggers ' +
          'disabled',
      ),
  });
}

const elsewhereOf = (
  { nodes, logger }: Pick<Replication, 'nodes' | 'logger'>,
  origin: ClusterNode,
): ReplicaFallbackOptions => ({
  nodes: nodes.flatMap((node) => (node.number === origin.number ? [] : [node.address])),
  onMissed: (collection, keys) =>
    logger.warn(
      { collection, keys: keys.slice(0, 20), count: keys.length },
      'some changes are not published: their shard has moved to other nodes, and none of its replicas can be reached',
    ),
});

export const kafkaOf = ({ settings }: Replication) => kafkaAddress(settings);

/**
 * Identifies the row of pgquorum.source in which a Kafka failure is stored. The health report reads the failure there.
 */
interface Source {
  readonly control: Pick<pg.Client, 'query'>;
  readonly origin: number;
  readonly log: 'kafka' | 'capture';
}

export function observerOf({ logger }: Replication, doing: string, source?: Source): KafkaObserver {
  let isStored = false;
  const store = (problem: string | null): void => {
    if (source === undefined || (problem === null && !isStored)) return;
    isStored = problem !== null;
    setProblem(source.control, { ...source, problem }).catch((cause: unknown) =>
      logger.warn({ err: cause }, 'the state of Kafka cannot be stored for health'),
    );
  };
  return {
    failed: ({ topic, error, retryInMs }) => {
      // A new topic has no leaders at first: do not report errors that are retried within a second.
      const lasts = retryInMs >= 1000;
      logger[lasts ? 'warn' : 'info'](
        { topic, reason: error.message, retryInMs },
        `Kafka cannot be reached while ${doing}`,
      );
      if (lasts) store(kafkaProblem(topic, error));
    },
    wentBack: ({ topic, from, to }) =>
      logger.warn(
        { topic, from: String(from), to: String(to) },
        'a topic has lost messages at its end: reading it again from there',
      ),
    brokenOff: ({ topic, commitLsn, changes }) =>
      logger.warn(
        { topic, lsn: lsnText(commitLsn), changes },
        'the topic has only the beginning of a transaction: it is not applied',
      ),
    unsafe: ({ topic, reason, command }) =>
      logger.warn({ topic, reason }, `the configuration of a topic can lose changes: run ${command}`),
    unusedPartitions: ({ topic, partitions }) =>
      logger.warn(
        { topic, partitions },
        'the topic of a change log has several partitions, but only partition 0 is used. No change is lost. To ' +
          'divide rows among consumers, use a table topic with several partitions instead. To ' +
          'remove the empty partitions, delete the topic: pgquorum creates it again and resyncs the nodes, but ' +
          'other consumers get a gap',
      ),
    recovered: ({ topic }) => {
      logger.info({ topic }, `Kafka is available again for ${doing}`);
      store(null);
    },
  };
}

export async function openReader(
  replication: Replication,
  from: {
    origin: ClusterNode;
    target: ClusterNode;
    log: LogKind;
    start: EdgeStart;
    control: Pick<pg.Client, 'query'>;
  },
): Promise<ChangeLogReader> {
  const { origin, target, log, start, control } = from;
  const limiter = replication.limiters.of(origin.number, target.number);
  if (log === 'wal') return openWal(replication, origin, start, { limiter });
  const reader = new KafkaLogReader({
    kafka: kafkaOf(replication),
    topic: topicName(replication.settings.cluster, origin.name),
    origin: origin.number,
    codec: changeCodec(),
    logId: start.source.logId === '' ? null : start.source.logId,
    wholeBytesMax: replication.settings.wholeTransactionBytesMax,
    observer: observerOf(replication, 'reading', { control, origin: origin.number, log: 'kafka' }),
    limiter,
  });
  return savingLogId(reader, (logId) => setLogId(control, { origin: origin.number, log: 'kafka', logId }));
}

/**
 * Wraps the reader so that the topic's id is saved before the first batch is applied. The id identifies the topic to
 * which the stored read positions belong.
 */
function savingLogId(reader: KafkaLogReader, keep: (logId: string) => Promise<void>): ChangeLogReader {
  return {
    origin: reader.origin,
    confirm: (position) => reader.confirm(position),
    positions: () => reader.positions(),
    close: () => reader.close(),
    async *read(options) {
      let kept: string | null = null;
      for await (const batch of reader.read(options)) {
        if (reader.logId !== null && reader.logId !== kept) await keep((kept = reader.logId));
        yield batch;
      }
    },
  };
}

/** Returns a new position in the origin's change log, from which an edge can continue after its position was lost. */
export function notePosition(
  replication: Replication,
  edge: { origin: ClusterNode; target: ClusterNode; log: LogKind; source: SourceState },
  wait: PinOptions,
): Promise<PinnedPosition> {
  const { origin, target, log, source } = edge;
  const { cluster } = replication.settings;
  if (log === 'wal') return pinSlotPosition({ cluster, origin, target }, source, wait);
  return pinTopicPosition(origin, () => topicEndOf(replication, origin), wait);
}

export const topicEndOf = (replication: Replication, origin: ClusterNode): ReturnType<typeof topicEnd> =>
  topicEnd(kafkaOf(replication), topicName(replication.settings.cluster, origin.name));

/** Resolves when the other nodes have applied everything in the topic of `node`. */
export async function readTopicToEnd(
  { settings }: Pick<Replication, 'settings'>,
  node: ClusterNode,
  others: readonly ClusterNode[],
  signal: AbortSignal,
): Promise<void> {
  const end = await endOfTopic(settings, node, signal);
  if (end !== null) await hasAppliedTopic(node, others, end);
}

/** Returns null if the node has no topic. */
async function endOfTopic(
  settings: Replication['settings'],
  node: ClusterNode,
  signal: AbortSignal,
): Promise<TopicApplied | null> {
  const wholeBytesMax = settings.wholeTransactionBytesMax;
  const topic = { kafka: kafkaAddress(settings), topic: topicName(settings.cluster, node.name) };
  const end = await topicEndIfAny(topic.kafka, topic.topic);
  if (end === null) return null;
  const hasTransactionAfter = async (from: Position): Promise<boolean> => {
    const reader = new KafkaLogReader({
      ...topic,
      origin: node.number,
      codec: changeCodec(),
      wholeBytesMax,
    });
    const late = timeoutSignal(10_000);
    try {
      return await reader.hasTransaction({ from, until: end, signal: AbortSignal.any([signal, late]) });
    } catch (cause) {
      // After a timeout or a lost position, assume that a transaction remains, so that the caller keeps waiting. The
      // edge that reads this topic reports a lost position itself.
      if (late.aborted || hasCode(cause, 'position_lost')) return true;
      throw cause;
    } finally {
      await reader.close();
    }
  };
  return { end, hasTransactionAfter, signal };
}

/**
 * Like `readTopicToEnd`, for a node that has taken a new node number. Waits, without a time limit, until `other` has
 * applied the topic of `node` to its end.
 */
export async function readOwnTopicToEnd(
  { settings, logger }: Replication,
  node: ClusterNode,
  other: ClusterNode,
  signal: AbortSignal,
): Promise<void> {
  const end = await endOfTopic(settings, node, signal);
  if (end === null) return;
  const onBehind = (name: string) =>
    logger.info({ node: name }, `the copy waits until ${node.name} has applied its own topic to the end`);
  await hasAppliedTopic(node, [other], { ...end, withinMs: Infinity, onBehind });
}

export const deleteTopicsOf = (
  { settings }: Pick<Replication, 'settings'>,
  node: string,
): Promise<string[]> => deleteTopics(kafkaAddress(settings), [topicName(settings.cluster, node)]);

export function openAppender(
  replication: Replication,
  origin: ClusterNode,
  control: Source['control'],
): Promise<ChangeLogAppender> {
  const { settings } = replication;
  return KafkaLogAppender.open({
    kafka: kafkaOf(replication),
    topic: topicName(settings.cluster, origin.name),
    origin: origin.number,
    originName: origin.name,
    settings: { replication: settings.kafkaReplication },
    codec: changeCodec(),
    compression: settings.compression,
    observer: observerOf(replication, 'appending', { control, origin: origin.number, log: 'capture' }),
  });
}
