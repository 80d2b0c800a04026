/**
 * The table pgquorum.patch_reservation on one node (quorum/writes/patch-reservations.ts has the protocol).
 *
 * Invariant: no node votes both for and against a patch. Rows are only inserted, and each statement here runs after
 * its keys were locked. So a reservation is either visible to a vote, or has seen every write that the vote has seen.
 */
import type pg from 'pg';
import type { Node } from '../../../nodes/index.pg.ts';
import type { CollectionTable } from '../../../tables/definition.ts';
import { generationSql } from '../../../tables/epoch.ts';
import { inVersions } from '../../../tables/key-sql.ts';
import { hasAnyIdSql, hasIdSql } from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { statement, type NamedStatement } from '../../../tables/write-statements.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { int2Array, int8Array, textArray } from '../../../postgres/binary-array.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import { refuseCommitSql, throwIfRefused } from '../../../postgres/refusal.ts';
import type { ExpectedKeys, VersionKeys } from '../port.ts';
import {
  leadMs,
  marginMs,
  ReservationMissed,
  type Grant,
  type Miss,
  type ReservationRequest,
  type Vote,
  type VoteQuery,
  type ReservedItem,
} from '../writes.ts';
import { checkConfirmed } from './read-rows.pg.ts';
import { readExpecting } from './topology-check.pg.ts';
import { raiseEpochs, run, type TransactionOptions } from './write-rows.pg.ts';

/** Generic plans are forced, because the server would plan statements with array parameters on every run. */
const lockStatement = statement(
  `select pgquorum.lock_keys($1, $2), set_config('plan_cache_mode', 'force_generic_plan', true)`,
);

/**
 * These locks have names of their own, so that they wait for no transaction of a user. Taking them is a write, so the
 * commit waits until all that the transaction has read is on disk.
 */
const lockKeys = (client: pg.PoolClient, table: CollectionTable, ids: readonly string[]): Promise<unknown> =>
  run(client, lockStatement, [`reservations/${table.collection}`, textArray([...new Set(ids)])]);

/** The version `v` of the key `u.id`. `offset 0` forces one index lookup for each key. */
const versionSql = (table: CollectionTable): string =>
  `lateral (select v.epoch, v.hlc, v.origin, v.counter, coalesce(v.seen, v.clock) as seen from ${versionTable(table)} v
    where ${hasIdSql(inVersions(table), 'v', 'u.id')} offset 0) v`;

/** The reservations `r` of the key `u.id` that end after `hlc`. */
const openSql = (table: CollectionTable, hlc: string): string =>
  `pgquorum.patch_reservation r where r.collection = ${quoteText(table.collection)} and r.key = u.id collate "C"
    and r.until_ms > coalesce(${hlc}, 0) >> 16`;

/** Those with which another node than `writer` could win against `hlc`. */
const rivalsSql = (table: CollectionTable, writer: string, hlc: string): string =>
  `${openSql(table, hlc)} and r.writer <> ${writer}`;

/** `Grant.generation`. The condition `> 0` selects a partial index. */
const rivalGenerationSql = (table: CollectionTable, writer: string): string =>
  `(select coalesce(max(r.generation), 0) from pgquorum.patch_reservation r
    where r.collection = ${quoteText(table.collection)} and r.key = u.id collate "C" and r.writer <> ${writer}
      and r.generation > 0 and r.generation > coalesce(${generationSql}, 0))`;

/** `values` has the last three columns. */
const insertSql = (table: CollectionTable, values: string): string =>
  `insert into pgquorum.patch_reservation
      (collection, key, writer, leads, until_ms, seen, is_claim, is_locking, generation)
    select ${quoteText(table.collection)}, k.id, $2::smallint, $3::boolean, k.until_ms, k.seen, ${values} from keys k`;

/** `reserve` lists the parameters. */
const reserveStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `with keys as (
       select u.id, coalesce(v.seen, '{}') as seen, rival.leader, coalesce(rival.until_ms, 0) as not_before_ms,
         greatest($4::bigint, rival.until_ms + ${marginMs}, (v.hlc >> 16) + ${marginMs}) as until_ms,
         (select case when r.writer = any ($6::smallint[]) then r.writer end from ${openSql(table, 'v.hlc')}
           and r.is_claim order by r.until_ms desc limit 1) as claimant,
         ${rivalGenerationSql(table, '$2::smallint')} as generation
       from unnest($1::text[]) u(id) left join ${versionSql(table)} on true, lateral (
         select max(r.until_ms) as until_ms, max(r.writer) filter (where r.leads and r.writer = any ($5::smallint[])
           and clock_timestamp() - r.at between interval '0' and interval '${leadMs} ms') as leader
         from ${rivalsSql(table, '$2::smallint', 'case when not $10::boolean then v.hlc end')}) rival
     ), stored as (${insertSql(table, '$7::boolean, $8::boolean, $9::integer')}
       where k.leader is null and k.claimant is null)
     select id, leader, claimant, seen, generation, not_before_ms::float8 as "notBeforeMs",
       until_ms::float8 as "untilMs"
     from keys`,
  );

export async function reserve(
  client: pg.PoolClient,
  node: Node,
  { collection: { table }, items, expected }: VersionKeys,
  request: ReservationRequest,
): Promise<Grant[]> {
  const ids = items.map(({ id }) => id);
  const values = [
    textArray(ids),
    request.writer,
    request.leads,
    String(request.untilMs),
    int2Array(request.yieldsTo),
    int2Array(request.yieldsToClaims ?? []),
    request.isClaim ?? false,
    request.isLocking ?? false,
    request.generation ?? 0,
    request.includesEnded ?? false,
  ];
  const [, , grants] = await readExpecting(client, expected, () => [
    checkConfirmed(client, node),
    lockKeys(client, table, ids),
    run<Grant>(client, reserveStatement(table), values),
  ]);
  return grants.rows;
}

/** How a miss stops the transaction. `refuse-commit` is for a commit that is sent together with the writes. */
type OnMiss = 'throw' | 'refuse-commit';

/** Returns the misses. $1: the ids. $2, $3: `writer` and `leads`. $4: `untilMs` of each key. $5: `generation`. */
const useStatement = (table: CollectionTable, onMiss: OnMiss): NamedStatement =>
  statement(
    `with keys as (
       select u.id, u.until_ms, v.seen, v.origin, ${rivalGenerationSql(table, 'v.origin')} as generation,
         case when v.hlc >> 16 >= u.until_ms then v.hlc >> 16 else 0 end as late_ms,
         (select coalesce(max(r.until_ms), 0) from ${rivalsSql(table, 'v.origin', 'v.hlc')}) as not_before_ms
       from unnest($1::text[], $4::bigint[]) u(id, until_ms), ${versionSql(table)}
       where exists (select from ${versionTable(table)} w
         where ${hasIdSql(inVersions(table), 'w', 'u.id')} and ${isWrittenSql('w')} offset 0)
     ), stored as (${insertSql(table, 'false, false, $5::integer')})
     select origin as writer, generation, not_before_ms::float8 as "notBeforeMs", late_ms::float8 as "lateMs"
       ${onMiss === 'throw' ? '' : `, ${refuseCommitSql('the patch has missed its reservation')}`}
     from keys where origin <> $2 or late_ms > 0 or not_before_ms > 0 or generation > 0
     order by greatest(late_ms, not_before_ms) desc`,
  );

const isWrittenSql = (version: string): string => `${version}.xmin = pg_current_xact_id()::xid`;

/**
 * With merged columns, the timestamp of a column decides, and the trigger renews it only if the value changes. But a
 * patch must also win if it has found its value in the row already, because the write of that value may yet lose.
 */
const stampStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `update ${versionTable(table)} v set crdt = jsonb_set(v.crdt, '{columns,set}', (v.crdt #> '{columns,set}') || (
       select jsonb_object_agg(c.name, concat(v.origin, '.', v.counter, '.', v.hlc)) from unnest($2::text[]) c(name)))
     where ${hasAnyIdSql(inVersions(table), 'v')} and ${isWrittenSql('v')} and v.crdt #> '{columns,set}' is not null`,
  );

/** Gives the columns of patched rows the timestamps of their versions. */
export const stampColumns = (
  { client, table }: TransactionOptions,
  ids: readonly string[],
  columns: readonly string[],
): Promise<unknown> | false =>
  columns.length > 0 && run(client, stampStatement(table), [textArray(ids), textArray(columns)]);

/**
 * Call this on the writer, after the rows of one request are patched. It stores the reservations there too, and stops
 * the transaction unless the writer itself votes for the patches. `mergedColumns` lists the patched columns if the
 * table merges its columns.
 */
export async function useReservations(
  options: TransactionOptions,
  items: readonly ReservedItem[],
  { mergedColumns, onMiss }: { readonly mergedColumns: readonly string[]; readonly onMiss: OnMiss },
): Promise<void> {
  if (items[0]?.reservation === undefined) return;
  const { client, table } = options;
  const { writer, leads, generation = 0 } = items[0].reservation;
  const ids = items.map(({ id }) => id);
  const ends = int8Array(items.map(({ reservation }) => reservation!.untilMs));
  const checked = awaitAll([
    stampColumns(options, ids, mergedColumns),
    raiseEpochs(options, ids, generation),
    lockKeys(client, table, ids),
    run<Miss>(client, useStatement(table, onMiss), [textArray(ids), writer, leads, ends, generation]),
  ]).then(([, , , misses]) => misses);
  if (onMiss === 'refuse-commit') return throwIfRefused(checked);
  const [miss] = (await checked).rows;
  if (miss !== undefined) throw new ReservationMissed(miss);
}

const coversSql = (clock: string): string =>
  `coalesce((${clock} ->> u.origin::text)::bigint, 0) >= u.counter`;

/** For pgquorum.wait_for_writes. */
const arrivalStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select not bool_and(${coversSql('v.seen')}), null::boolean, null::jsonb
     from unnest($1::text[], $2::smallint[], $3::bigint[], $4::uuid[]) u(id, origin, counter, request)
     left join ${versionSql(table)} on true`,
  );

const waitStatement = statement(
  `select from pgquorum.wait_for_writes($4, $1, $2, $3, null, clock_timestamp() + $5 * interval '1 ms')`,
);

const opposingSql = (table: CollectionTable): string =>
  `${rivalsSql(table, 'u.origin', 'patch.hlc')} and not (r.is_locking and u.id = any ($6::text[]))`;

/**
 * $1 to $4: the ids, dots and hlcs of the patches. An unknown hlc counts as the lowest. $5: their request. $6: the ids
 * of those with `isLocking`.
 */
const voteStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select case
       when exists (select from pgquorum.request_record r,
         jsonb_to_recordset(r.content::jsonb) k(id text, origin smallint)
         where r.request = $5::uuid and r.kind = 'unchanged' and k.id = u.id and k.origin is not null) then 'sealed'
       when not ${coversSql('v.seen')} then 'absent'
       when exists (select from ${opposingSql(table)}
         and r.seen is not null and not ${coversSql('r.seen')} offset 0) then 'against'
       when exists (select from ${opposingSql(table)} and r.seen is null offset 0) then 'unsure'
       else 'for' end as vote
     from unnest($1::text[], $2::smallint[], $3::bigint[], $4::bigint[])
       with ordinality u(id, origin, counter, hlc, place)
     left join ${versionSql(table)} on true, lateral (
       select coalesce(nullif(u.hlc, 0), case when (v.origin, v.counter) = (u.origin, u.counter) then v.hlc end, (
         select r.hlc from pgquorum.request r where r.collection = ${quoteText(table.collection)}
           and r.key = u.id collate "C" and r.request = $5 and r.origin = u.origin and r.counter = u.counter)) as hlc
       offset 0) patch
     order by u.place`,
  );

export async function readVotes(
  client: pg.PoolClient,
  node: Node,
  { collection, expected }: ExpectedKeys,
  { request, patches, waitMs }: VoteQuery,
): Promise<Vote[]> {
  const { table } = collection;
  const ids = patches.map(({ id }) => id);
  const dots = [
    textArray(ids),
    int2Array(patches.map(({ dot }) => dot.origin)),
    int8Array(patches.map(({ dot }) => dot.counter)),
  ];
  const hlcs = int8Array(patches.map(({ hlc }) => BigInt(hlc ?? 0)));
  const locking = textArray(patches.filter(({ isLocking }) => isLocking).map(({ id }) => id));
  const arrival = arrivalStatement(table);
  const [, , [, , votes]] = await awaitAll([
    // This run prepares the statement that the wait repeats.
    waitMs > 0 && run(client, arrival, [...dots, null]),
    waitMs > 0 && run(client, waitStatement, [...dots, arrival.name, waitMs]),
    readExpecting(client, expected, () => [
      checkConfirmed(client, node),
      lockKeys(client, table, ids),
      run<{ vote: Vote }>(client, voteStatement(table), [...dots, hlcs, request, locking]),
    ]),
  ]);
  return votes.rows.map(({ vote }) => vote);
}
