/**
 * Merges the states that two nodes had of a collection, as replication would have. For almost all keys one node has
 * seen all writes of the other, and an SQL statement takes that node's state. Only the keys with concurrent writes pass
 * through `mergeStates`, or through `mergeColumns` if the table has counters or merged columns.
 */
import type pg from 'pg';
import type { CollectionTable } from '#core/tables/definition.ts';
import { inVersions, isVersionOfSql, keyColumnsSql, sameKeySql } from '#core/tables/key-sql.ts';
import { keyPartTextsSql, keyTextSql } from '#core/tables/trigger.ts';
import { keyText, type ConflictRecord } from '#core/model/changes/change.ts';
import {
  advancesSql,
  conflictColumns,
  droppedTryRecord,
  lossId,
  recordToJson,
  decisionOf,
} from '#core/model/changes/conflict-record.ts';
import { type Clock, join } from '#core/model/clocks/clock.ts';
import { dotText, sameDot } from '#core/model/clocks/dot.ts';
import {
  conflictKind,
  droppedTries,
  mergeStates,
  noRequests,
  type KeyState,
} from '#core/model/versioning/merge.ts';
import {
  versionFrom,
  type ShardNumber,
  type Version,
  type VersionFields,
  compareVersions,
} from '#core/model/versioning/version.ts';
import { quoteName, quoteText } from '#core/postgres/identifier.ts';
import { runAll } from '#core/ddl/index.pg.ts';
import type { BackupCollection, DumpPart } from '../format/manifest.ts';
import { mergeRulesOf, mergesColumns } from '#core/tables/conflict-rules.ts';
import { addDecimals } from '#core/model/columns/decimal.ts';
import { asLoser, mergeColumns, sourceIn, type MergeRules } from '#core/model/versioning/merge-columns.ts';
import { ownColumns, withColumns } from '#core/model/columns/state.ts';
import { describeTable } from '#core/postgres/columns.pg.ts';

/** The SQL names of the tables into which the parts of one dump are loaded. */
export type Stage = Readonly<Record<DumpPart, string>>;

interface Sides {
  readonly from: Stage;
  readonly into: Stage;
}

interface Side extends Pick<Version, 'clock' | 'deleted' | 'request' | 'crdt'> {
  readonly fields: VersionFields;
  readonly seen: Clock;
}

interface Concurrent {
  readonly key: string[];
  readonly shard: ShardNumber;
  readonly ours: Side;
  readonly theirs: Side;
  readonly ourRow: string | null;
  readonly theirRow: string | null;
}

/** A small batch, because each key comes with two rows, which may be large. */
const keysAtOnce = 20;
const merged = 'pg_temp.restore_merged';
const taken = 'pg_temp.restore_taken';

const seenSql = (alias: string): string => `coalesce(${alias}.seen, ${alias}.clock)`;
const includesSql = (a: string, b: string): string =>
  `(${seenSql(a)} = ${seenSql(b)} or pgquorum.clock_includes(${seenSql(a)}, ${seenSql(b)}))`;
const orderSql = (alias: string): string =>
  `(${['epoch', 'hlc', 'origin', 'counter'].map((name) => `${alias}.${name}`).join(', ')})`;

export async function mergeStage(
  client: pg.Client,
  collection: BackupCollection,
  sides: Sides,
): Promise<void> {
  const { table, definition, dumps } = collection;
  const { from, into } = sides;
  const versions = inVersions(table);
  const isTaken = (of: CollectionTable): string => `(${keyColumnsSql(of)}) in (select * from ${taken})`;
  const columns = dumps[0]!.rows.columns.map(quoteName).join(', ');
  const conflicts = conflictColumns.join(', ');
  await client.query(`insert into ${into.conflicts} as c (${conflicts}, applied, found_at)
    select ${conflicts}, true, found_at from ${from.conflicts} on conflict (id) do update
    set state = excluded.state, state_hlc = excluded.state_hlc, state_origin = excluded.state_origin,
      decided_by = excluded.decided_by, reason = excluded.reason where ${advancesSql('excluded', 'c')}`);
  await mergeConcurrent(client, collection, sides);
  await runAll(client, [
    // Take the state of `from` if its version is greater, or if it has seen more. The second test is needed because
    // operations on CRDT fields add to `seen` without changing the version.
    `create table ${taken} as select ${keyColumnsSql(versions, 'f.')} from ${from.versions} f
      left join ${into.versions} v on ${sameKeySql(versions, 'v', 'f')} where v.hlc is null
      or ${orderSql('f')} > ${orderSql('v')} or ${includesSql('f', 'v')} and not ${includesSql('v', 'f')}`,
    `delete from ${into.rows} where ${isTaken(table)}`,
    `delete from ${into.versions} where ${isTaken(versions)}`,
    `insert into ${into.rows} (${columns}) overriding system value select ${columns} from ${from.rows}
      where ${isTaken(table)}`,
    `insert into ${into.versions} select * from ${from.versions} where ${isTaken(versions)}`,
    `update ${into.versions} v set seen = nullif(m.seen, v.clock), crdt = m.crdt, deleted = m.deleted
      from ${merged} m where m.key = ${keyTextSql(versions, 'v.')}`,
    ...(await mergedRowsSql(client, collection, into)),
    ...(['requests', 'unfolded'] as const).map(
      (part) => `insert into ${into[part]} select * from ${from[part]}`,
    ),
    `drop table ${taken}, ${merged}`,
  ]);
  if (definition.conflicts.strategy !== 'vector-clock' && !mergesColumns(definition.conflicts))
    await client.query(`update ${into.conflicts} c set state = 'superseded', state_hlc = v.hlc, state_origin = v.origin
      from ${into.versions} v where c.state = 'open' and c.kind <> 'clash' and c.key = ${keyTextSql(versions, 'v.')}
      and (v.clock ->> c.loser_origin::text)::bigint >= c.loser_counter`);
}

const valueColumns = ({ table, dumps }: BackupCollection): string[] =>
  dumps[0]!.rows.columns.filter((column) => !table.key.some(({ name }) => name === column));

/** Replaces rows by their merges. A merge may be a row although the greater version is a tombstone, or the reverse. */
async function mergedRowsSql(
  client: pg.Client,
  collection: BackupCollection,
  into: Stage,
): Promise<string[]> {
  if (!mergesColumns(collection.definition.conflicts)) return [];
  const described = await describeTable(client, into.rows, ['name', 'type']);
  const columns = described.filter(({ name }) => collection.dumps[0]!.rows.columns.includes(name));
  const values = columns.map(({ name, type }) => `(m.row ->> ${quoteText(name)})::${type}`);
  return [
    `delete from ${into.rows} r using ${merged} m
      where (m.deleted or m.row is not null) and m.key = ${keyTextSql(collection.table, 'r.')}`,
    `insert into ${into.rows} (${columns.map(({ name }) => quoteName(name)).join(', ')}) overriding system value
      select ${values.join(', ')} from ${merged} m where m.row is not null`,
  ];
}

function concurrentSql({ table, dumps }: BackupCollection, { from, into }: Sides): string {
  const side = (v: string): string => `jsonb_build_object('fields', jsonb_build_array(${v}.epoch::text,
    ${v}.hlc::text, ${v}.origin, ${v}.counter::text), 'clock', ${v}.clock, 'seen', ${seenSql(v)},
    'deleted', ${v}.deleted, 'request', ${v}.request, 'crdt', ${v}.crdt)`;
  const { columns } = dumps[0]!.rows;
  const row = (rows: string): string => `(select jsonb_object(array[${columns.map(quoteText).join(', ')}],
    array[${columns.map((name) => `r.${quoteName(name)}::text collate "C"`).join(', ')}])::text
    from ${rows} r where ${isVersionOfSql(table, 'v', 'r')})`;
  const key = keyPartTextsSql(inVersions(table), 'v.');
  return `select jsonb_build_array(${key}) as key, v.shard, ${side('v')} as ours, ${side('f')} as theirs,
      ${row(into.rows)} as "ourRow", ${row(from.rows)} as "theirRow"
    from ${into.versions} v join ${from.versions} f on ${sameKeySql(inVersions(table), 'v', 'f')}
    where not ${includesSql('v', 'f')} and not ${includesSql('f', 'v')}`;
}

/**
 * The state of a key, without the losers of its open conflicts. They are not needed: a loser never wins a merge, and
 * `mergeStage` has already merged the conflict records.
 */
const stateOf = (side: Side, row: string | null): KeyState<string | null> => ({
  winner: { version: versionFrom(side.fields, side), row },
  seen: side.seen,
  losers: [],
});

/**
 * Merges the keys with concurrent writes, and records the new losers. Stores `seen` and the CRDT fields of each key in
 * the table `merged`.
 */
async function mergeConcurrent(client: pg.Client, collection: BackupCollection, sides: Sides): Promise<void> {
  const columns = conflictColumns.join(', ');
  await client.query(
    `create table ${merged} (key text collate "C", seen jsonb, crdt jsonb, deleted boolean, row jsonb)`,
  );
  await client.query(`declare restore_concurrent no scroll cursor for ${concurrentSql(collection, sides)}`);
  for (;;) {
    const { rows } = await client.query<Concurrent>(`fetch ${keysAtOnce} from restore_concurrent`);
    if (rows.length === 0) break;
    const results = rows.map((row) => mergeKey(collection, row));
    await client.query(`insert into ${merged} select * from jsonb_populate_recordset(null::${merged}, $1)`, [
      JSON.stringify(results.map(({ state }) => state)),
    ]);
    await client.query(
      `insert into ${sides.into.conflicts} (${columns}, applied) select ${columns}, true
       from jsonb_populate_recordset(null::pgquorum.conflict, $1) on conflict do nothing`,
      [JSON.stringify(results.flatMap(({ records }) => records.map(recordToJson)))],
    );
  }
  await client.query('close restore_concurrent');
}

type Outcome = KeyState<string | null> & { readonly row?: Record<string, string | null> };

/**
 * Merges two rows column by column. The result keeps the dot of the greater version, because the merge is not a write
 * of any node. Only `seen` distinguishes the result from that version.
 */
function mergeRows(collection: BackupCollection, rules: MergeRules, states: readonly Outcome[]): Outcome {
  const sides = states
    .map(({ winner, seen }) => ({ ...winner!, seen }))
    .toSorted((a, b) => compareVersions(b.version, a.version));
  const columns = valueColumns(collection);
  const merge = mergeColumns(
    sides.map(({ version, seen }) => ({ ...version, clock: seen })),
    columns,
    rules,
  );
  const winner = sides[0]!;
  const seen = join(winner.seen, sides[1]!.seen);
  const losers = [...merge.conflicts].map(([at, lost]) => ({
    ...sides[at]!,
    version: asLoser(sides[at]!.version, lost),
  }));
  if (!merge.isNew) return { winner, seen, losers };
  const { deleted } = sides[merge.from]!.version;
  const dot = dotText(winner.version.dot);
  const crdt = withColumns(null, { ...merge.state, of: dot, merged: dot });
  const state = { winner: { ...winner, version: { ...winner.version, deleted, crdt } }, seen, losers };
  if (deleted) return state;
  const rows = sides.map(({ row }) => JSON.parse(row ?? '{}') as NonNullable<Outcome['row']>);
  const valueOf = (name: string): string | null => {
    const value = rows[sourceIn(merge, name)]![name] ?? null;
    const amount = merge.amounts.get(name);
    return value === null || amount === undefined ? value : addDecimals(value, amount);
  };
  const values = Object.fromEntries(columns.map((name) => [name, valueOf(name)]));
  return { ...state, row: { ...rows[merge.from], ...values } };
}

function mergeKey(backup: BackupCollection, { key, shard, ours, theirs, ourRow, theirRow }: Concurrent) {
  const { name: collection, definition, ties = [] } = backup;
  const rules = mergeRulesOf(definition.conflicts, {
    ties,
    updatedAt: definition.attached?.updatedAt ?? null,
  });
  const sides = [stateOf(ours, ourRow), stateOf(theirs, theirRow)] as const;
  const { winner, seen, losers, row }: Outcome =
    rules === null ? mergeStates(...sides) : mergeRows(backup, rules, sides);
  const { dot, hlc, crdt, deleted } = winner!.version;
  const records = losers
    .filter(({ version }) => rules !== null || !sameDot(version.dot, dot))
    .map(({ version, row }): ConflictRecord => ({
      id: lossId(collection, keyText(key), version),
      collection,
      key,
      shard,
      kind: conflictKind(winner!.version, version),
      loser: version,
      row,
      winner: { dot, hlc },
      state: 'open',
      stateHlc: hlc,
      stateOrigin: dot.origin,
      ...decisionOf(dot, ownColumns(version)?.lost),
    }));
  // A try of a patch keeps the values of earlier writes, which the other try may lack.
  if (rules === null && ourRow !== theirRow)
    for (const dropped of droppedTries(...sides, noRequests))
      records.push(droppedTryRecord({ collection, key, shard }, dropped, winner!.version));
  return { state: { key: keyText(key), seen, crdt, deleted, row }, records };
}
