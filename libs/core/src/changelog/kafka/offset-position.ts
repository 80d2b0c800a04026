/**
 * Positions in a Kafka partition.
 *
 * An offset alone does not identify a message, because a partition that lost its end uses the same offsets again. A
 * message is identified by its offset together with the epoch of the leader that wrote it, because Kafka raises the
 * epoch whenever a partition gets a new leader. So a position is one number with the epoch in its high bits and the
 * offset in its low bits. Positions always grow along the log, even where offsets are used again. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { beforeAll, type Position } from '../../model/changes/change.ts';

const offsetBits = 44n;
const offsetMax = (1n << offsetBits) - 1n;
const epochMax = (1 << 19) - 1;

/** A change log needs one order, so it is in this partition of its topic. Any other partitions stay empty. */
export const logPartition = 0;

export function offsetPosition(offset: bigint, epoch: number): Position {
  if (offset < 0n) return beforeAll;
  if (offset > offsetMax || epoch > epochMax)
    throw new PgquorumError(
      'not_supported',
      `offset ${offset} of leader epoch ${epoch} is too large for a position: delete the topic, and pgquorum ` +
        'creates it again',
    );
  return (BigInt(Math.max(epoch, 0)) << offsetBits) | offset;
}

export const offsetOf = (position: Position): bigint => (position < 0n ? -1n : position & offsetMax);

/** Returns -1 for the position before the first message. */
export const epochOf = (position: Position): number => (position < 0n ? -1 : Number(position >> offsetBits));

/** The offsets that a partition contains. */
export interface PartitionExtent {
  /** The oldest available offset. If the partition is empty, the offset of the next message. */
  readonly low: bigint;
  readonly lowEpoch: number;
  /** The offset of the next message. */
  readonly high: bigint;
  readonly leaderEpoch: number;
}

export interface TopicExtent {
  /** Identifies the topic, and changes if the topic is recreated. Null with brokers older than Kafka 2.8. */
  readonly logId: string | null;
  readonly partitionCount: number;
  /** The partitions that were inspected. */
  readonly partitions: ReadonlyMap<number, PartitionExtent>;
}
