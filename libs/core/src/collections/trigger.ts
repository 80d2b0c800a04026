/**
 * The trigger functions that give a version to every write of any SQL client, as SQL text. Pure.
 *
 * Invariant: after a statement, every key that it touched has one version with a new dot (the id of a write: node
 * number and counter). The clock of that version covers all that this node has seen of the key. One statement per
 * trigger does this for all keys at once. The reasons for the form of that statement:
 * - It uses distinct keys. Cascades can put one key twice into a transition table, and an updated key is in both the
 *   old and the new one.
 * - `deleted` depends on whether the table has the row, never on the kind of trigger. Writable CTEs and users' triggers
 *   fire in unexpected orders.
 * - It locks keys in key order, and rows before versions. Replication takes the locks in the same order when it applies
 *   changes.
 * - It uses no NOTIFY and no temporary table, because PREPARE TRANSACTION refuses both.
 * - The triggers are AFTER triggers. A BEFORE trigger would give a version to an `on conflict do nothing` that changes
 *   nothing.
 *
 * The functions are also written for speed (bench/trigger-cost.bench.ts). An upsert of one row calls two of these
 * functions, and each statement inside a function costs as much as writing a row. So there are few statements, and none
 * of them collects results. The function itself checks whether replication is writing. A WHEN clause on the trigger
 * could check that too, but would be parsed again by every statement of the user, which took 4 us per trigger, a fifth
 * of the total. Sessions cache the plans. A plan may be made while the table is empty, when a sequential scan looks
 * cheapest. So sequential scans are off, and the sub-selects are written so that they can be neither hashed nor joined.
 */
import {
  inVersions,
  isVersionOfSql,
  keyColumnsSql,
  keyEqualsSql,
  sameKeySql,
  shardOfKeySql,
} from './key-sql.ts';
import { keyFormats, keyPartTextSql } from './key-types.ts';
import {
  changesSql,
  columnsAfterSql,
  isShapeCurrentSql,
  pairedSql,
  type TableShape,
} from './column-changes.ts';
import { mergesColumns, type ConflictRules } from './conflict-rules.ts';
import { type CollectionTable } from './definition.ts';
import { quoteName, quoteTable, quoteText, quoteTextInBody } from '../postgres/identifier.ts';
import { guardStatements, insertingSetting, refuseChangedKey, refuseRenamed } from './guard-trigger.ts';
import { appendStatements, type Generation } from './vector-index.ts';
import { writeStep } from '../model/versioning/derived.ts';
import { queueStatements } from './embedder-sql.ts';

export interface TriggerOptions {
  readonly rules: ConflictRules;
  /** The role as which pgquorum's own sessions log in. */
  readonly ownRole: string;
  /** The generations of the asynchronous vector index on this node. A new collection has none. */
  readonly generations?: readonly Generation[];
  /** The columns of a table with counters or merged columns. Null until renew-triggers.pg.ts has read them. */
  readonly shape?: TableShape | null;
}

export type TriggerEvent = 'insert' | 'update' | 'delete' | 'truncate';
export const triggerEvents: readonly TriggerEvent[] = ['insert', 'update', 'delete', 'truncate'];

export const versionTable = (table: CollectionTable): string =>
  `pgquorum.${quoteName(`version_${table.collection}`)}`;
export const triggerFunctionName = (
  table: Pick<CollectionTable, 'collection'>,
  event: TriggerEvent,
): string => `pgquorum.${quoteName(`bump_${event}_${table.collection}`)}`;

/**
 * The key columns of the version table, for places where SQL allows no alias. Each gets an SQL comment as a prefix, by
 * which pgquorum.follow_rename distinguishes it from a column of the user's table. Elsewhere the alias `v` identifies
 * the columns of the version table.
 */
const versionKeys = (table: CollectionTable): string => keyColumnsSql(inVersions(table), '/* v */');

/**
 * The canonical text of a key. Our own text columns have the collation "C". A column of the user's table may have
 * another collation. Without `collate`, no index would serve a comparison of the two, or Postgres would refuse the
 * comparison.
 */
export const keyTextSql = (table: Pick<CollectionTable, 'key'>, prefix: string): string =>
  `${table.key.length === 1 ? '' : 'pgquorum.key_text'}` +
  `(${keyPartTextsSql(table, prefix, ' collate "C"')})`;

/** The canonical texts of the key's columns, as a list. */
export const keyPartTextsSql = ({ key }: Pick<CollectionTable, 'key'>, prefix: string, suffix = ''): string =>
  key.map(({ name, type }) => keyPartTextSql(type, `${prefix}${quoteName(name)}`) + suffix).join(', ');

/** Selects the keys that the statement touched. */
function touchedKeys(table: CollectionTable, event: TriggerEvent): string {
  const from = (relation: string) => `select ${keyColumnsSql(table)} from ${relation}`;
  switch (event) {
    case 'insert':
      return from('new_rows');
    case 'update':
      return `${from('new_rows')} union ${from('old_rows')}`;
    case 'delete':
      return from('old_rows');
    case 'truncate': {
      const typed = (between: string): string =>
        table.key.map(({ name, type }) => quoteName(name) + between + type).join(', ');
      return from(
        `pgquorum.truncated_rows(tg_relid, ${quoteTextInBody(typed('::'))}) truncated (${typed(' ')})`,
      );
    }
  }
}

function distinctKeysSql(table: CollectionTable, event: TriggerEvent): string {
  const touched = touchedKeys(table, event);
  return event === 'update'
    ? touched
    : `select distinct ${keyColumnsSql(table)} from (${touched}) touched_rows`;
}

export const shardSql = (table: CollectionTable, prefix: string): string =>
  shardOfKeySql(keyTextSql(table, prefix), table);

/**
 * Sets the node number for a write (`__me`), and the lowest hlc that it may get (`__floor`). Both usually come from
 * sequences, which can be read without a query (pgquorum.number_cache, pgquorum.floor). The function reads the tables
 * only if the node number was not confirmed since the server started, or if the server's clock is behind a purge
 * horizon.
 */
const identityStatements = (
  table: CollectionTable,
  ifUnconfirmed: string,
): string => `  __own := pg_sequence_last_value('pgquorum.number_cache');
  if __own >> 16 = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then __me :=
  __own & 65535;
  else select n.number into strict __me from pgquorum.identity n;${ifUnconfirmed} end if;
  __floor := (date_part('epoch', clock_timestamp()) * 1000)::bigint << 16;
  if __floor <= pg_sequence_last_value('pgquorum.floor') then
    select greatest(__floor, (n.floors ->> ${quoteText(table.collection)})::bigint) into __floor from pgquorum.node n;
  end if;
`;

/**
 * The column `epoch` defaults to the collection's epoch. The triggers set a higher epoch only in a leased collection.
 */
const versionColumns = ({ isLeased }: CollectionTable): string =>
  `${isLeased ? 'epoch, ' : ''}hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt`;
const writerEpoch = (shard: string): string => `(__epochs ->> (${shard})::text)::bigint`;
const firstEpoch = ({ isLeased }: CollectionTable, shard: string): string =>
  isLeased ? `${writerEpoch(shard)}, ` : '';
/** Refuses to replace a version with a higher epoch: the shard has a newer writer that this node does not know yet. */
const setEpoch = ({ isLeased, collection }: CollectionTable): string =>
  isLeased
    ? `epoch = case when v.epoch <= ${writerEpoch('v.shard')} then ${writerEpoch('v.shard')}
      else pgquorum.refuse_old_writer(${quoteText(collection)}, v.shard) end, `
    : '';

/**
 * SQL: whether a key has no row now. The functions run as the owner of the table. If the owner does not see a row that
 * was just written, the row was either deleted again, or forced row-level security hides it. Such a write is refused
 * while row-level security is active: if a hidden row counted as deleted, all other nodes would delete it.
 */
function deletedSql(
  table: CollectionTable,
  event: Exclude<TriggerEvent, 'truncate'>,
  match: (row: string) => string,
): string {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const written = event === 'update' ? ` and exists (select from new_rows r where ${match('r')})` : '';
  const absent =
    event === 'delete'
      ? 'true'
      : `case when row_security_active(${quoteText(target)}::regclass)${written} then
        pgquorum.refuse_hidden(${quoteText(table.collection)}) else true end`;
  return `coalesce((select false from ${target} t where ${match('t')}), ${absent})`;
}

/** Local variables of the functions, one for each key column. Attach refuses key columns with names like these. */
const oneNames = (table: CollectionTable): string[] => table.key.map((_, at) => `__key_${at}`);
const oneMatch = (table: CollectionTable, alias: string): string =>
  keyEqualsSql(table, alias, (at) => `__key_${at}`);

/** The CRDT state of a newly inserted row: a new incarnation without any operations (model/crdt/state.ts). */
const newIncarnationSql = (node: string, counter: string): string =>
  `jsonb_build_object(${node} || '.' || ${counter}, '{}'::jsonb)`;

/**
 * SQL: whether this node ever purged a tombstone. The answer is read from a sequence, so that inserts cost nothing
 * extra if nothing was purged.
 */
const anythingPurged = `pg_sequence_last_value('pgquorum.floor') > 1`;

/** The maximum number of open conflicts of one key. */
const siblingsMax = 1000;

const ownClock = (counter: string): string => `jsonb_build_object(__me, ${counter})`;

/**
 * The clock for inserting a row with CRDT fields. The clock covers what this node had seen of the key before the key
 * was purged (model/versioning/local-write.ts has the reason). Evaluate this expression after the transaction has taken
 * a counter from pgquorum.dot: from then on, no tombstone is purged until the transaction ends
 * (replication/purging/horizon.pg.ts).
 */
const clockAfterPurge = (table: CollectionTable, shard: string, counter: string): string =>
  `coalesce((select h.clock from pgquorum.horizon h where h.collection = ${quoteText(table.collection)}
    and h.shard = (${shard}) and h.hlc > 0), '{}') || ${ownClock(counter)}`;

/** Describes the table as if the local variables were its key columns. */
const oneTable = (table: CollectionTable): CollectionTable => ({
  ...table,
  key: table.key.map((column, at) => ({ ...column, name: `__key_${at}` })),
});

/** The shard of the key in the local variables. */
const oneShard = (table: CollectionTable): string => shardSql(oneTable(table), '');

/**
 * Reads two settings. `pgquorum.request` is the id of the request that writes. If several requests share the
 * transaction, it is a JSON object with the request id of each key. Other rows that a foreign key or a trigger changes
 * then get no request id. `pgquorum.least_hlc` is the lowest hlc for the write of a retry
 * (data/writes/earlier-tries.ts).
 */
const readRequest = (table: CollectionTable, event: TriggerEvent): string => `
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __named := nullif(current_setting('pgquorum.request', true), '');
    if __named like '{%' then
      __requests := __named;
      __request := ${event === 'truncate' ? 'null' : `__requests ->> ${keyTextSql(oneTable(table), '')}`};
    else
      __request := __named;
    end if;`;

/** SQL: the id of the request that writes a key, in a statement for many keys. */
const requestOfSql = (table: CollectionTable, prefix: string): string =>
  `case when __requests is null then __request else (__requests ->> ${keyTextSql(table, prefix)})::uuid end`;

/**
 * SQL: the open conflict records of a key. In a collection with merged columns, the triggers must look these records
 * up, because a key may have open conflicts although the column `seen` of its version is null.
 */
const openRecordsSql = (table: CollectionTable, keyed: CollectionTable, prefix: string): string =>
  `pgquorum.conflict c where c.collection = ${quoteText(table.collection)} and c.state = 'open'
    and c.key = ${keyTextSql(keyed, prefix)}`;

/**
 * The fast path for a statement that touches one key, as most do: one plain insert or update writes the version. It
 * writes nothing, and leaves the work to `bulkStatements`, if:
 * - the user's statement touched more than one key;
 * - the written row does not exist any more;
 * - an insert finds a tombstone;
 * - the key has seen more than its version's clock covers (only such keys can have open conflicts);
 * - the sequence pgquorum.dot is behind a counter of this node that the key has already seen;
 * - the table has merged columns (`changes` is set), and either the statement updated the row twice or the key has an
 *   open conflict.
 */
function oneKeyStatement(
  table: CollectionTable,
  event: Exclude<TriggerEvent, 'truncate'>,
  rules: ConflictRules,
  changes?: string,
): string {
  const version = versionTable(table);
  // Selects only the key columns, because any other column may have the name of one of our variables.
  const keys = `(select ${keyColumnsSql(table)} from ${quoteTable({ schema: table.schema, name: table.table })})`;
  const others = `not exists (select from (${touchedKeys(table, event).replace(' union ', ' union all ')}) k
    where not (${oneMatch(table, 'k')}))`;
  if (event === 'insert') {
    const hash = oneShard(table);
    const incarnations = rules.strategy === 'crdt';
    const insert = (
      clock: string,
    ): string => `insert into ${version} (${versionKeys(table)}, ${versionColumns(table)})
    select ${oneNames(table).join(', ')}, ${firstEpoch(table, hash)}__floor, __me,
    __drawn, ${clock}, null, false, false, ${hash}, __request,
      ${incarnations ? newIncarnationSql('__me', '__drawn') : 'null'}
    from ${keys} t where ${oneMatch(table, 't')} and ${others}
    on conflict do nothing`;
    const first = insert(ownClock('__drawn'));
    return incarnations
      ? `if ${anythingPurged} then\n  ${insert(clockAfterPurge(table, hash, '__drawn'))};\n  else\n  ${first};\n  ` +
          'end if'
      : first;
  }
  const row = `${event === 'delete' ? 'not ' : ''}exists (select from ${keys} t where ${oneMatch(table, 't')})`;
  const unchanged =
    (rules.strategy === 'crdt' || changes !== undefined ? ' and not v.deleted' : '') +
    (changes === undefined ? '' : ' and not exists (select from old_rows offset 1)') +
    (mergesColumns(rules)
      ? ` and not exists (select from ${openRecordsSql(table, oneTable(table), '')})`
      : '');
  const columns =
    changes === undefined
      ? ''
      : `,
      crdt = ${columnsAfterSql(`(select jsonb_build_array(${changes}) from old_rows o, new_rows n)`, {
        counter: '__drawn',
        hlc: '__floor',
        request: '__request',
      })}`;
  return `update ${version} v set ${setEpoch(table)}hlc = greatest(__floor, v.hlc + ${writeStep}),
      origin = __me, counter = __drawn,
      clock = v.clock || jsonb_build_object(__me, __drawn), deleted = ${event === 'delete'}, applied = false,
      request = __request${columns}
    where ${oneMatch(inVersions(table), 'v')} and v.seen is null
    and coalesce((v.clock ->> __me::text)::bigint, 0) < __drawn${unchanged}
    and ${row} and ${others}`;
}

/**
 * A write supersedes the open conflicts of its keys, except with the strategy vector-clock. With that strategy,
 * conflicts stay open through any number of writes, until a call resolves them. To limit their number, a key with
 * `siblingsMax` open conflicts accepts no further writes. A conflict over a unique value (a clash) stays open with
 * every strategy.
 */
function handleOpenConflicts(
  table: CollectionTable,
  event: TriggerEvent,
  { rules, ownRole }: TriggerOptions,
): string {
  const seen = `  -- Only what was seen beyond a version's clock can be an open loser of its key.
  if ${
    mergesColumns(rules)
      ? `exists (select from pgquorum.conflict c where c.collection = ${quoteText(table.collection)}
    and c.state = 'open')`
      : `current_setting('pgquorum.seen_more', true) = 'on'`
  } then
    perform set_config('pgquorum.seen_more', 'off', true);`;
  if (rules.strategy === 'vector-clock')
    return `${seen}
    if (session_user <> ${quoteText(ownRole)} or current_setting('pgquorum.revive', true) is distinct from 'on')
    and exists (
      select from (${touchedKeys(table, event)}) k where (select count(*) from (select from pgquorum.conflict c
        where c.collection = ${quoteText(table.collection)} and c.state = 'open' and c.key = ${keyTextSql(table, 'k.')}
        limit ${siblingsMax}) open) = ${siblingsMax}) then
      raise exception 'a row has ${siblingsMax} open conflicts' using errcode = 'PQ031',
      hint = 'Resolve the conflicts before you write the row again.';
    end if;
  end if;`;
  return `${seen}
    update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
    from (${touchedKeys(table, event)}) k
    where c.collection = ${quoteText(table.collection)} and c.state = 'open' and c.key = ${keyTextSql(table, 'k.')}
    and c.kind <> 'clash';
  end if;`;
}

/**
 * Takes new counters from pgquorum.dot for all keys of a statement, if one key has already seen a higher counter of
 * this node.
 */
function redrawCounters(table: CollectionTable, event: TriggerEvent, { strategy }: ConflictRules): string {
  const version = versionTable(table);
  const keys = keyColumnsSql(table);
  const distinctKeys = distinctKeysSql(table, event);
  return `  -- Rare: the sequence was behind what a key had seen of our own counters. Draw again for all keys,
  -- beyond every counter given.
  if current_setting('pgquorum.dot_behind', true) = 'on' then
    perform set_config('pgquorum.dot_behind', 'off', true);
    select max(v.counter) into __highest from ${version} v
    join (${distinctKeys}) k on ${isVersionOfSql(table, 'v', 'k')};
    perform pgquorum.advance_dot(__highest);
    update ${version} v set counter = k.__counter, clock = v.clock || jsonb_build_object(__me, k.__counter)${
      strategy === 'crdt'
        ? `,
      crdt = case when v.crdt ? (__me || '.' || v.counter)
        then ${newIncarnationSql('__me', 'k.__counter')} else v.crdt end`
        : ''
    }
    from (select ${keys}, nextval('pgquorum.dot') as __counter from (${distinctKeys} order by ${keys}) distinct_keys) k
    where ${isVersionOfSql(table, 'v', 'k')};
  end if;
`;
}

/**
 * A branch of a `case` that is never taken. Its condition only serves to call the function that records which writes
 * have lost against concurrent ones. data/writes/lost-writes.ts reads these records.
 */
const recordLostWrites = (table: CollectionTable): string => `
      when not pgquorum.note_lost_writes(${quoteText(table.collection)}, ${keyTextSql(inVersions(table), 'v.')},
      v.clock, v.seen) then null`;

/**
 * The insert in `bulkStatements` uses the column `crdt` to pass the changed columns to its `on conflict` clause. If the
 * key has no version yet, that clause does not run. The value then stays in `crdt` as it is, and describes no version.
 */
const changesAsState = `case when k.__changes is not null then jsonb_build_object('columns', k.__changes) end`;

const setColumns = `,
    crdt = ${columnsAfterSql(`case when not v.deleted then excluded.crdt -> 'columns' end`, {
      counter: 'excluded.counter',
      hlc: 'excluded.hlc',
      request: 'excluded.request',
    })}`;

/** Writes the versions of any number of keys in any state. `changes`: see `changesSql`. */
function bulkStatements(
  table: CollectionTable,
  event: TriggerEvent,
  { rules, ownRole }: TriggerOptions,
  changes?: string,
): string {
  const version = versionTable(table);
  const keys = keyColumnsSql(table);
  // This trigger runs before the truncate. Every row that exists now becomes a tombstone.
  const deleted =
    event === 'truncate' ? 'true' : deletedSql(table, event, (row) => sameKeySql(table, row, 'k'));
  const distinctKeys = changes === undefined ? distinctKeysSql(table, event) : pairedSql(table, changes);
  const incarnations = rules.strategy === 'crdt';
  const inserts = incarnations && (event === 'insert' || event === 'update');
  const clock = inserts
    ? `case when (select ${anythingPurged}) then ${clockAfterPurge(table, shardSql(table, 'k.'), 'k.__counter')} else
      ${ownClock('k.__counter')} end`
    : ownClock('k.__counter');
  const seenOwn = `coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)`;
  const carried = changes === undefined ? '' : ', __changes';
  const state =
    changes !== undefined ? changesAsState : incarnations ? newIncarnationSql('__me', 'k.__counter') : 'null';
  return `  insert into ${version} as v (${versionKeys(table)}, ${versionColumns(table)})
  select ${keyColumnsSql(table, 'k.')},
  ${firstEpoch(table, shardSql(table, 'k.'))}
  __floor, __me, k.__counter, ${clock}, null,
  ${deleted}, false,
    ${shardSql(table, 'k.')}, ${requestOfSql(table, 'k.')}, ${state}
  from (select ${keys}${carried}, nextval('pgquorum.dot') as __counter
    from (${distinctKeys} order by ${keys}) distinct_keys) k
  on conflict (${versionKeys(table)}) do update set
    ${setEpoch(table)}hlc = greatest(excluded.hlc, v.hlc + ${writeStep}),
    origin = __me,
    counter = case
      when excluded.counter > ${seenOwn} then excluded.counter
      when set_config('pgquorum.dot_behind', 'on', true) = 'on' then ${seenOwn} + 1 end,
    clock = coalesce(v.seen, v.clock) || ${inserts ? ownClock('excluded.counter') : 'excluded.clock'},
    seen = case when v.seen is null then null${recordLostWrites(table)}
      when set_config('pgquorum.seen_more', 'on', true) is null then v.seen end,
    deleted = excluded.deleted, applied = false, request = excluded.request${
      // An insert over a tombstone starts a new incarnation of the row. It replaces all incarnations that this node has
      // seen, unless the insert restores the deleted row.
      incarnations
        ? `,
    crdt = case when v.deleted and not excluded.deleted
    and (session_user <> ${quoteText(ownRole)} or current_setting('pgquorum.revive', true) is distinct from 'on')
      then ${newIncarnationSql('__me', `greatest(excluded.counter, ${seenOwn} + 1)`)} else v.crdt end`
        : ''
    }${changes === undefined ? '' : setColumns};
${redrawCounters(table, event, rules)}${handleOpenConflicts(table, event, { rules, ownRole })}`;
}

/**
 * Refuses update, delete and truncate on a node that holds only some shards, because they would miss the rows of the
 * other shards. A session can declare that it means only the local shards (pgquorum.refuse_part).
 *
 * An insert with `on conflict do update` is allowed: it names its keys, so the check in `refuseElsewhere` is enough.
 * The update trigger recognizes such an insert by a setting, which the guard trigger sets before the statement and the
 * insert trigger clears afterwards. A `merge` that inserts has the setting too, so the text of the statement is also
 * checked.
 */
function refusePart(table: CollectionTable, event: TriggerEvent): string {
  if (table.nonHostWrites === undefined) return '';
  const inserting = quoteText(insertingSetting(table));
  if (event === 'insert') return `  perform set_config(${inserting}, '', true);\n`;
  const refusal = `perform pgquorum.refuse_part(${quoteText(table.collection)}, '${event.toUpperCase()}');`;
  return event === 'update'
    ? `  if current_setting(${inserting}, true) is distinct from 'on'
    or strpos(current_query(), 'on conflict') = 0 then ${refusal} end if;\n`
    : `  ${refusal}\n`;
}

/** Refuses writes to shards that the node does not hold. */
function refuseElsewhere(table: CollectionTable, event: TriggerEvent): string {
  if (table.nonHostWrites !== 'refuse') return '';
  return `  perform pgquorum.refuse_elsewhere(${quoteText(table.collection)}, ${touchedShards(table, event)});\n`;
}

const touchedShards = (table: CollectionTable, event: TriggerEvent): string => `
    (select array_agg(distinct (${shardSql(table, 'k.')})::integer) from (${touchedKeys(table, event)}) k)`;

/** Refuses writes to shards of a leased collection that another node writes. */
const requireWriter = (table: CollectionTable, event: TriggerEvent): string =>
  table.isLeased
    ? `  __epochs := pgquorum.write_shards(${quoteText(table.collection)}, ${touchedShards(table, event)});\n`
    : '';

/**
 * Replication itself writes the versions of the rows that it writes. But its writes can cause others, through
 * foreign-key actions and users' triggers, and replication must know which keys these touch. If such writes can happen,
 * replication sets `pgquorum.touched`, and the triggers append the keys of each statement to that setting
 * (replication/apply/transaction/caused-changes.ts).
 */
const recordTouchedKeys = (table: CollectionTable, event: TriggerEvent): string => `
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10)
        || (select jsonb_build_array(${quoteText(table.collection)}, pg_trigger_depth(),
        coalesce(jsonb_agg(jsonb_build_array(${keyPartTextsSql(table, 'k.')})),
        '[]')) from (${touchedKeys(table, event)}) k), true);
    end if;`;

/** Whether the id belongs to a request with an idempotency key (model/versioning/request-id.ts). */
export const isKeyedSql = (id: string): string => `(get_byte(uuid_send(${id}), 6) >> 4) = 8`;

/**
 * Stores what a request wrote, so that a retry finds it. A request without an idempotency key is retried only within
 * minutes. It needs no entry here, because the request id in the row's version is enough. A trigger saves that id when
 * the version is replaced (install.ts). With CRDT fields, every request gets an entry, which also stores the clock of
 * the write.
 */
const rememberRequest = (table: CollectionTable, event: TriggerEvent, rules: ConflictRules): string =>
  `  if __requests is not null or ${rules.strategy === 'crdt' ? '__request is not null' : isKeyedSql('__request')} then
    insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
    select ${quoteText(table.collection)}, ${keyTextSql(table, 'k.')}, v.request, v.origin, v.counter, v.hlc,
    ${rules.strategy === 'crdt' ? 'v.clock' : 'null'}
    from (${distinctKeysSql(table, event)}) k,
    lateral (select v.request, v.origin, v.counter, v.hlc, v.clock from ${versionTable(table)} v
    where ${isVersionOfSql(table, 'v', 'k')} offset 0) v
    where ${rules.strategy === 'crdt' ? 'v.request is not null' : isKeyedSql('v.request')}
    on conflict do nothing;
  end if;
`;

const refuseReadOnly = ({ isReadOnly, collection }: CollectionTable): string =>
  isReadOnly ? `  perform pgquorum.refuse_read_only(${quoteText(collection)});\n` : '';

/**
 * Postgres limits a text to 1 GiB. Some JSON values are longer as text than in their stored form. Without this limit,
 * such a value could be stored, but neither read nor replicated.
 */
const metadataTextMax = 16 * 1024 * 1024;
/**
 * A value that is not compressed and has at most this many bytes is always short enough as text, whatever its escapes
 * and numbers are.
 */
const surelySmallBytes = 1000;
/** Postgres can store JSON with more levels, but many programs cannot read it. Gateways have a lower limit. */
const metadataLevelsMax = 500;

/** Refuses rows whose metadata could not be read. */
function unreadableMetadata(
  table: CollectionTable,
): { readonly maybeSql: (alias: string) => string; readonly refusal: string } | null {
  // Attached tables are not checked: the owner may rename or drop the column, and writes must still work then.
  if (table.attached !== undefined) return null;
  const column = 'metadata';
  // A compressed value counts as long, whatever its size. A value copied from another table may still be compressed.
  const isLong = (alias: string): string =>
    `(pg_column_size(${alias}.${column}) > ${surelySmallBytes}
      or pg_column_compression(${alias}.${column}) is not null)`;
  const isDeep = (alias: string): string =>
    `jsonb_path_exists(${alias}.${column}, '$.**{${metadataLevelsMax}}')`;
  return {
    maybeSql: (alias) => `coalesce(${isLong(alias)} or ${isDeep(alias)}, false)`,
    refusal: `  if __unreadable then
    if exists (select from new_rows n
        where ${isLong('n')} and octet_length(n.${column}::text) > ${metadataTextMax}) then
      raise exception 'the column ${column} of a row has more than ${metadataTextMax / 1024 / 1024} MiB as text'
        using errcode = '54000', hint = 'Such a row cannot be replicated. Split it, or store the text elsewhere.';
    elsif exists (select from new_rows n where ${isDeep('n')}) then
      raise exception 'the column ${column} of a row has more than ${metadataLevelsMax} levels'
        using errcode = '54000', hint = 'Many programs cannot read such a value.';
    end if;
  end if;`,
  };
}

/**
 * Refuses a truncate that cannot see every row that it removes. Skips a detached partition, because its rows no longer
 * belong to the collection.
 */
const truncateChecks = (table: CollectionTable): string =>
  `  if tg_nargs > 0 and pg_partition_root(tg_relid) is null then return null; end if;
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'truncate of a replicated table needs the isolation level READ COMMITTED' using errcode = '25001',
    hint = 'An older snapshot does not show the newest rows, which would be removed without a tombstone.';
  end if;
  if row_security_active(${quoteText(quoteTable({ schema: table.schema, name: table.table }))}::regclass) then perform
  pgquorum.refuse_hidden(${quoteText(table.collection)}); end if;\n`;

function versionStatements(
  table: CollectionTable,
  event: TriggerEvent,
  options: TriggerOptions,
  changes?: string,
): string {
  if (event === 'truncate') return bulkStatements(table, event, options);
  const unreadable = event === 'delete' ? null : unreadableMetadata(table);
  return `  __drawn := nextval('pgquorum.dot');
  ${oneKeyStatement(table, event, options.rules, changes)};
  if not found then
${unreadable === null ? '' : '  __unreadable := true;\n'}${bulkStatements(table, event, options, changes)}
  end if;${unreadable === null ? '' : `\n${unreadable.refusal}`}`;
}

/**
 * Writes the versions for an update of a table with merged columns. The fast statements name each column, so they run
 * only while the table has the columns in `shape`. After an `alter table`, a slower general statement runs until the
 * function is renewed.
 */
function mergedStatements(table: CollectionTable, options: TriggerOptions): string {
  const { rules, shape = null } = options;
  const general = bulkStatements(table, 'update', options, changesSql(rules, null));
  if (shape === null) return general;
  return `  if ${isShapeCurrentSql(table, shape)} then
${versionStatements(table, 'update', options, changesSql(rules, shape))}
  else
${general}
  end if;`;
}

/**
 * Writes the versions for a derived write, which only adds an embedding (model/versioning/derived.ts). The versions
 * keep their epoch. In a table with merged columns, the embedding counts as a part of the write that
 * changed the text.
 */
function derivedStatements(table: CollectionTable, { rules, ownRole }: TriggerOptions): string {
  const keys = keyColumnsSql(table);
  const own = ownClock('k.__counter');
  const state = columnsAfterSql(`'[]'`, { counter: 'k.__counter', hlc: '0', request: 'null' });
  return `  if current_setting('pgquorum.derives', true) = 'on' and session_user = ${quoteText(ownRole)}
  and pg_trigger_depth() = 1 then
    perform pgquorum.advance_dot(max((select (coalesce(v.seen, v.clock) ->> __me::text)::bigint
      from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 'k')}))) from new_rows k;
    update ${versionTable(table)} v set hlc = v.hlc + 1, origin = __me, counter = k.__counter, applied = false,
      clock = v.clock || ${own}, seen = nullif(v.seen || ${own}, v.clock || ${own}),
      request = pgquorum.derived_request(v.request, v.origin, v.counter, k.__counter)${
        mergesColumns(rules) ? `,\n      crdt = ${state}` : ''
      }
    from (select ${keys}, nextval('pgquorum.dot') as __counter from (select ${keys} from new_rows order by ${keys}) n) k
    where ${isVersionOfSql(table, 'v', 'k')};
  else\n`;
}

/** Updates the vector index and the queue for embeddings. This also runs for the writes of replication. */
function indexStatements(
  table: CollectionTable,
  event: TriggerEvent,
  generations: readonly Generation[],
): string {
  if (event === 'truncate') return '';
  const entries = event === 'delete' ? [] : generations.map((one) => appendStatements(table, one, event));
  const key = { text: keyTextSql(table, 'k.'), shard: shardSql(table, 'k.') };
  return entries.join('') + (table.embedded === undefined ? '' : queueStatements(table, event, key));
}

const noteUnconfirmed = ` __unconfirmed := coalesce(pg_sequence_last_value('pgquorum.unconfirmed_dot'), 0);`;

/** An SQL comment at the start of a function, with the fingerprint of the table's columns (renew-triggers.pg.ts). */
export const shapeLine = (fingerprint: string): string => `\n-- columns ${fingerprint}.`;

/**
 * Creates the trigger function for one event. In Postgres, any role can set a custom setting. So `pgquorum.apply` (do
 * not give versions), `pgquorum.request` (two writes of one request are one write) and `pgquorum.revive` (a deleted row
 * is being restored) only count in sessions that logged in as `ownRole`.
 */
export function triggerFunction(
  table: CollectionTable,
  event: TriggerEvent,
  options: TriggerOptions,
): string {
  const { rules, ownRole, generations = [] } = options;
  const isMerged = event === 'update' && mergesColumns(rules);
  const entries = indexStatements(table, event, generations);
  const mayDerive = event === 'update' && table.embedded !== undefined;
  const unreadable = event === 'insert' || event === 'update' ? unreadableMetadata(table) : null;
  const oneKey =
    event === 'truncate'
      ? ''
      : `  select ${keyColumnsSql(table, 'k.')}${unreadable === null ? '' : `, ${unreadable.maybeSql('k')}`} into
        ${oneNames(table).join(', ')}${unreadable === null ? '' : ', __unreadable'}
        from ${event === 'delete' ? 'old_rows' : 'new_rows'} k;
  if not found then return null; end if;\n`;
  const versions = isMerged ? mergedStatements(table, options) : versionStatements(table, event, options);
  const checks = event === 'truncate' ? truncateChecks(table) : '';
  return `create or replace function ${triggerFunctionName(table, event)}() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp
set enable_seqscan = off${keyFormats(table.key.map(({ type }) => type))} as $body$
#variable_conflict use_column${isMerged ? shapeLine(options.shape?.fingerprint ?? '') : ''}
declare
${table.key.map(({ type }, at) => `  __key_${at} ${type};\n`).join('')}  __drawn bigint;
  __request uuid;
  __requests jsonb;
  __named text;
  __own bigint;
  __me smallint;
  __floor bigint;
  __highest bigint;
  __epochs jsonb;
${unreadable === null ? '' : '  __unreadable boolean;\n'}\
${isMerged ? '  __unconfirmed bigint;\n' : ''}begin
  if current_setting('pgquorum.apply', true) = 'on'
  and session_user = ${quoteText(ownRole)} then${recordTouchedKeys(table, event)}
${entries}    return null;
  end if;
${refuseRenamed(table)}${refuseChangedKey(table)}
${refuseReadOnly(table)}${refusePart(table, event)}${checks}${oneKey}\
${requireWriter(table, event)}${identityStatements(table, isMerged ? noteUnconfirmed : '')}
${mayDerive ? derivedStatements(table, options) : ''}\
  if session_user = ${quoteText(ownRole)} then${readRequest(table, event)}
  end if;
${versions}${mayDerive ? '\n  end if;' : ''}
${refuseElsewhere(table, event)}${rememberRequest(table, event, rules)}${entries}  return null;
end
$body$`;
}

const transitionTables: Readonly<Record<TriggerEvent, string>> = {
  insert: 'referencing new table as new_rows ',
  update: 'referencing old table as old_rows new table as new_rows ',
  delete: 'referencing old table as old_rows ',
  truncate: '',
};

/**
 * Creates the functions without the triggers. The functions must be replaced when the conflict rules or the generations
 * of the vector index change.
 */
export const triggerFunctions = (table: CollectionTable, options: Required<TriggerOptions>): string[] =>
  triggerEvents.map((event) => triggerFunction(table, event, options));

/** Creates the triggers of a table and their functions. */
export function triggerStatements(table: CollectionTable, rules: ConflictRules, ownRole: string): string[] {
  const target = quoteTable({ schema: table.schema, name: table.table });
  const versioning = triggerEvents.flatMap((event) => {
    const name = `pgquorum_${event}`;
    return [
      triggerFunction(table, event, { rules, ownRole }),
      `comment on function ${triggerFunctionName(table, event)}() is 'Versions what a statement did to the keys of ` +
        `collection ${table.collection}.'`,
      `revoke execute on function ${triggerFunctionName(table, event)}() from public`,
      `create trigger ${name} ${event === 'truncate' ? 'before' : 'after'} ${event} on ${target}
        ${transitionTables[event]}for each statement execute function ${triggerFunctionName(table, event)}()`,
      `alter table ${target} enable always trigger ${name}`,
    ];
  });
  return [...guardStatements(table, ownRole), ...versioning];
}
