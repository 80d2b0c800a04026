/** A node's copy of the shard map, and the node's own role for each shard. */
import type pg from 'pg';
import { locks } from '../postgres/locks.ts';
import { transactionWith } from '../postgres/transaction.pg.ts';
import type { ShardNumber } from '../model/versioning/version.ts';
import { shardRoleAfter, type ShardEntry, type ShardMap, type ShardRole } from '../model/shards/entry.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import type { CollectionTable } from './definition.ts';
import { versionTable } from './trigger.ts';

type Client = Pick<pg.ClientBase, 'query'>;

interface EntryRow {
  readonly collection: string;
  readonly shard: number;
  readonly epoch: string;
  readonly replicas: string[];
  readonly next: string[] | null;
}

/** Options for connections that ask a node about its shards. */
export const shardConnection = {
  application: 'pgquorum shards',
  answerWithinMs: 30_000,
};

/** Options for polling peers. A peer that is down delays the caller only briefly. */
export const peerConnection = { ...shardConnection, patience: 'brief' } as const;

const entryOf = (row: EntryRow): ShardEntry => ({
  ...row,
  shard: row.shard as ShardNumber,
  epoch: Number(row.epoch),
});

const entriesSql =
  'select m.collection, m.shard, m.epoch::text as epoch, m.replicas, m.next from pgquorum.shard_map m';

/** Empty if every node holds the whole collection. */
export async function readMap(client: Client, collection: string): Promise<ShardMap> {
  const { rows } = await client.query<EntryRow>(`${entriesSql} where m.collection = $1 order by m.shard`, [
    collection,
  ]);
  return rows.map(entryOf);
}

/** The entries of all collections. */
export async function readMaps(client: Client): Promise<ShardMap> {
  return (await client.query<EntryRow>(`${entriesSql} order by m.collection, m.shard`)).rows.map(entryOf);
}

/** The shards in which the node has at least one row or tombstone, in order. */
export async function filledShards(client: Client, table: CollectionTable): Promise<number[]> {
  const { rows } = await client.query<{ shard: number }>(
    `select s.shard from generate_series(0, $1::integer - 1) s(shard),
      lateral (select from ${versionTable(table)} v where v.shard = s.shard order by v.shard limit 1) v order by 1`,
    [table.shards],
  );
  return rows.map(({ shard }) => shard);
}

/** The shards whose changes the node applies, by collection. */
export async function appliedShards(client: Client): Promise<{ collection: string; shards: number[] }[]> {
  const { rows } = await client.query<{ collection: string; shards: number[] }>(
    `select r.collection, coalesce(array_agg(r.shard) filter (where r.role in ('replica', 'joining')), '{}') as shards
      from pgquorum.shard_role r group by r.collection`,
  );
  return rows;
}

/**
 * Returns a shard's entry in the shard map and this node's role for the shard. Locks both until the end of the
 * transaction. Null if the collection is not on this node.
 */
export async function lockEntry(
  client: Client,
  place: { readonly collection: string; readonly shard: number },
): Promise<{ entry: ShardEntry; role: ShardRole } | null> {
  const values = [place.collection, place.shard];
  // Waits until no transaction writes to the shard. Each writing transaction holds this lock in shared mode until it
  // ends.
  await client.query(`select pgquorum.take_shard_lock(${locks.shard('$1', '$2')})`, values);
  const role = await client.query<{ role: ShardRole }>(
    'select role from pgquorum.shard_role where collection = $1 and shard = $2 for update',
    values,
  );
  const { rows } = await client.query<EntryRow>(
    `${entriesSql} where m.collection = $1 and m.shard = $2 for update`,
    values,
  );
  if (role.rows[0] === undefined || rows[0] === undefined) return null;
  return { entry: entryOf(rows[0]), role: role.rows[0].role };
}

/**
 * Writes a shard's entry in the shard map and this node's role for the shard, in the caller's transaction. If the
 * replicas changed, subscribers get an event. If the shard was sealed against transactions, an entry with a higher
 * epoch opens it again (two-phase/gate.pg.ts).
 */
export async function putEntry(client: Client, entry: ShardEntry, role: ShardRole): Promise<void> {
  const { collection, shard, epoch, replicas, next } = entry;
  const put = client.query(
    `with before as (
       select m.replicas from pgquorum.shard_map m where m.collection = $1 and m.shard = $2
     ), put as (
       insert into pgquorum.shard_map (collection, shard, epoch, replicas, next) values ($1, $2, $3, $4, $5)
       on conflict (collection, shard) do update set epoch = excluded.epoch, replicas = excluded.replicas,
       next = excluded.next
     )
     insert into pgquorum.event (type, body) select 'shard-moved',
     jsonb_build_object('collection', $1::text, 'shard', $2::integer, 'replicas', $4::text[], 'before', b.replicas)
       from before b where not (b.replicas @> $4 and b.replicas <@ $4)`,
    [collection, shard, epoch, replicas, next],
  );
  const opened = client.query(
    `with opened as (
       update pgquorum.transaction_gate set closed_until = null, sealed_epoch = null
       where collection = $1 and shard = $2 and sealed_epoch < $4
     )
     update pgquorum.shard_role set role = $3, epoch = $4 where collection = $1 and shard = $2`,
    [collection, shard, role, epoch],
  );
  await awaitAll([put, opened]);
}

/**
 * Writes the map in the transaction that creates the collection. A node that the map lists as a replica gets that role
 * at once: it receives all rows by the change logs, or by a copy of the whole collection. A node to which a shard is
 * moving gets the role `joining`, and receives the rows by that move.
 */
export async function putMap(client: Client, me: string, map: ShardMap): Promise<void> {
  const roleIn = ({ replicas, next }: ShardEntry): ShardRole =>
    replicas.includes(me) ? 'replica' : next?.includes(me) === true ? 'joining' : 'none';
  await awaitAll(map.map((entry) => putEntry(client, entry, roleIn(entry))));
}

const briefWait = { settings: { lock_timeout: '2s' } };

/**
 * Stores the shard map entries that have a higher epoch than this node's entries, and returns them. Each entry has its
 * own transaction, because storing it must wait for open writes to its shard. If that wait times out for an entry, this
 * stores the other entries and then throws.
 */
export async function adoptEntries(client: Client, me: string, entries: ShardMap): Promise<ShardEntry[]> {
  const known = new Map((await readMaps(client)).map((entry) => [placeOf(entry), entry.epoch]));
  const taken: ShardEntry[] = [];
  const locked: unknown[] = [];
  for (const entry of entries) {
    if ((known.get(placeOf(entry)) ?? Infinity) >= entry.epoch) continue;
    try {
      await transactionWith(client, briefWait, async () => {
        const here = await lockEntry(client, entry);
        if (here === null || here.entry.epoch >= entry.epoch) return;
        await putEntry(
          client,
          entry,
          shardRoleAfter(me, { role: here.role, epoch: here.entry.epoch }, entry),
        );
        taken.push(entry);
      });
    } catch (cause) {
      if (!hasCondition(cause, 'lock_not_available')) throw cause;
      locked.push(cause);
    }
  }
  if (locked.length > 0) throw locked[0];
  return taken;
}

const placeOf = ({ collection, shard }: ShardEntry): string => `${collection} ${shard}`;
