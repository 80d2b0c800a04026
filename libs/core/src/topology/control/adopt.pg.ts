/**
 * Handles a peer that has changed its node number. The old number is marked as retired, and everything that this node
 * stores for it (progress, pauses, parked changes) moves to the new number. The peer may have lost the end of its
 * history, so this node also starts a resync from it. All of this happens in one transaction, and only once.
 */
import type pg from 'pg';
import { transaction } from '../../postgres/transaction.pg.ts';
import { beginResyncWithin } from '../../changelog/index.pg.ts';

export interface PeerIdentity {
  readonly name: string;
  readonly number: number;
  readonly spare: number | null;
  readonly zone: string;
}

/**
 * Returns true if the peer's node number was new and has been adopted. Set `continues` if the peer has lost no writes;
 * then no resync begins.
 */
export async function adoptNumber(
  client: pg.Client,
  peer: PeerIdentity,
  { continues = false } = {},
): Promise<boolean> {
  const { rows } = await client.query<{ known: boolean; initialized: boolean }>(
    `select exists (select from pgquorum.member m where m.number = $1 and not m.spare) as known,
      exists (select from pgquorum.member) as initialized from pgquorum.node n`,
    [peer.number],
  );
  const here = rows[0];
  // A node that has never been a member gets its first rows of pgquorum.member when it is initialized, not in this
  // function.
  if (here === undefined || here.known || !here.initialized) return false;
  const olds = await client.query<{ number: number }>(
    'select number from pgquorum.member where name = $1 and not spare and not retired',
    [peer.name],
  );
  if (olds.rows.length === 0) return false;
  const old = olds.rows.map((row) => row.number);
  await transaction(client, async () => {
    // Another session may have adopted the number meanwhile.
    await client.query('lock table pgquorum.member_lock in exclusive mode');
    const known = await client.query('select from pgquorum.member where number = $1 and not spare', [
      peer.number,
    ]);
    if (known.rowCount !== 0) return;
    await recordNumbers(client, peer);
    for (const table of ['source', 'progress', 'resync', 'pause', 'parked'])
      await client.query(`update pgquorum.${table} set origin = $1 where origin = any($2::smallint[])`, [
        peer.number,
        old,
      ]);
    if (continues) return;
    await client.query('update pgquorum.progress set commit_lsn = null where origin = $1', [peer.number]);
    const sources = await client.query<{ log: string }>('select log from pgquorum.source where origin = $1', [
      peer.number,
    ]);
    for (const { log } of sources.rows)
      await beginResyncWithin(client, {
        origin: peer.number,
        log,
        reason: `${peer.name} has a new number: its database was restored, cloned or promoted`,
        phase: log === 'wal' ? 'noting' : 'copying',
        synced: null,
        again: true,
      });
  });
  return true;
}

/**
 * Records the number of a node, and the spare number that is reserved for it, if any. All other numbers that the node
 * has used are marked as retired.
 */
export async function recordNumbers(
  client: pg.Client,
  { name, number, spare, zone }: PeerIdentity,
): Promise<void> {
  await client.query(
    'update pgquorum.member set retired = true, change = null where name = $1 and number <> $2 and not spare and ' +
      'not retired',
    [name, number],
  );
  await client.query(
    `insert into pgquorum.member (number, name, zone, spare) values ($1, $2, $3, false) on conflict (number) do update
      set spare = false`,
    [number, name, zone],
  );
  if (spare !== null)
    await client.query(
      `insert into pgquorum.member (number, name, zone, spare) values ($1, $2, $3, true) on conflict (number)
        do nothing`,
      [spare, name, zone],
    );
}
