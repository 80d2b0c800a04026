/**
 * Gives a node a new node number, because its database has another history than the other nodes remember, for example
 * after a restore.
 *
 * Invariants and their reasons:
 * - Only one history uses a node number. The node takes its spare number, which was never used for writes. A number
 *   that any node has seen in use is not taken. If there is no unused spare number, the cluster decides on a new one.
 * - After a server start, edges read nothing until the peers have confirmed the database. So the unconfirmed writes,
 *   made since that start, have not left the node, and can get dots of the new number. The renumbering first waits for
 *   open transactions that use the old number. All other writes keep their dots, because other nodes have them: writes
 *   of a confirmed server, and writes that reached a standby before its promotion. The counters show which writes are
 *   unconfirmed.
 * - The clocks of the unconfirmed writes also contain the old number. These entries are removed, because it is no
 *   longer known which writes they refer to. Then a version that such a write replaced becomes a conflict record and is
 *   not lost.
 * - All edges into the node begin with a resync, so that the node gets back from the others what it has lost. Only a
 *   promoted standby that has lost nothing needs none (promoted.pg.ts).
 *
 * Each step may be repeated. pgquorum.node.former holds the old number until all steps are done.
 */
import type pg from 'pg';
import { beginResyncWithin, confirmedSql } from '../../changelog/index.pg.ts';
import { listCollections } from '../../tables/catalog.pg.ts';
import type { CollectionTable } from '../../tables/definition.ts';
import { inVersions, keyColumnsSql, sameKeySql } from '../../tables/key-sql.ts';
import { versionTable } from '../../tables/trigger.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { emitEvent } from '../../jobs/events/log.pg.ts';
import { waitForRunningTransactions, withWaitSql } from '../../replication/index.pg.ts';
import { recordNumbers, type PeerIdentity } from '../../topology/index.pg.ts';
import { renumberOperations } from './renumber-fields.pg.ts';
import { identifierSql, timelineSql } from './upgraded.pg.ts';
import { wallClockText } from '../../platform/runtime.ts';

export interface RenumberingOptions {
  /** A number that was never used for writes. */
  readonly number: number;
  /** All numbers of this node that its peers know. */
  readonly former: readonly number[];
  readonly reason: string;
  /** True if the database has lost no commit that another node has. */
  readonly isComplete?: boolean;
  /** True if the positions in all change logs stay valid, so no resync follows. */
  readonly continues?: boolean;
}

/** Switches to the new number. All later writes use it. */
export async function startRenumbering(
  client: pg.Client,
  own: PeerIdentity,
  { number, former, reason, isComplete = false, continues = false }: RenumberingOptions,
): Promise<void> {
  await transaction(client, async () => {
    // Lock in the same order as `adoptMembers`, which may run on a restored node at the same time.
    await client.query('lock table pgquorum.member_lock in exclusive mode');
    const { rows } = await client.query<{ confirmed: boolean }>(
      `select ${confirmedSql} as confirmed from pgquorum.node n where n.number = $1 and n.former is null for update`,
      [own.number],
    );
    if (rows.length === 0) throw new PgquorumError('not_ready', 'the node is already taking a new number');
    // Clear the preparation for pg_upgrade: the database may be a copy that was made while the node was prepared. The
    // resync creates the slots that the preparation has dropped.
    await client.query('update pgquorum.node set pg_upgrade = null');
    // Record the counter at which the unconfirmed writes begin, unless a write has already recorded it. A confirmed
    // server has no unconfirmed writes.
    await client.query(
      rows[0]!.confirmed
        ? `select setval('pgquorum.unconfirmed_dot', 9223372036854775807),
          setval('pgquorum.unconfirmed_us', pgquorum.server_start_us())`
        : 'select pgquorum.unconfirmed_number(n.number, n.number, n.timeline, n.started) from pgquorum.node n',
    );
    await client.query(
      `update pgquorum.node set former = number, former_spare = spare, number = $1, spare = null, started = null,
         identity_problem = $2, continues = $3, timeline = ${timelineSql},
         system_identifier = ${identifierSql}`,
      [number, reason, continues],
    );
    await client.query(
      'insert into pgquorum.heartbeat (number, at) values ($1, clock_timestamp()) on conflict do nothing',
      [number],
    );
    // Store all numbers under which the peers know this node as its retired numbers. The resync brings back its lost
    // writes under these numbers, and they must count as the node's own writes.
    await client.query(
      `insert into pgquorum.member (number, name, zone, spare, retired) select distinct u.number, $2, $3, false, true
        from unnest($1::smallint[]) u(number)
       on conflict (number) do update set spare = false, retired = true`,
      [former, own.name, own.zone],
    );
    // The LSNs of the nonces may belong to another WAL. Move them before all future ones, and keep their order.
    await client.query('update pgquorum.nonce set lsn = lsn - (select max(lsn) from pgquorum.nonce)');
    await recordNumbers(client, { ...own, number, spare: null });
    if (!isComplete)
      await client.query('update pgquorum.member set lost_at = $2 where number = $1', [
        own.number,
        wallClockText(),
      ]);
    await emitEvent(client, 'resync', {
      replica: number,
      former: own.number,
      happened: 'renumbered',
      reason,
    });
  });
}

/** Gives unconfirmed writes dots of the new number. Then starts a resync from all peers, if one is needed. */
export async function finishRenumbering(
  client: pg.Client,
  signal: AbortSignal,
  adoptFromPeers: () => Promise<void>,
): Promise<void> {
  // Older snapshots still show the former number, and `waitForRunningTransactions` does not wait for transactions that
  // have not written yet. So fill the cache first: writes read the new node number from the cache, whatever their
  // snapshot is.
  await client.query('select pgquorum.fill_number_cache()');
  await waitForTransactions(client, signal);
  for (const { table } of await listCollections(client)) await renumberOperations(client, table);
  const { continues } = (await client.query<{ continues: boolean }>('select continues from pgquorum.node'))
    .rows[0]!;
  if (!continues) await recoverHistory(client, adoptFromPeers);
  await endRenumbering(client, continues);
}

async function recoverHistory(client: pg.Client, adoptFromPeers: () => Promise<void>): Promise<void> {
  const { rows } = await client.query<{
    problem: string | null;
    dot: string;
    numbers: number[];
  }>(
    `select n.identity_problem as problem, d.last_value::text as dot,
       array_remove(array[n.former, nullif(n.former_spare, n.number)], null) as numbers
     from pgquorum.node n, pgquorum.unconfirmed_dot d`,
  );
  const { problem, dot, numbers } = rows[0]!;
  for (const { table } of await listCollections(client))
    await client.query(restampSql(table), [numbers, dot]);
  // Deleting the rows that the peers have purged is safe only now: the unconfirmed writes have new dots, which no purge
  // horizon covers.
  await adoptFromPeers();
  const reason = problem ?? 'the node has a new number';
  await transaction(client, async () => {
    // Edges that were opened after the backup are resynced too, because they must also bring back lost writes.
    const fresh = await client.query<{ origin: number }>(
      `update pgquorum.source set state = 'ready' where log <> 'capture' and state = 'creating' returning origin`,
    );
    const sources = await client.query<{ origin: number; log: string }>(
      'select origin, log from pgquorum.full_source',
    );
    for (const { origin, log } of sources.rows)
      await beginResyncWithin(client, {
        origin,
        log,
        reason,
        // Positions in a topic stay valid, even if the node was restored.
        phase: log === 'wal' || fresh.rows.some((row) => row.origin === origin) ? 'noting' : 'copying',
        synced: null,
        again: true,
        wentBack: true,
      });
  });
}

async function endRenumbering(client: pg.Client, continues: boolean): Promise<void> {
  await transaction(client, async () => {
    // A process that started in the meantime may have created a source for the new number.
    for (const table of ['progress', 'source'])
      await client.query(
        `delete from pgquorum.${table} t using pgquorum.node n where t.log = 'capture' and t.origin = n.number
           and exists (select from pgquorum.source s where s.log = 'capture' and s.origin = n.former)`,
      );
    for (const table of ['source', 'progress'])
      await client.query(
        `update pgquorum.${table} t set origin = n.number from pgquorum.node n where t.log = 'capture'
          and t.origin = n.former`,
      );
    if (!continues) await client.query(`update pgquorum.source set state = 'creating' where log = 'capture'`);
    await client.query(`select setval('pgquorum.unconfirmed_us', pgquorum.server_start_us())`);
    await client.query(
      'update pgquorum.node set former = null, identity_problem = null, started = pg_postmaster_start_time()',
    );
  });
}

/** Waits for the transactions that are running now. Meanwhile the health report names them. */
async function waitForTransactions(client: pg.Client, signal: AbortSignal): Promise<void> {
  const [node] = (await client.query<{ name: string }>('select name from pgquorum.node')).rows;
  const onWaiting = async (what: string | null): Promise<void> => {
    await client.query(
      `update pgquorum.node set identity_problem = ${withWaitSql('identity_problem', '$1')}`,
      [what],
    );
  };
  await waitForRunningTransactions(client, signal, { node: node!, onWaiting });
  await onWaiting(null);
}

/**
 * SQL: gives the unconfirmed writes dots of the new number. Parameters:
 * - $1: the numbers of these writes. A promoted standby has written under its spare number, which may have been used
 *   before.
 * - $2: the last counter before these writes.
 *
 * Writes of the lost history also have later counters, but the node has refused them so far (unconfirmed.pg.ts). An
 * update under the new number carries the clock, columns and increments of the unconfirmed writes before it, so it gets
 * a new dot too.
 */
function restampSql(table: CollectionTable): string {
  const version = versionTable(table);
  const keys = keyColumnsSql(inVersions(table), 'v.');
  const same = sameKeySql(inVersions(table), 'v', 'd');
  const known = (clock: string): string =>
    `(v.${clock} - array(select e.key from jsonb_each_text(v.${clock}) e where e.key = any($1::smallint[]::text[])
      and e.value::bigint > $2::bigint))`;
  // An insert replaces all incarnations of CRDT fields, so at most one comes from an unconfirmed insert.
  const incarnation = `select i.name from jsonb_object_keys(v.crdt) i (name)
    where split_part(i.name, '.', 1) = any($1::smallint[]::text[])
      and nullif(split_part(i.name, '.', 2), '')::bigint > $2::bigint limit 1`;
  return `with locked as materialized (
      select ${keys} from ${version} v where (v.origin = any($1::smallint[]) and v.counter > $2::bigint
        or v.origin = (select n.number from pgquorum.node n) and v.clock <> ${known('clock')})
      order by ${keys} for update
    ), d as materialized (select l.*, nextval('pgquorum.dot') as __drawn from locked l)
    update ${version} v set origin = n.number, counter = d.__drawn, applied = false,
      clock = ${known('clock')} || jsonb_build_object(n.number, d.__drawn),
      seen = ${known('seen')} || jsonb_build_object(n.number, d.__drawn),
      crdt = case when v.crdt ? (${incarnation}) then (v.crdt - (${incarnation})) ||
      jsonb_build_object(n.number || '.' || d.__drawn, v.crdt -> (${incarnation})) else pgquorum.renumbered_columns(
        v.crdt, v.origin, v.counter, $1::smallint[], $2::bigint, n.number, d.__drawn) end
    from d, pgquorum.node n where ${same}`;
}
