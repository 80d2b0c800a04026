/**
 * Runs on a node that was restored to an earlier state, or on a learner that was away. Deletes the rows that the other
 * nodes have deleted and purged since. The tombstones are gone, so nothing else shows that these rows were deleted. The
 * rows would stay on this node, and an update of such a row would bring it back on all nodes.
 *
 * The rule (model/versioning/purge.ts): a replica of the shard has merged everything under its purge horizon. So a key
 * was purged if the replica lacks it, and the key's clock `seen` on this node is under that horizon. `dropPurged` runs
 * before anybody reads from this node again. Rows that were written here after the restore have a newer dot, and stay.
 *
 * The horizons themselves are not copied: this node still lacks what was written after the state to which it was
 * restored. The next purge raises the horizons here (replication/verify/purge.pg.ts).
 */
import type pg from 'pg';
import { listCollections } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { hasGivenKeySql, inVersions } from '../../tables/key-sql.ts';
import { versionTable } from '../../tables/trigger.ts';
import { until } from '../../platform/loops.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { quoteText } from '../../postgres/identifier.ts';
import { epochSql } from '../../tables/epoch.ts';
import {
  keyArrays,
  readPage,
  removeStates,
  wantedKeys,
  type LocalState,
  type KeptRows,
} from './cleaner.pg.ts';
import { emptyClock, includes, join, type Clock } from '../../model/clocks/clock.ts';
import { purgedSql } from './horizon.pg.ts';

export interface DropPurgedOptions {
  readonly client: pg.Client;
  /** Nodes whose identity is confirmed, which means that they were not restored themselves. */
  readonly peers: readonly pg.Client[];
  /** Default: all shards of all collections. */
  readonly only?: { readonly collection: string; readonly shards: readonly number[] };
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

interface HeldShard {
  readonly shard: number;
  readonly clock: Clock;
}

const limit = 500;
const againMs = 100;

/** Safe to repeat. */
export async function dropPurged(options: DropPurgedOptions): Promise<void> {
  const { client, peers, only, logger } = options;
  for (const { table, epoch } of await listCollections(client)) {
    const collection = table.collection;
    if (collection !== (only?.collection ?? collection)) continue;
    const done = new Map<number, Clock>();
    for (const peer of peers)
      for (const held of await heldShards(peer, collection, epoch)) {
        const before = done.get(held.shard) ?? emptyClock;
        if (includes(before, held.clock) || only?.shards.includes(held.shard) === false) continue;
        done.set(held.shard, join(before, held.clock));
        const { keys, kept } = await dropShard(options, peer, { table, ...held });
        if (keys > 0)
          logger.info(
            { collection, shard: held.shard, keys },
            'deleted keys that the other nodes have purged, and whose deletes this database has missed',
          );
        if (kept.rows > 0)
          logger.error(
            { err: kept.reason, collection, shard: held.shard, rows: kept.rows },
            'rows that other nodes have deleted and purged are still in this database, and ' +
              'cannot be deleted: delete them by hand',
          );
      }
  }
}

/** Returns the purge horizons of the peer's shards. Empty if the peer has a different collection of this name. */
async function heldShards(peer: pg.Client, collection: string, epoch: number): Promise<HeldShard[]> {
  const { rows } = await peer.query<HeldShard & pg.QueryResultRow>(
    `select h.shard, h.clock from pgquorum.horizon h join pgquorum.shard_role r on r.collection = h.collection
      and r.shard = h.shard and r.role = 'replica'
     where h.collection = $1 and h.clock <> '{}' and ${epochSql('$1')} = $2 order by h.shard`,
    [collection, epoch],
  );
  return rows;
}

async function dropShard(
  { client, signal }: DropPurgedOptions,
  peer: pg.Client,
  { table, shard, clock }: HeldShard & { readonly table: CollectionTable },
): Promise<{ keys: number; kept: KeptRows }> {
  const under = `pgquorum.clock_includes(${quoteText(JSON.stringify(clock))}::jsonb, coalesce(v.seen, v.clock))`;
  const removal = { client, table, mayDelete: () => Promise.resolve(true) };
  let keys = 0;
  const drop = async () => {
    const kept: KeptRows = { rows: 0, reason: null };
    let purged = 0;
    let gone = 0;
    for (let after: readonly string[] | null = null; ;) {
      signal.throwIfAborted();
      const page = await readPage(client, { table, shard, after, limit, condition: under });
      const absent = await absentAmong(peer, { table, clock }, page);
      purged += absent.length;
      if (absent.length > 0) gone += await removeStates(removal, absent, kept);
      if (page.length < limit) break;
      after = page.at(-1)!.key;
    }
    keys += gone;
    // Purged keys that were neither deleted nor kept were locked, or written meanwhile. Then null repeats the pass.
    return gone + kept.rows === purged ? { keys, kept } : null;
  };
  return (await until(drop, { everyMs: againMs, signal }))!;
}

/** Returns the keys of which the peer has no version, or only a tombstone under the purge horizon `clock`. */
async function absentAmong(
  peer: pg.Client,
  { table, clock }: { readonly table: CollectionTable; readonly clock: Clock },
  page: readonly LocalState[],
): Promise<LocalState[]> {
  if (page.length === 0) return [];
  const purged = purgedSql(table, 'v', `$${table.key.length + 1}::jsonb`);
  const { rows } = await peer.query<{ place: number }>(
    `select u.place::int as place from ${wantedKeys(table)}
      where exists (select from ${versionTable(table)} v
        where ${hasGivenKeySql(inVersions(table), 'v')} and not (${purged}))`,
    [...keyArrays(table, page), JSON.stringify(clock)],
  );
  const present = new Set(rows.map(({ place }) => place - 1));
  return page.filter((_, at) => !present.has(at));
}
