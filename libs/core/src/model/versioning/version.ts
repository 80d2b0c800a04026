/** What identifies a write and decides its order. Pure. docs/concepts/overview.md explains the terms. */
import type { Clock } from '../clocks/clock.ts';
import type { CrdtState } from '../crdt/state.ts';
import type { Brand, NodeNumber, HlcValue, Dot } from '../clocks/dot.ts';

export type ShardNumber = Brand<number, 'Shard'>;
export type Epoch = Brand<bigint, 'Epoch'>;

export interface Version {
  readonly epoch: Epoch;
  readonly hlc: HlcValue;
  readonly dot: Dot;
  /** Everything that the write had seen, including its own dot. */
  readonly clock: Clock;
  readonly deleted: boolean;
  /**
   * Id of the gateway request that made the write, to recognize the request if it is repeated on another coordinator.
   */
  readonly request: string | null;
  /**
   * The state of the key's CRDT fields: merged from everything that was seen when this version was written. In the
   * key's winning version, the state also includes later operations.
   */
  readonly crdt: CrdtState;
}

/** The leading fields of a version as Postgres returns them. 64-bit numbers are texts. */
export type VersionFields = readonly [epoch: string, hlc: string, origin: number, counter: string];

export const versionFrom = (
  [epoch, hlc, origin, counter]: VersionFields | readonly [...VersionFields, ...unknown[]],
  { clock, deleted, request, crdt }: Pick<Version, 'clock' | 'deleted' | 'request' | 'crdt'>,
): Version => ({
  epoch: BigInt(epoch) as Epoch,
  hlc: BigInt(hlc) as HlcValue,
  dot: { origin: origin as NodeNumber, counter: Number(counter) },
  clock,
  deleted,
  request,
  crdt,
});

/**
 * Total order by (epoch, hlc, origin, counter): the greatest version wins. If epoch and hlc are equal, the
 * number of the node decides, never the order of arrival.
 */
export function compareVersions(a: Version, b: Version): number {
  if (a.epoch !== b.epoch) return a.epoch < b.epoch ? -1 : 1;
  if (a.hlc !== b.hlc) return a.hlc < b.hlc ? -1 : 1;
  if (a.dot.origin !== b.dot.origin) return a.dot.origin - b.dot.origin;
  return a.dot.counter - b.dot.counter;
}

/**
 * A text that sorts like `compareVersions`, for systems that compare only one column. It consists of decimal digits and
 * has a fixed length, which every collation sorts alike.
 */
export const versionOrder = ([epoch, hlc, origin, counter]: VersionFields): string =>
  [digits(epoch, 19), digits(hlc, 19), digits(origin, 10), digits(counter, 16)].join('');

const digits = (value: number | string, length: number): string =>
  String(BigInt(value)).padStart(length, '0');
