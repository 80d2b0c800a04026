/**
 * Reads what a node remembers of data that no longer exists: the epoch that tells dropped collections from the present
 * one (collections/epoch.ts), and the horizons of purged versions (model/versioning/purge.ts).
 */
import { epochSql } from '../../../collections/epoch.ts';
import type { Clock } from '../../../model/clocks/clock.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import type { HlcValue } from '../../../model/clocks/dot.ts';
import { type ApplySession } from '../target/session.pg.ts';

export async function readEpoch(session: ApplySession, collection: string): Promise<bigint> {
  const { rows } = await session.run<{ epoch: string }>('epoch', `select ${epochSql('$1')}::text as epoch`, [
    collection,
  ]);
  return BigInt(rows[0]!.epoch);
}

export interface HorizonRow {
  readonly shard: number;
  readonly clock: Clock;
  readonly hlc: string;
}

/** By shard. A shard in which nothing was ever purged has no entry. */
export const horizonsOf = (rows: readonly HorizonRow[]): ReadonlyMap<number, PurgeHorizon> =>
  new Map(rows.map(({ shard, clock, hlc }) => [shard, { clock, hlc: BigInt(hlc) as HlcValue }]));
