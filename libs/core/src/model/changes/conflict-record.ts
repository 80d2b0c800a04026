/**
 * Converts conflict records between their table, the WAL and memory. In JSON, a bigint is a text, because a JSON number
 * would lose its last digits. Pure.
 */
import { createHash } from 'node:crypto';
import type { Clock } from '../clocks/clock.ts';
import { dotText, type Dot, type HlcValue, type NodeNumber } from '../clocks/dot.ts';
import { ownColumns } from '../columns/state.ts';
import type { CrdtState } from '../crdt/state.ts';
import { versionFrom, type ShardNumber, type Version } from '../versioning/version.ts';
import { keyText, type ConflictChange, type ConflictRecord, type ConflictState } from './change.ts';

/** A record as JSON: column name of pgquorum.conflict -> value. Bigints are texts. */
export interface ConflictJson {
  id: string;
  collection: string;
  key: string;
  key_texts: string[];
  shard: number;
  kind: ConflictRecord['kind'];
  loser_epoch: string;
  loser_hlc: string;
  loser_origin: number;
  loser_counter: string;
  loser_clock: Clock;
  loser_deleted: boolean;
  loser_request: string | null;
  loser_crdt: unknown;
  loser_row: unknown;
  winner_hlc: string;
  winner_origin: number;
  winner_counter: string;
  state: ConflictState;
  state_hlc: string;
  state_origin: number;
  decided_by: string;
  reason: string;
}

const plainColumns = [
  'id',
  'collection',
  'key',
  'key_texts',
  'shard',
  'kind',
  'loser_origin',
  'loser_clock',
  'loser_deleted',
  'loser_request',
  'loser_crdt',
  'loser_row',
  'winner_origin',
  'state',
  'state_origin',
  'decided_by',
  'reason',
] as const;
const bigintColumns = [
  'loser_epoch',
  'loser_hlc',
  'loser_counter',
  'winner_hlc',
  'winner_counter',
  'state_hlc',
] as const;
export const conflictColumns: readonly string[] = [...plainColumns, ...bigintColumns];

/** SQL: a row of pgquorum.conflict as ConflictJson. */
export const conflictJsonSql = (alias: string): string =>
  `jsonb_build_object(${[
    ...plainColumns.map((name) => `'${name}', ${alias}.${name}`),
    ...bigintColumns.map((name) => `'${name}', ${alias}.${name}::text`),
  ].join(', ')})`;

/**
 * Like `conflictJsonSql`, but the losing row also has the columns that were added to its table after the conflict
 * (complete-records.pg.ts). For callers that write the row back.
 */
export const completedRecordSql = (alias: string): string =>
  `${conflictJsonSql(alias)} || jsonb_build_object('loser_row', pgquorum.completed_row(${alias}.collection, ` +
  `${alias}.loser_row))`;

/** SQL: whether the definition of a collection names counters or merged columns. */
export const mergesSql = (definition: string): string => `${definition} -> 'conflicts' ?| '{counters,merge}'`;

/**
 * SQL: whether the collection keeps siblings. Siblings are losing versions that stay open until an API call resolves
 * them, even if the key is written again. A node that never received a sibling cannot detect the conflict itself, so
 * the node that records a sibling publishes it. A collection with counters or merged columns counts too: its conflict
 * records stay open after a merge, until a user's write closes them.
 */
export const keepsSiblingsSql = (collection: string): string =>
  `exists (select from pgquorum.collection s where s.name = ${collection}
    and (s.definition -> 'conflicts' ->> 'strategy' = 'vector-clock' or ${mergesSql('s.definition')}))`;

/**
 * SQL: whether a conflict record stays open after a later write has seen its loser. This holds for siblings (see
 * `keepsSiblingsSql`), and for clashes (two rows with the same unique value).
 */
export const outlastsWritesSql = (alias: string): string =>
  `(${alias}.kind = 'clash' or ${keepsSiblingsSql(`${alias}.collection`)})`;

/** The part of a record that decides which of two copies is newer. */
export type RecordState = {
  readonly state: ConflictState;
  readonly stateHlc: bigint;
  readonly stateOrigin: number;
};

const stateRank: Readonly<Record<ConflictState, number>> = {
  open: 0,
  superseded: 1,
  resolved: 2,
  restored: 2,
};

/**
 * SQL condition: the conflict record `next` is newer than its copy `old`. The later state wins (open, then superseded,
 * then resolved or restored). If both are resolved or restored, the greater (hlc, origin) wins.
 */
export const advancesSql = (next: string, old: string): string => {
  const rank = (alias: string) =>
    `(case ${alias}.state when 'open' then 0 when 'superseded' then 1 else 2 end)`;
  return (
    `(${rank(next)} > ${rank(old)} or (${rank(next)} = 2 and ${rank(old)} = 2 and (${next}.state_hlc, ` +
    `${next}.state_origin) > (${old}.state_hlc, ${old}.state_origin)))`
  );
};

/** The same rule as `advancesSql`, for records in memory. */
export function advances(next: RecordState, old: RecordState): boolean {
  const difference = stateRank[next.state] - stateRank[old.state];
  if (difference !== 0) return difference > 0;
  if (stateRank[next.state] < 2) return false;
  return (
    next.stateHlc > old.stateHlc || (next.stateHlc === old.stateHlc && next.stateOrigin > old.stateOrigin)
  );
}

export function recordFromJson(json: ConflictJson): ConflictRecord {
  return {
    id: json.id,
    collection: json.collection,
    key: json.key_texts,
    shard: json.shard as ShardNumber,
    kind: json.kind,
    loser: versionFrom([json.loser_epoch, json.loser_hlc, json.loser_origin, json.loser_counter], {
      clock: json.loser_clock,
      deleted: json.loser_deleted,
      request: json.loser_request,
      crdt: (json.loser_crdt ?? null) as CrdtState,
    }),
    row: json.loser_row === null ? null : JSON.stringify(json.loser_row),
    winner: {
      dot: { origin: json.winner_origin as NodeNumber, counter: Number(json.winner_counter) },
      hlc: BigInt(json.winner_hlc) as HlcValue,
    },
    state: json.state,
    stateHlc: BigInt(json.state_hlc) as HlcValue,
    stateOrigin: json.state_origin as NodeNumber,
    decidedBy: json.decided_by,
    reason: json.reason,
  };
}

/**
 * Why a write has lost against this winner. If only some columns lost and the others were merged, `lost` lists the
 * columns that lost.
 */
export const decisionOf = (
  winner: Dot,
  lost: readonly string[] | undefined,
): Pick<ConflictRecord, 'decidedBy' | 'reason'> =>
  lost === undefined
    ? { decidedBy: 'lww', reason: `${dotText(winner)} is greater by epoch, time, node and counter` }
    : {
        decidedBy: 'merge',
        reason:
          `a later write has replaced ${lost.join(', ') || 'the start of the counters'}; ` +
          'updates of the rest are merged',
      };

/** Wraps a conflict record in a change, to send it to other nodes. */
export function conflictChange(record: ConflictRecord): ConflictChange {
  const { collection, key, shard } = record;
  return { kind: 'conflict', collection, key, shard, record };
}

export function recordToJson(record: ConflictRecord): ConflictJson {
  return {
    id: record.id,
    collection: record.collection,
    key: keyText(record.key),
    key_texts: [...record.key],
    shard: record.shard,
    kind: record.kind,
    loser_epoch: String(record.loser.epoch),
    loser_hlc: String(record.loser.hlc),
    loser_origin: record.loser.dot.origin,
    loser_counter: String(record.loser.dot.counter),
    loser_clock: record.loser.clock,
    loser_deleted: record.loser.deleted,
    loser_request: record.loser.request,
    loser_crdt: record.loser.crdt ?? null,
    loser_row: record.row === null ? null : (JSON.parse(record.row) as unknown),
    winner_hlc: String(record.winner.hlc),
    winner_origin: record.winner.dot.origin,
    winner_counter: String(record.winner.dot.counter),
    state: record.state,
    state_hlc: String(record.stateHlc),
    state_origin: record.stateOrigin,
    decided_by: record.decidedBy,
    reason: record.reason,
  };
}

/**
 * SQL: sets open conflict records to `superseded`, as a local write does, and publishes their new state. `which` is a
 * further condition, and `collection` is an SQL expression.
 */
export const supersedeOpenSql = (which: string, collection = '$1'): string =>
  `update pgquorum.conflict c set state = 'superseded', state_hlc = pgquorum.now_hlc(), state_origin = n.number,
    applied = false
   from pgquorum.identity n where c.collection = ${collection} and c.state = 'open' and ${which}`;

/**
 * The id of a conflict record. It is derived from the record's collection, key and loser, so that every node gives the
 * same record the same id.
 */
export const conflictId = (collection: string, key: string, loser: Dot): string =>
  uuidOf([collection, key, dotText(loser)]);

/**
 * The id of the record of a version that has lost in a merge. Records with the same id must hold the same loss, because
 * nodes exchange only the state of a record that they both have. With merged columns, the dot does not ensure that: a
 * version loses different columns against different writes, and the restore of a backup merges rows under an existing
 * dot. So the id also depends on the lost columns, and on the writes from which the row has its values.
 */
export function lossId(collection: string, key: string, loser: Version): string {
  const state = ownColumns(loser);
  if (state === undefined) return conflictId(collection, key, loser.dot);
  const stamps = [state.base, ...Object.values(state.set).toSorted()];
  return uuidOf([collection, key, dotText(loser.dot), JSON.stringify([state.lost, stamps])]);
}

/**
 * The closed record of a write that has given way to another try of its request. It has an id of its own, because other
 * nodes may keep the same write as an open sibling.
 */
export const droppedTryRecord = (
  { collection, key, shard }: Pick<ConflictRecord, 'collection' | 'key' | 'shard'>,
  { version, row }: { readonly version: Version; readonly row: string | null },
  { dot, hlc }: Version,
): ConflictRecord => ({
  id: uuidOf([collection, keyText(key), dotText(version.dot), 'try']),
  collection,
  key,
  shard,
  kind: 'replaced',
  loser: version,
  row,
  winner: { dot, hlc },
  state: 'superseded',
  stateHlc: hlc,
  stateOrigin: dot.origin,
  ...decisionOf(dot, undefined),
  reason: `the request of ${dotText(version.dot)} was repeated on another node`,
});

function uuidOf(parts: readonly string[]): string {
  const hex = createHash('sha256').update(parts.join('\0'), 'utf8').digest('hex');
  return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20, 32)}`;
}
