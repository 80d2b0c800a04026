/**
 * Distinguishes a collection from earlier and later ones of the same name. Pure.
 *
 * When a collection is dropped, some of its changes may still be on their way, or on a node that is down. They must not
 * enter the next collection with that name. So each drop gives the name a higher epoch, and every version has the epoch
 * of the collection in which it was written.
 *
 * The low bits of a version's epoch are the writer generation of a shard's lease (writers.ts). The generation grows
 * whenever the holder of the lease is replaced without a hand-over (topology/lease-state.ts). So if two writes
 * are concurrent, the write of the later holder wins.
 */
import type { Version } from '../model/versioning/version.ts';
import { PgquorumError } from '../platform/errors/error.ts';

/** SQL: the epoch of a collection on this node. `name` is an SQL expression. */
export const epochSql = (name: string): string =>
  `coalesce((select o.epoch from pgquorum.reconciled o where o.collection = ${name}), 0)`;

/**
 * The low 26 bits allow 67 million writer generations. The high bits hold the collection's epoch, and allow 137 billion
 * commands in the Raft log.
 */
const generationBits = 26n;

export const versionEpoch = (collectionEpoch: number, generation = 0): bigint =>
  (BigInt(collectionEpoch) << generationBits) | BigInt(generation);

/** SQL: `versionEpoch` of a collection on this node. */
export const versionEpochSql = (name: string): string => `(${epochSql(name)} << ${generationBits})`;

const generationMask = (1n << generationBits) - 1n;

export const generationIn = ({ epoch }: Pick<Version, 'epoch'>): number => Number(epoch & generationMask);

/** SQL: `generationIn` for the version `v`. */
export const generationSql = `(v.epoch & ${generationMask})`;

/** SQL: an epoch without its writer generation. */
export const withoutGenerationSql = (epoch: string): string =>
  `(${epoch} >> ${generationBits} << ${generationBits})`;

export const collectionEpochOf = ({ epoch }: Pick<Version, 'epoch'>): bigint => epoch >> generationBits;

/**
 * Whether a version was written in a collection that is dropped. Throws `schema_drift` if the version belongs to a
 * newer collection of this name than the node has. The change then waits until the node has caught up.
 */
export function isOfDropped(version: Pick<Version, 'epoch'>, collection: string, epoch: bigint): boolean {
  if (collectionEpochOf(version) > epoch)
    throw new PgquorumError('schema_drift', `this node still has an earlier collection named ${collection}`);
  return collectionEpochOf(version) < epoch;
}
