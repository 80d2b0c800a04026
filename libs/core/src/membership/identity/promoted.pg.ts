/**
 * Decides whether a promoted standby needs a resync. In any case it continues under its spare node number
 * (renumber.pg.ts). It needs no resync if all of this holds:
 * - On its primary, commits waited for a synchronous standby. A write then becomes visible only when the standby has
 *   it, and gateways and copies pass only visible writes to other nodes. The primary had no second standby, because
 *   with two it is unknown which one a commit waited for.
 * - On its primary, the readers of failover slots waited for a standby, and no peer has read beyond the point at which
 *   the timeline forked. So every position of a peer means the same in the new history.
 * - The standby has no writes under the old node number from an earlier server start that the peers never confirmed.
 *   Such writes would have to get new dots (version ids).
 * - All peers answer.
 *
 * The slots are not checked here. A reader that finds its slot missing, or too far ahead, begins a resync as always.
 */
import type pg from 'pg';
import { lsnFromText } from '../../changelog/index.ts';
import { adoptNumber, type PeerIdentity } from '../../topology/index.pg.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { standbysSql } from '../../postgres/expressions.ts';
import { hasReachedSql, reachedSql } from '../../replication/apply/reached.ts';

/**
 * SQL: whether commits and the readers of failover slots wait for the server's only standby. The result is stored in
 * pgquorum.nonce.mirrored. Before Postgres 17, synchronized_standby_slots does not exist.
 */
export const mirroredSql = `current_setting('synchronous_standby_names') <> ''
  and coalesce(current_setting('synchronized_standby_slots', true), '') <> ''
  and (${standbysSql} ->> 'count')::integer <= 1`;

export interface Promoted {
  readonly address: NodeAddress;
  readonly client: pg.Client;
  readonly own: PeerIdentity & { readonly timeline: string; readonly timeline_now: string };
  /** Null for a peer that does not answer. */
  readonly peers: readonly (pg.Client | null)[];
}

const ownSql = `select
    coalesce((select t.mirrored from pgquorum.nonce t order by t.lsn desc limit 1), false) as mirrored,
    coalesce(u.last_value in (0, (extract(epoch from n.started) * 1000000)::bigint, pgquorum.server_start_us())
      and n.started is not null, false) as "wasConfirmed"
  from pgquorum.node n, pgquorum.unconfirmed_us u`;

const peerSql = `select n.name, n.number,
    (select max(${reachedSql('p')}) from pgquorum.progress p where p.origin = $1)::text as reached,
    case when not pg_is_in_recovery() then (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text end as "end"
  from pgquorum.node n`;

interface PeerPositions {
  readonly name: string;
  readonly number: number;
  /** How far the peer has applied the WAL of the promoted node. */
  readonly reached: string | null;
  /** The end of the WAL of the peer. */
  readonly end: string | null;
}

/**
 * Returns why a resync is needed. Otherwise returns null, and the peers have adopted the spare number without a resync.
 * If the node then fails to switch to the spare number, it finds its old number retired, and is resynced like a
 * restored node.
 */
export async function continueAfterPromotion(promoted: Promoted): Promise<string | null> {
  const { client, own } = promoted;
  const peers = promoted.peers.filter((peer) => peer !== null);
  const { rows } = await client.query<{ mirrored: boolean; wasConfirmed: boolean }>(ownSql);
  if (!rows[0]!.mirrored)
    return 'its primary lacked synchronous_standby_names or synchronized_standby_slots, or had several standbys';
  if (!rows[0]!.wasConfirmed) return 'an earlier start of the server was not confirmed';
  if (peers.length < promoted.peers.length) return 'not all other nodes answer';
  const fork = await forkOf(promoted);
  if (fork === null) return 'the new timeline does not descend from the old one';
  const positions: PeerPositions[] = [];
  for (const peer of peers) positions.push((await peer.query<PeerPositions>(peerSql, [own.number])).rows[0]!);
  for (const { name, reached, end } of positions) {
    if (end === null) return `${name} is a standby`;
    if (BigInt(reached ?? 0) > fork) return `${name} has read more WAL than the standby had received`;
  }
  for (const { number, end } of positions)
    await client.query('update pgquorum.source set awaited = $2 where origin = $1', [number, end]);
  for (const peer of peers)
    await adoptNumber(peer, { ...own, number: own.spare!, spare: null }, { continues: true });
  return null;
}

/** Returns the LSN at which the current timeline forked from the one stored in pgquorum.node, or null if it did not. */
async function forkOf({ address, own }: Promoted): Promise<bigint | null> {
  const before = parseInt(own.timeline, 16);
  const now = parseInt(own.timeline_now, 16);
  if (now < before) return null;
  const options = { application: 'pgquorum identity', replication: true, answerWithinMs: 10_000 };
  const { rows } = await withConnection(address, options, (client) =>
    client.query<{ content: string }>(`TIMELINE_HISTORY ${now}`),
  );
  const lsn = new RegExp(`^${before}\\t(\\S+)`, 'm').exec(rows[0]!.content)?.[1];
  return lsn === undefined ? null : lsnFromText(lsn);
}

/**
 * Clears pgquorum.source.awaited, so that the node counts for reads again, once it has applied all that its peers had
 * written until the failover.
 */
export async function forgetAwaited(client: pg.Client): Promise<void> {
  await client.query(`update pgquorum.source s set awaited = null where ${hasReachedSql('s', 's.awaited')}`);
}
