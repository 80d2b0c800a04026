/**
 * Generates the trigger functions that give a version to every write of any SQL client. Pure. install.ts creates the
 * triggers, and renew-triggers.pg.ts replaces their functions when a collection changes.
 *
 * Read the result first:
 * - docs/internals/triggers/plain.sql, for a plain table;
 * - docs/internals/triggers/counters.sql, for a table with counters.
 *
 * Each key has one row in the table pgquorum.version_<collection>. A write replaces it in the writer's own transaction:
 *
 *   origin, counter  The dot, which identifies the write: this node's number, and the next value of pgquorum.dot.
 *   clock            What the write has seen: for each node, the highest counter known for this key. With its own dot.
 *   hlc              Hybrid logical clock: the time of the transaction, but always above the replaced version's hlc.
 *   epoch            Counts before the hlc. The triggers raise it only in a leased collection, for a newer writer.
 *                    A new key gets at least the epoch of the purged tombstones of its shard.
 *   seen             Null. Replication sets it if the node knows more than `clock`, such as a write that has lost.
 *   deleted          Whether the row is gone. The version then stays as a tombstone.
 *   applied          False. Replication sets it in versions that came from another node, so that they are not sent on.
 *   request          The id of the gateway's request, if any.
 *   crdt             The state of CRDT fields, counters and merged columns, if any.
 *
 * Invariant: after a statement, every key that it touched has a version with a new dot. That version has seen all that
 * this node knew of the key, and is greater than the version that it replaced. So a write never causes a conflict on
 * its own node. Conflicts are found later, when the versions of two nodes meet (model/versioning/merge.ts).
 *
 * There are two exceptions. Replication brings its own versions (section 1). A write that only adds an embedding has
 * seen no more than the version that it replaces, so it keeps `seen`, and conflicts stay open (section 4c).
 *
 * Rules for correctness:
 * - The triggers run after the statement, except for a truncate. A BEFORE trigger would give a version to an
 *   `on conflict do nothing` that changes nothing.
 * - The user's statement has locked its rows, in any order. The trigger then locks their versions in key order.
 *   Replication also locks rows before versions, and versions in key order.
 * - Under SERIALIZABLE, the usual writes read neither the table nor its versions (section 4d).
 * - There is no NOTIFY and no temporary table, because PREPARE TRANSACTION refuses both.
 * - Users' names are always quoted, and SQL comments quote none: pgquorum.follow_rename replaces them in the text.
 *
 * Rules for speed (bench/trigger-cost.bench.ts):
 * - Each statement in a function costs as much as writing a row. So there are few, and none of them collects results.
 * - A function has only the parts that its collection needs.
 * - Sessions cache the plans. A plan may be made while the table is empty, when a sequential scan looks cheapest. So
 *   sequential scans are off, and the sub-selects are written so that they can be neither hashed nor joined.
 *
 * `triggerFunction` is the outline. The numbered sections after it follow the order in which the function runs, except
 * that it tests for the cases 4c and 4d before 4a.
 */
import { writeStep } from '../model/versioning/derived.ts';
import { quoteName, quoteTable, quoteText, quoteTextInBody } from '../postgres/identifier.ts';
import {
  changesSql,
  columnsAfterSql,
  isShapeCurrentSql,
  pairedSql,
  type TableShape,
} from './column-changes.ts';
import { mergesColumns, type ConflictRules } from './conflict-rules.ts';
import { tableNameOf, type CollectionTable } from './definition.ts';
import { queueStatements } from './embedder-sql.ts';
import { withoutGenerationSql } from './epoch.ts';
import { guardStatements, insertingSetting, refuseChangedKey, refuseRenamed } from './guard-trigger.ts';
import {
  inVersions,
  isVersionOfSql,
  keyColumnsSql,
  keyEqualsSql,
  sameKeySql,
  shardOfKeySql,
} from './key-sql.ts';
import { keyFormats, keyPartTextSql } from './key-types.ts';
import { block, onlyIf } from './sql-block.ts';
import { appendStatements, type Edition } from './vector-index.ts';

export interface TriggerOptions {
  readonly rules: ConflictRules;
  /** The role as which pgquorum's own sessions log in. */
  readonly ownRole: string;
  /** The editions of the asynchronous vector index on this node. A new collection has none. */
  readonly editions?: readonly Edition[];
  /** The columns of a table with counters or merged columns. Null until renew-triggers.pg.ts has read them. */
  readonly shape?: TableShape | null;
}

export type TriggerEvent = 'insert' | 'update' | 'delete' | 'truncate';
export const triggerEvents: readonly TriggerEvent[] = ['insert', 'update', 'delete', 'truncate'];

/** All that the text of one function depends on. */
interface Trigger extends TriggerOptions {
  readonly table: CollectionTable;
  readonly event: TriggerEvent;
  /** Set for the copy of the slow path that serializable transactions take (section 4d). */
  readonly avoidsReads?: true;
  /** Set for the copy of a statement that gives new keys the epoch of the purge horizon. */
  readonly hasPurgedEpoch?: true;
}

const writesRows = ({ event }: Trigger): boolean => event === 'insert' || event === 'update';
const hasCrdtFields = ({ rules }: Trigger): boolean => rules.strategy === 'crdt';
/** In a table with counters or merged columns, the version of an update records what has changed in each column. */
const tracksColumns = ({ event, rules }: Trigger): boolean => event === 'update' && mergesColumns(rules);
/** Attached tables are not checked: the owner may rename or drop the column, and writes must still work then. */
const checksMetadata = (trigger: Trigger): boolean =>
  writesRows(trigger) && trigger.table.attached === undefined;

const transitionTables: Readonly<Record<TriggerEvent, string>> = {
  insert: 'referencing new table as new_rows ',
  update: 'referencing old table as old_rows new table as new_rows ',
  delete: 'referencing old table as old_rows ',
  truncate: '',
};

/** Creates the triggers of a table and their functions. */
export function triggerStatements(table: CollectionTable, rules: ConflictRules, ownRole: string): string[] {
  const versioning = triggerEvents.flatMap((event) => {
    const triggerName = `pgquorum_${event}`;
    const functionName = triggerFunctionName(table, event);
    return [
      triggerFunction({ table, event, rules, ownRole }),
      `comment on function ${functionName}() is 'Versions what a statement did to the keys of ` +
        `collection ${table.collection}.'`,
      `revoke execute on function ${functionName}() from public`,
      `create trigger ${triggerName} ${event === 'truncate' ? 'before' : 'after'} ${event} on ${rowTable(table)}
        ${transitionTables[event]}for each statement execute function ${functionName}()`,
      `alter table ${rowTable(table)} enable always trigger ${triggerName}`,
    ];
  });
  return [...guardStatements(table, ownRole), ...versioning];
}

/** Creates or replaces the functions without the triggers. This is needed whenever one of the options changes. */
export const triggerFunctions = (table: CollectionTable, options: Required<TriggerOptions>): string[] =>
  triggerEvents.map((event) => triggerFunction({ ...options, table, event }));

function triggerFunction(trigger: Trigger): string {
  const { table, event, shape } = trigger;
  return block`
    create or replace function ${triggerFunctionName(table, event)}() returns trigger
    language plpgsql security definer set search_path = pg_catalog, pg_temp
    set enable_seqscan = off${keyFormats(table.key.map(({ type }) => type))} as $body$
    #variable_conflict use_column${onlyIf(tracksColumns(trigger), shapeLine(shape?.fingerprint ?? ''))}
    declare
      ${declareVariables(trigger)}
    begin
      ${returnIfReplicating(trigger)}

      -- The SQL port waits for a majority, also after a statement without rows: it may have built on a pending commit.
      if current_setting('pgquorum.port', true) <> '' then perform pgquorum.report_write(); end if;

      -- This function names the table and its key, so both must be unchanged.
      ${refuseRenamed(table)}
      ${refuseChangedKey(table)}
      ${refuseReadOnly(trigger)}
      ${refusePortWrite(trigger)}
      ${refusePartialWrite(trigger)}
      ${onlyIf(event === 'update', refuseMovingMerge)}

      ${event === 'truncate' ? checkTruncate(trigger) : readFirstKey(trigger)}
      ${requireWriterLease(trigger)}

      ${readNodeAndTime(trigger)}

      ${writeVersions(trigger)}

      ${refuseOtherShards(trigger)}
      ${rememberRequests(trigger)}
      ${feedIndexAndEmbedder(trigger)}
      return null;
    end
    $body$`;
}

/** An SQL comment at the start of a function, with the fingerprint of the table's columns (renew-triggers.pg.ts). */
export const shapeLine = (fingerprint: string): string => `\n-- columns ${fingerprint}.`;

/** Attach refuses key columns with names like these. */
const declareVariables = (trigger: Trigger): string => block`
  ${trigger.table.key.map(({ type }, at) => `${keyVariable(at)} ${type};`).join('\n')} -- the key of the first row
  __new_counter bigint; -- the counter for that key
  __request uuid; -- the id of the request that writes that key
  __requests jsonb; -- the request of each key, if several share the transaction
  __request_setting text; -- the setting pgquorum.request
  __number_cache bigint; -- the value of pgquorum.number_cache
  __me smallint; -- the number of this node
  __floor bigint; -- the lowest hlc that a new version may have
  __highest bigint; -- the highest provisional counter
  __epochs jsonb; -- in a leased collection, the epoch of each written shard
  ${onlyIf(mayLackEpoch(trigger), "__plain_epoch bigint; -- the collection's epoch, if a horizon has a higher one")}
  ${onlyIf(trigger.event !== 'truncate', '__avoids_reads boolean; -- whether the event may tell if the rows exist')}
  ${onlyIf(checksMetadata(trigger), '__unreadable boolean; -- whether metadata may be too long or too deep')}
  ${onlyIf(tracksColumns(trigger), '__unconfirmed bigint; -- if __me is unconfirmed: the start of the server')}`;

/*
 * 1. Writes of replication get no new version.
 */

/**
 * A WHEN clause on the trigger could check this too. But every statement of the user would parse it again, which took
 * 4 us per trigger, a fifth of the total. replication/apply/transaction/caused-changes.ts reads `pgquorum.touched`.
 */
const returnIfReplicating = (trigger: Trigger): string => block`
  -- Replication writes the versions of its rows itself.
  if current_setting('pgquorum.apply', true) = 'on' and ${isOwnSession(trigger)} then
    -- It may ask for the touched keys, to find the writes of cascades and of users' triggers. One line per statement.
    if current_setting('pgquorum.touched', true) <> '' then
      perform set_config('pgquorum.touched', current_setting('pgquorum.touched') || chr(10) || (
        select jsonb_build_array(${collectionName(trigger.table)}, pg_trigger_depth(),
          coalesce(jsonb_agg(jsonb_build_array(${keyPartTextsSql(trigger.table, 'k.')})), '[]'))
        from (${touchedKeys(trigger)}) k
      ), true);
    end if;
    ${feedIndexAndEmbedder(trigger)}
    return null;
  end if;`;

/** Any role can set a custom setting. So those that steer versions count only in pgquorum's own sessions. */
const isOwnSession = ({ ownRole }: Trigger): string => `session_user = ${quoteText(ownRole)}`;

/** pgquorum sets `pgquorum.revive` while it restores a loser or resolves a conflict. */
const isNotRestoring = ({ ownRole }: Trigger): string =>
  `(session_user <> ${quoteText(ownRole)} or current_setting('pgquorum.revive', true) is distinct from 'on')`;

/**
 * Only the resolution of a conflict names values for counters. In all other requests, a counter changes because a
 * user's trigger adds to it.
 */
const assignsCounters = `__request is not null and current_setting('pgquorum.revive', true) = 'on'`;

/*
 * 2. The write is checked.
 */

/** The transition tables of an update lack the rows that a `merge` has moved to another partition. */
const refuseMovingMerge =
  'if pg_partition_root(tg_relid) is not null then perform pgquorum.refuse_moving_merge(tg_relid); end if;';

const refuseReadOnly = ({ table }: Trigger): string =>
  onlyIf(table.isReadOnly === true, `perform pgquorum.refuse_read_only(${collectionName(table)});`);

/**
 * The next writer may not hold the shards. If the session writes them nevertheless, the port is told to wait for their
 * replicas too. Only sessions of the port have the setting, which may be empty by now.
 */
function refusePortWrite({ table }: Trigger): string {
  if (table.isSharded === undefined) return '';
  return block`
    if current_setting('pgquorum.port', true) is not null then
      if current_setting('pgquorum.scope', true) is distinct from 'node' then
        raise exception 'the SQL port does not write collection %, which has a replication factor',
          ${collectionName(table)} using errcode = 'PQ023', detail = 'The next writer may not have these rows.',
          hint = 'Use HTTP or gRPC. If you mean the rows of this node, run "set pgquorum.scope = node" first.';
      end if;
      perform pgquorum.port_demand(true);
      raise info 'shards' using errcode = 'PQ080';
    end if;`;
}

/**
 * Refuses update, delete and truncate on a node that holds only some shards, because they would miss the rows of the
 * other shards. A session can declare that it means only the local shards (pgquorum.refuse_part).
 */
function refusePartialWrite({ table, event }: Trigger): string {
  if (table.isSharded === undefined) return '';
  const refusal = `perform pgquorum.refuse_part(${collectionName(table)}, '${event.toUpperCase()}');`;
  switch (event) {
    case 'insert':
      return block`
        -- The insert has ended, so a later update is not a part of it.
        perform set_config(${quoteText(insertingSetting(table))}, '', true);`;
    case 'update':
      return block`
        -- An upsert names its keys, so it cannot miss rows of other shards.
        if ${isNoObviousUpsert(table)} then
          ${refusal}
        end if;`;
    case 'delete':
    case 'truncate':
      return refusal;
  }
}

/**
 * Postgres does not tell an update trigger which command has fired it. The guard trigger notes in a setting that an
 * insert is running. But a `merge` that inserts and updates fires the same triggers as an upsert, and only the text of
 * the statement tells them apart. This test saves a call for the usual spelling. pgquorum.refuse_part recognizes the
 * other spellings, and upserts inside functions.
 *
 * A `merge` passes as an upsert if these words are elsewhere in the text. It then updates only the rows of this node.
 * Its writes still get their versions, and `refuseOtherShards` still checks them.
 */
const isNoObviousUpsert = (table: CollectionTable): string => block`
  current_setting(${quoteText(insertingSetting(table))}, true) is distinct from 'on'
    or strpos(current_query(), 'on conflict') = 0`;

const checkTruncate = ({ table }: Trigger): string => block`
  -- The rows of a detached partition no longer belong to the collection. Only triggers of partitions have an argument.
  if tg_nargs > 0 and pg_partition_root(tg_relid) is null then return null; end if;
  -- Every row needs a tombstone, so this function must see them all.
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception 'truncate of a replicated table needs the isolation level READ COMMITTED' using errcode = '25001',
      hint = 'An older snapshot does not show the newest rows, which would be removed without a tombstone.';
  end if;
  if ${mayHideRows(table)} then
    perform pgquorum.refuse_hidden(${collectionName(table)});
  end if;`;

function readFirstKey(trigger: Trigger): string {
  const { table, event } = trigger;
  const values = [keyColumnsSql(table, 'k.')];
  const variables = keyVariables(table);
  if (checksMetadata(trigger)) {
    values.push(`coalesce(${mayHaveLongMetadata('k')} or ${hasDeepMetadata('k')}, false)`);
    variables.push('__unreadable');
  }
  return block`
    -- The trigger also fires for a statement that has touched no row.
    select ${values.join(', ')} into ${variables.join(', ')} from ${event === 'delete' ? 'old_rows' : 'new_rows'} k;
    if not found then return null; end if;`;
}

function requireWriterLease(trigger: Trigger): string {
  if (!trigger.table.isLeased) return '';
  return block`
    -- Fails if another node is the writer of one of these shards.
    __epochs := pgquorum.write_shards(${collectionName(trigger.table)},
      ${touchedShards(trigger)});`;
}

/*
 * 3. The node, the time and the request of the write are read.
 */

/** This usually needs no query: the node's number and the highest purge horizon are cached in sequences. */
function readNodeAndTime(trigger: Trigger): string {
  const readUnconfirmed = `__unconfirmed := pgquorum.server_start_us();`;
  return block`
    -- The number of this node is cached until the server restarts: after that, this may be a restored copy.
    -- The cache has the number in its low 16 bits (65535 = 2^16 - 1). Above them are the low 47 bits
    -- (140737488355327 = 2^47 - 1) of the server's start time in microseconds.
    __number_cache := pg_sequence_last_value('pgquorum.number_cache');
    if __number_cache >> 16
      = ((date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint & 140737488355327) then
      __me := __number_cache & 65535;
    else
      -- On a learner, the cache never has a number.
      perform pgquorum.refuse_on_learner();
      select n.number into strict __me from pgquorum.identity n;
      ${onlyIf(tracksColumns(trigger), readUnconfirmed)}
    end if;

    -- All rows of a transaction get the time of its first write, so that they win or lose together.
    __floor := pgquorum.transaction_hlc();
    -- A write must be later than all purged tombstones, even if the clock of the server is behind.
    if __floor <= pg_sequence_last_value('pgquorum.floor') then
      select greatest(__floor, (n.floors ->> ${collectionName(trigger.table)})::bigint) into __floor
      from pgquorum.node n;
    end if;
    -- A write of the SQL port must be later than the late writes of earlier writers, and earlier than the next writer.
    __floor := pgquorum.allowed_hlc(__floor);`;
}

/**
 * Rows that a user's trigger writes get no request id. The keys of one request may be written on several nodes, and the
 * writes of their triggers to one row are not repeats of each other.
 * quorum/writes/earlier-tries.ts chooses `pgquorum.least_hlc`.
 */
const readRequest = (trigger: Trigger): string => block`
  -- A gateway sets the lowest hlc for a retry, and the id of its request, or a JSON object with an id for each key.
  if ${isOwnSession(trigger)} then
    __floor := greatest(__floor, nullif(current_setting('pgquorum.least_hlc', true), '')::bigint);
    __request_setting := case pg_trigger_depth() when 1 then nullif(current_setting('pgquorum.request', true), '') end;
    if __request_setting like '{%' then
      __requests := __request_setting;
      __request := ${trigger.event === 'truncate' ? 'null' : `__requests ->> ${firstKeyText(trigger.table)}`};
    else
      __request := __request_setting;
    end if;
    -- A gateway's transaction asks for the keys that users' triggers write. One line per statement.
    if pg_trigger_depth() > 1 and current_setting('pgquorum.triggered', true) <> '' then
      perform set_config('pgquorum.triggered', current_setting('pgquorum.triggered') || chr(10) || (
        select jsonb_build_array(${collectionName(trigger.table)},
          coalesce(jsonb_agg(${keyTextSql(trigger.table, 'k.')}), '[]'))
        from (${touchedKeys(trigger)}) k
      ), true);
    end if;
  end if;`;

/*
 * 4. The versions are written.
 */

function writeVersions(trigger: Trigger): string {
  const usersWrite = `${readRequest(trigger)}\n\n${choosePath(trigger)}`;
  if (trigger.event !== 'update' || trigger.table.embedded === undefined) return usersWrite;
  return block`
    if current_setting('pgquorum.derives', true) = 'on' and ${isOwnSession(trigger)} and pg_trigger_depth() = 1 then
      ${writeDerivedVersions(trigger)}
    else
      ${usersWrite}
    end if;`;
}

function choosePath(trigger: Trigger): string {
  const { table, event, shape = null } = trigger;
  if (event === 'truncate') return slowPath(trigger);
  if (!tracksColumns(trigger)) return fastOrSlowPath(trigger);
  if (shape === null) return slowPath(trigger);
  return block`
    -- The first branch names each column, so it needs the columns that the table had when this function was made.
    if ${isShapeCurrentSql(table, shape)} then
      ${fastOrSlowPath(trigger)}
    else
      -- The table was altered. Rows are compared as JSON until pgquorum replaces this function.
      ${slowPath({ ...trigger, shape: null })}
    end if;`;
}

const fastOrSlowPath = (trigger: Trigger): string => block`
  ${decideToAvoidReads(trigger)}
  if __avoids_reads then
    ${onlyIf(checksMetadata(trigger), '__unreadable := true; -- only the first row has been checked')}
    ${slowPath({ ...trigger, avoidsReads: true })}
  else
    -- Fast path: one key in an ordinary state. In all other cases, it writes nothing.
    __new_counter := nextval('pgquorum.dot');
    ${trigger.event === 'insert' ? withEpochOfNewKeys(trigger, insertOneVersion) : updateOneVersion(trigger)}

    if not found then
      ${onlyIf(checksMetadata(trigger), '__unreadable := true; -- only the first row has been checked')}
      ${slowPath(trigger)}
    end if;
  end if;
  ${onlyIf(checksMetadata(trigger), refuseUnreadableMetadata())}`;

/*
 * 4a. The fast path.
 */

function insertOneVersion(trigger: Trigger): string {
  const { table } = trigger;
  const shard = shardOfKeySql(firstKeyText(table), table);
  const insertWithClock = (clock: string): string => block`
    insert into ${versionTable(table)}
      (${versionColumns(trigger)})
    select ${keyVariables(table).join(', ')},
      ${epochOfNewKey(trigger, shard)}
      __floor, __me, __new_counter, -- hlc, origin, counter
      ${clock}, -- clock
      null, false, false, -- seen, deleted, applied
      ${shard}, -- shard, computed from the key
      __request, ${hasCrdtFields(trigger) ? newIncarnation('__new_counter') : 'null'} -- request, crdt
    from ${rowOfFirstKey(table)} -- the row still exists
      and ${touchesNoOtherKey(trigger)}
    on conflict do nothing; -- the key has a version already, usually a tombstone`;
  if (!hasCrdtFields(trigger)) return insertWithClock(ownClock('__new_counter'));
  return block`
    if ${wasAnythingPurged} then
      ${insertWithClock(clockAfterPurge(table, shard, '__new_counter'))}
    else
      ${insertWithClock(ownClock('__new_counter'))}
    end if;`;
}

function updateOneVersion(trigger: Trigger): string {
  const { table, event, rules } = trigger;
  const isDelete = event === 'delete';
  const changes = block`
    (select jsonb_build_array(${columnChanges(trigger)})
      from old_rows o, new_rows n)`;
  const columnState = columnsAfterSql(changes, {
    counter: '__new_counter',
    hlc: '__floor',
    assigns: assignsCounters,
  });
  // With merged columns, a key may have open conflicts although `seen` is null.
  const hasNoOpenConflict = block`
    not exists (select from pgquorum.conflict c
      where ${isOpenConflict(table)} and c.key = ${firstKeyText(table)})`;
  return block`
    update ${versionTable(table)} v set
      ${setWriterEpoch(table)}
      hlc = pgquorum.hlc_above(v.hlc + ${writeStep}, __floor), -- the step leaves a gap for writes of embeddings
      origin = __me,
      counter = __new_counter,
      clock = v.clock || ${ownClock('__new_counter')},
      deleted = ${String(isDelete)},
      applied = false,
      request = __request${onlyIf(tracksColumns(trigger), `,\ncrdt = ${columnState}`)}
    where ${hasFirstKey(inVersions(table), 'v')}
      and v.seen is null -- the clock covers all that this node knows of the key
      and coalesce((v.clock ->> __me::text)::bigint, 0) < __new_counter -- the sequence is not behind
      ${onlyIf(hasCrdtFields(trigger) || tracksColumns(trigger), 'and not v.deleted')}
      ${onlyIf(tracksColumns(trigger), 'and not exists (select from old_rows offset 1) -- the row was updated once')}
      ${onlyIf(mergesColumns(rules), `and ${hasNoOpenConflict}`)}
      and ${isDelete ? 'not exists' : 'exists'} (select from ${rowOfFirstKey(table)})
      and ${touchesNoOtherKey(trigger)};`;
}

/** Selects only the key columns, because any other column may have the name of one of our variables. */
const rowOfFirstKey = (table: CollectionTable): string =>
  `(select ${keyColumnsSql(table)} from ${rowTable(table)}) t where ${hasFirstKey(table, 't')}`;

const touchesNoOtherKey = (trigger: Trigger): string => block`
  not exists ( -- no other key was touched
    select from (${touchedKeys(trigger, 'union all')}) k
    where not (${hasFirstKey(trigger.table, 'k')}))`;

/*
 * 4b. The slow path.
 *
 * Two rare cases need more work after the upsert. Both depend on the old version, which only the `on conflict` clause
 * can see: `returning` shows the new one, and reading it first would cost every write a statement. So the clause
 * reports them in two settings that are local to the transaction, `pgquorum.dot_behind` and `pgquorum.seen_more`.
 */

const slowPath = (trigger: Trigger): string => block`
  -- Slow path: any number of keys in any state. Their versions are locked in key order.
  ${withEpochOfNewKeys(trigger, upsertVersions)}

  ${redrawCounters(trigger)}

  ${handleOpenConflicts(trigger)}`;

const upsertVersions = (trigger: Trigger): string => block`
  ${insertVersions(trigger)}
  on conflict (${versionKeys(trigger.table)}) do update set
    ${replaceVersion(trigger)};`;

/** The version for a key that has none. For other keys, `replaceVersion` gets these values as `excluded`. */
function insertVersions(trigger: Trigger): string {
  const { table } = trigger;
  const keys = keyColumnsSql(table);
  const shard = shardSql(table, 'k.');
  return block`
    insert into ${versionTable(table)} as v
      (${versionColumns(trigger)})
    select ${keyColumnsSql(table, 'k.')},
      ${epochOfNewKey(trigger, shard)}
      __floor, __me, k.__counter, -- hlc, origin, counter
      ${clockOfNewKey(trigger)}, -- clock
      null, -- seen
      ${isRowGone(trigger)}, -- deleted
      false, -- applied
      ${shard}, -- shard, computed from the key
      case when __requests is null then __request else (__requests ->> ${keyTextSql(table, 'k.')})::uuid end,
      ${crdtStateOfNewKey(trigger)} -- crdt
    from (
      select ${keys}${onlyIf(tracksColumns(trigger), ', __changes')}, nextval('pgquorum.dot') as __counter
      from (
        ${tracksColumns(trigger) ? pairedSql(table, columnChanges(trigger)) : distinctKeys(trigger)}
        order by ${keys}
      ) distinct_keys
    ) k`;
}

const startsFromHorizon = (trigger: Trigger): boolean => hasCrdtFields(trigger) && writesRows(trigger);

function clockOfNewKey(trigger: Trigger): string {
  if (!startsFromHorizon(trigger)) return ownClock('k.__counter');
  return block`
    case when (select ${wasAnythingPurged})
      then ${clockAfterPurge(trigger.table, shardSql(trigger.table, 'k.'), 'k.__counter')}
      else ${ownClock('k.__counter')} end`;
}

/**
 * This depends on whether the table has the row, not on the event: writable CTEs and users' triggers fire in unexpected
 * orders. The trigger for a truncate cannot look, because it runs before the rows are removed. Section 4d need not.
 */
function isRowGone({ table, event, avoidsReads }: Trigger): string {
  if (event === 'truncate') return 'true';
  if (avoidsReads) return String(event === 'delete');
  const falseIfPresent = `(select false from ${rowTable(table)} t where ${sameKeySql(table, 't', 'k')})`;
  if (event === 'delete') return `coalesce(${falseIfPresent}, true)`;
  return block`
    coalesce(${falseIfPresent},
      -- A row that row-level security hides must not count as deleted: all other nodes would delete it.
      case when ${mayHideRows(table)}
        ${onlyIf(event === 'update', `and exists (select from new_rows r where ${sameKeySql(table, 'r', 'k')})`)}
        then pgquorum.refuse_hidden(${collectionName(table)}) else true end)`;
}

function crdtStateOfNewKey(trigger: Trigger): string {
  // This only passes the changed columns to `replaceVersion`. If the key has no version yet, the value stays in the
  // column as it is, and describes no version.
  if (tracksColumns(trigger))
    return `case when k.__changes is not null then jsonb_build_object('columns', k.__changes) end`;
  return hasCrdtFields(trigger) ? newIncarnation('k.__counter') : 'null';
}

/** The highest counter of this node that the key has seen. */
const ownCounterSeen = `coalesce((coalesce(v.seen, v.clock) ->> __me::text)::bigint, 0)`;

/** The assignments that turn the old version `v` into the new one. */
function replaceVersion(trigger: Trigger): string {
  const { table } = trigger;
  const newDot = startsFromHorizon(trigger) ? ownClock('excluded.counter') : 'excluded.clock';
  const crdtState = nextCrdtState(trigger);
  return block`
    ${setWriterEpoch(table)}
    hlc = pgquorum.hlc_above(v.hlc + ${writeStep}, excluded.hlc), -- the step leaves a gap for writes of embeddings
    origin = __me,
    counter = case
      when excluded.counter > ${ownCounterSeen}
        then excluded.counter
      -- Otherwise take a provisional counter, and ask for a new one below. This condition is always true.
      when set_config('pgquorum.dot_behind', 'on', true) = 'on'
        then ${ownCounterSeen} + 1 end,
    -- The write has seen all that this node knows of the key, including the losers of conflicts.
    clock = coalesce(v.seen, v.clock) || ${newDot},
    -- So seen becomes null. clear_seen lists the losers in pgquorum.lost_write, and sets pgquorum.seen_more.
    seen = case when v.seen is not null
      then pgquorum.clear_seen(${collectionName(table)}, ${keyTextSql(inVersions(table), 'v.')}, v.clock, v.seen) end,
    deleted = ${isReplacedByTombstone(trigger)},
    applied = false,
    request = excluded.request${onlyIf(crdtState !== null, `,\ncrdt = ${crdtState}`)}`;
}

/** Null if the state stays as it is. */
function nextCrdtState(trigger: Trigger): string | null {
  if (tracksColumns(trigger))
    return columnsAfterSql(`case when not v.deleted then excluded.crdt -> 'columns' end`, {
      counter: 'excluded.counter',
      hlc: 'excluded.hlc',
      assigns: assignsCounters,
    });
  if (!hasCrdtFields(trigger)) return null;
  return block`
    case when v.deleted and not ${isReplacedByTombstone(trigger)}
      -- An insert over a tombstone starts with empty CRDT fields, unless it restores the deleted row.
      and ${isNotRestoring(trigger)}
      then ${newIncarnation(`greatest(excluded.counter, ${ownCounterSeen} + 1)`)}
      else v.crdt end`;
}

function redrawCounters(trigger: Trigger): string {
  const { table } = trigger;
  const keys = keyColumnsSql(table);
  const renameIncarnation = block`
    crdt = case when v.crdt ? (__me || '.' || v.counter)
      then ${newIncarnation('k.__counter')} else v.crdt end`;
  return block`
    -- Rare: the sequence was behind a counter of this node that a key had seen. Advance it, and draw all again.
    if current_setting('pgquorum.dot_behind', true) = 'on' then
      perform set_config('pgquorum.dot_behind', 'off', true);
      select max(v.counter) into __highest from ${versionTable(table)} v
      join (${distinctKeys(trigger)}) k on ${isVersionOfSql(table, 'v', 'k')};
      perform pgquorum.advance_dot(__highest);
      update ${versionTable(table)} v set
        counter = k.__counter,
        clock = v.clock || ${ownClock('k.__counter')}${onlyIf(hasCrdtFields(trigger), `,\n${renameIncarnation}`)}
      from (
        select ${keys}, nextval('pgquorum.dot') as __counter
        from (${distinctKeys(trigger)} order by ${keys}) distinct_keys
      ) k
      where ${isVersionOfSql(table, 'v', 'k')};
    end if;`;
}

function handleOpenConflicts(trigger: Trigger): string {
  const { table, rules } = trigger;
  // Without merged columns, only a key that had seen more than its clock can have an open loser.
  const mayHaveConflicts = mergesColumns(rules)
    ? `exists (select from pgquorum.conflict c where ${isOpenConflict(table)})`
    : `current_setting('pgquorum.seen_more', true) = 'on'`;
  return block`
    -- Rare: a key may have open conflicts.
    if ${mayHaveConflicts} then
      perform set_config('pgquorum.seen_more', 'off', true);
      ${rules.strategy === 'vector-clock' ? limitOpenConflicts(trigger) : supersedeOpenConflicts(trigger)}
    end if;`;
}

const supersedeOpenConflicts = (trigger: Trigger): string => block`
  -- The write supersedes them. Their records keep the losing rows. A clash of unique values stays open.
  -- The new state of a record is set on this node, so applied = false sends it to the other nodes.
  update pgquorum.conflict c set state = 'superseded', state_hlc = __floor, state_origin = __me, applied = false
  from (${touchedKeys(trigger)}) k
  where ${isOpenConflict(trigger.table)} and c.key = ${keyTextSql(trigger.table, 'k.')}
    and c.kind <> 'clash';`;

/** The maximum number of open conflicts of one key. */
const siblingsMax = 1000;

const limitOpenConflicts = (trigger: Trigger): string => block`
  -- With the strategy vector-clock, they stay open until a call resolves them. So their number needs a limit.
  if ${isNotRestoring(trigger)} and exists (
    select from (${touchedKeys(trigger)}) k
    where (select count(*) from (
      select from pgquorum.conflict c
      where ${isOpenConflict(trigger.table)} and c.key = ${keyTextSql(trigger.table, 'k.')}
      limit ${siblingsMax}) open) = ${siblingsMax}
  ) then
    raise exception 'a row has ${siblingsMax} open conflicts' using errcode = 'PQ031',
      hint = 'Resolve the conflicts before you write the row again.';
  end if;`;

/*
 * 4c. A derived write, which only adds an embedding (model/versioning/derived.ts).
 */

/** In a table with merged columns, the embedding counts as a part of the write that changed the text. */
function writeDerivedVersions({ table, rules }: Trigger): string {
  const keys = keyColumnsSql(table);
  const newDot = ownClock('k.__counter');
  const columnState = columnsAfterSql(`'[]'`, { counter: 'k.__counter', hlc: '0', assigns: 'false' });
  const setColumnState = onlyIf(mergesColumns(rules), `,\ncrdt = ${columnState}`);
  return block`
    -- The embedder's version comes right after the old one, so it never makes the write of a user lose.
    perform pgquorum.advance_dot(max((
      select (coalesce(v.seen, v.clock) ->> __me::text)::bigint
      from ${versionTable(table)} v where ${isVersionOfSql(table, 'v', 'k')}
    ))) from new_rows k;
    update ${versionTable(table)} v set
      hlc = v.hlc + 1,
      origin = __me,
      counter = k.__counter,
      applied = false,
      clock = v.clock || ${newDot},
      seen = nullif(v.seen || ${newDot}, v.clock || ${newDot}),
      request = pgquorum.derived_request(v.request, v.origin, v.counter, k.__counter)${setColumnState}
    from (select ${keys}, nextval('pgquorum.dot') as __counter from (select ${keys} from new_rows order by ${keys}) n) k
    where ${isVersionOfSql(table, 'v', 'k')};`;
}

/*
 * 4d. A serializable transaction.
 *
 * Each lookup in an index takes a predicate lock on a whole page of that index. Transactions that insert neighboring
 * keys would then depend on each other, and fail with 40001. Only the lookup of `on conflict` takes no such lock. So
 * these transactions take the slow path, and learn from the event whether a row exists.
 *
 * The event can be wrong only if several triggers report the key, because they may fire in any order. Each of them
 * leaves a version. So an insert or a delete reads the table if its own transaction has written the old version: the
 * last of these triggers is then right. An update that keeps its keys neither adds nor removes a row.
 */

/** The outer condition stands alone, so that other transactions run no query for it. */
const decideToAvoidReads = ({ table, event }: Trigger): string => block`
  -- A serializable transaction must not read here: its predicate locks would make unrelated transactions fail.
  if current_setting('transaction_isolation') = 'serializable' then
    __avoids_reads := not ${mayHideRows(table)}
      ${onlyIf(event === 'update', `and not ${changesKeys(table)}`)}
      and (tg_nargs = 0 or pg_partition_root(tg_relid) is not null); -- not a detached partition
  end if;`;

/**
 * Compares the rows by their position, because cascades can move a row through a key that is then among both the old
 * and the new rows. `pairedSql` has the reason for the full join.
 */
function changesKeys(table: CollectionTable): string {
  const numbered = (rows: string): string =>
    `(select ${keyColumnsSql(table)}, row_number() over () as __nth from ${rows})`;
  return block`
    (select bool_or(o.__nth is null or n.__nth is null) -- whether a key has changed
      from ${numbered('old_rows')} o
      full join ${numbered('new_rows')} n
        on ${sameKeySql(table, 'o', 'n')} and o.__nth = n.__nth)`;
}

/**
 * Whether the version that replaces `v` is a tombstone. A version that the snapshot shows, and that is not older than
 * the transaction, is its own. After 2^31 transactions an old version can look so too, which only costs the read.
 */
function isReplacedByTombstone({ table, event, avoidsReads }: Trigger): string {
  if (!avoidsReads) return 'excluded.deleted';
  return block`
    case when ${event === 'update' ? 'v.deleted' : 'age(v.xmin) <= 0'} -- the triggers may fire out of order
      then coalesce((select false from ${rowTable(table)} t where ${isVersionOfSql(table, 'v', 't')}), true)
      else excluded.deleted end`;
}

/*
 * 5. The last checks, and the records beside the versions.
 */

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

const refuseUnreadableMetadata = (): string => block`
  if __unreadable then
    if exists (select from new_rows n
      where ${mayHaveLongMetadata('n')} and octet_length(n.metadata::text) > ${metadataTextMax}
    ) then
      raise exception 'the column metadata of a row has more than ${metadataTextMax / 1024 / 1024} MiB as text'
        using errcode = '54000', hint = 'Such a row cannot be replicated. Split it, or store the text elsewhere.';
    elsif exists (select from new_rows n where ${hasDeepMetadata('n')}) then
      raise exception 'the column metadata of a row has more than ${metadataLevelsMax} levels'
        using errcode = '54000', hint = 'Many programs cannot read such a value.';
    end if;
  end if;`;

/** A compressed value may be long, whatever its size. A value copied from another table may still be compressed. */
const mayHaveLongMetadata = (row: string): string =>
  `(pg_column_size(${row}.metadata) > ${surelySmallBytes} or pg_column_compression(${row}.metadata) is not null)`;

const hasDeepMetadata = (row: string): string =>
  `jsonb_path_exists(${row}.metadata, '$.**{${metadataLevelsMax}}')`;

function refuseOtherShards(trigger: Trigger): string {
  if (trigger.table.isSharded === undefined) return '';
  return block`
    -- Fails if this node does not hold one of these shards.
    perform pgquorum.refuse_elsewhere(${collectionName(trigger.table)},
      ${touchedShards(trigger)});`;
}

/**
 * A request without an idempotency key is retried only within minutes. It needs no entry, because the request id in the
 * row's version is enough. A trigger saves that id when the version is replaced (install.ts). With CRDT fields, every
 * request gets an entry, which also stores the clock of the write.
 */
function rememberRequests(trigger: Trigger): string {
  const { table } = trigger;
  const needsEntry = (id: string): string => (hasCrdtFields(trigger) ? `${id} is not null` : isKeyedSql(id));
  return block`
    -- Remember what a request wrote, so that its retry finds it.
    ${onlyIf(!hasCrdtFields(trigger), '-- Only with an idempotency key: the UUID version (high half of byte 6) is 8.')}
    if __requests is not null or ${needsEntry('__request')} then
      insert into pgquorum.request (collection, key, request, origin, counter, hlc, clock)
      select ${collectionName(table)}, ${keyTextSql(table, 'k.')},
        v.request, v.origin, v.counter, v.hlc, ${hasCrdtFields(trigger) ? 'v.clock' : 'null'}
      from (${distinctKeys(trigger)}) k, lateral (
        select v.request, v.origin, v.counter, v.hlc, v.clock from ${versionTable(table)} v
        where ${isVersionOfSql(table, 'v', 'k')} offset 0 -- forces one index lookup per key
      ) v
      where ${needsEntry('v.request')}
      on conflict do nothing;
    end if;`;
}

/** Whether the id belongs to a request with an idempotency key (model/versioning/request-id.ts). */
export const isKeyedSql = (id: string): string => `(get_byte(uuid_send(${id}), 6) >> 4) = 8`;

/** Updates the vector index and the queue for embeddings. This also runs for the writes of replication. */
function feedIndexAndEmbedder({ table, event, editions = [] }: Trigger): string {
  if (event === 'truncate') return '';
  const statements =
    event === 'delete'
      ? []
      : editions.map((edition) => appendStatements(table, edition, { event, key: keyTextSql(table, 'n.') }));
  if (table.embedded !== undefined)
    statements.push(
      queueStatements(table, event, { text: keyTextSql(table, 'k.'), shard: shardSql(table, 'k.') }),
    );
  return statements.map((statement) => statement.trim()).join('\n');
}

/*
 * SQL for the parts of a version.
 */

/** The column `epoch` defaults to the collection's epoch. */
const versionColumns = ({ table, hasPurgedEpoch }: Trigger): string =>
  `${versionKeys(table)}, ${onlyIf(table.isLeased === true || hasPurgedEpoch === true, 'epoch, ')}` +
  'hlc, origin, counter, clock, seen, deleted, applied, shard, request, crdt';

const writerEpoch = (shard: string): string => `(__epochs ->> (${shard})::text)::bigint`;

function epochOfNewKey({ table, hasPurgedEpoch }: Trigger, shard: string): string {
  if (table.isLeased) return `${writerEpoch(shard)}, -- epoch`;
  if (!hasPurgedEpoch) return '';
  return block`
    greatest(__plain_epoch, (select h.epoch from pgquorum.horizon h -- epoch
      where h.collection = ${collectionName(table)}
      and h.shard = (${shard}))),`;
}

/** In a leased collection, the epoch of the writer is at least that of any tombstone. */
const mayLackEpoch = (trigger: Trigger): boolean => writesRows(trigger) && !trigger.table.isLeased;

/** The statement comes twice, because `insert … select` cannot ask for the default of a column in some rows only. */
function withEpochOfNewKeys(trigger: Trigger, statement: (trigger: Trigger) => string): string {
  if (!mayLackEpoch(trigger)) return statement(trigger);
  return block`
    if pg_sequence_last_value('pgquorum.has_purged_epoch') = 1 then
      __plain_epoch := (select ${withoutGenerationSql('h.epoch')} from pgquorum.horizon h
        where h.collection = ${collectionName(trigger.table)} and h.epoch > 0 limit 1);
    end if;
    if __plain_epoch is null then
      ${statement(trigger)}
    else
      -- A new row must not be older than a purged delete of its key, which had a higher epoch.
      ${statement({ ...trigger, hasPurgedEpoch: true })}
    end if;`;
}

function setWriterEpoch(table: CollectionTable): string {
  if (!table.isLeased) return '';
  return block`
    -- A higher epoch means that the shard has a newer writer, which this node does not know yet.
    epoch = case when v.epoch <= ${writerEpoch('v.shard')} then ${writerEpoch('v.shard')}
      else pgquorum.refuse_old_writer(${collectionName(table)}, v.shard) end,`;
}

/** A clock that has only the dot of this write. */
const ownClock = (counter: string): string => `jsonb_build_object(__me, ${counter})`;

/** Reads a sequence, so that inserts cost nothing extra on a node that has never purged a tombstone. */
const wasAnythingPurged = `pg_sequence_last_value('pgquorum.floor') > 1`;

/**
 * The clock for inserting a row with CRDT fields. The clock covers what this node had seen of the key before the key
 * was purged (model/versioning/local-write.ts has the reason). Evaluate this expression after the transaction has taken
 * a counter from pgquorum.dot: from then on, no tombstone is purged until the transaction ends
 * (replication/purging/horizon.pg.ts).
 */
const clockAfterPurge = (table: CollectionTable, shard: string, counter: string): string => block`
  coalesce((select h.clock from pgquorum.horizon h
    where h.collection = ${collectionName(table)} and h.shard = (${shard}) and h.hlc > 0
  ), '{}') || ${ownClock(counter)}`;

/** The CRDT state of a newly inserted row: a new incarnation without any operations (model/crdt/state.ts). */
const newIncarnation = (counter: string): string =>
  `jsonb_build_object(__me || '.' || ${counter}, '{}'::jsonb)`;

const columnChanges = ({ table, rules, shape = null }: Trigger): string => changesSql(table, rules, shape);

/*
 * SQL for tables and keys. The aliases are `t` for a row, `v` for a version, `k` for a touched key, and `c` for a
 * conflict record.
 */

export const versionTable = (table: CollectionTable): string =>
  `pgquorum.${quoteName(`version_${table.collection}`)}`;
export const triggerFunctionName = (
  table: Pick<CollectionTable, 'collection'>,
  event: TriggerEvent,
): string => `pgquorum.${quoteName(`bump_${event}_${table.collection}`)}`;
const rowTable = (table: CollectionTable): string => quoteTable(tableNameOf(table));
const collectionName = (table: CollectionTable): string => quoteText(table.collection);

const isOpenConflict = (table: CollectionTable): string =>
  `c.collection = ${collectionName(table)} and c.state = 'open'`;

/** The functions run as the owner of the table, so only forced row-level security hides rows from them. */
const mayHideRows = (table: CollectionTable): string =>
  `row_security_active(${quoteText(rowTable(table))}::regclass)`;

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

export const shardSql = (table: CollectionTable, prefix: string): string =>
  shardOfKeySql(keyTextSql(table, prefix), table);

/** These variables hold the key of the statement's first row (`readFirstKey`). */
const keyVariable = (at: number): string => `__key_${at}`;
const keyVariables = (table: CollectionTable): string[] => table.key.map((_, at) => keyVariable(at));
const hasFirstKey = (table: CollectionTable, alias: string): string =>
  keyEqualsSql(table, alias, keyVariable);
const firstKeyText = ({ key }: CollectionTable): string =>
  keyTextSql({ key: key.map((column, at) => ({ ...column, name: keyVariable(at) })) }, '');

/** Selects the keys that the statement touched. An update may change a key, and then touches the old one too. */
function touchedKeys({ table, event }: Trigger, union: 'union' | 'union all' = 'union'): string {
  const keysOf = (relation: string): string => `select ${keyColumnsSql(table)} from ${relation}`;
  switch (event) {
    case 'insert':
      return keysOf('new_rows');
    case 'update':
      return `${keysOf('new_rows')} ${union} ${keysOf('old_rows')}`;
    case 'delete':
      return keysOf('old_rows');
    case 'truncate': {
      const casts = table.key.map(({ name, type }) => `${quoteName(name)}::${type}`).join(', ');
      const columns = table.key.map(({ name, type }) => `${quoteName(name)} ${type}`).join(', ');
      return block`
        select ${keyColumnsSql(table)}
          from pgquorum.truncated_rows(tg_relid, ${quoteTextInBody(casts)}) truncated (${columns})`;
    }
  }
}

/** Cascades can put one key twice into a transition table. For an update, the `union` removes duplicates already. */
function distinctKeys(trigger: Trigger): string {
  if (trigger.event === 'update') return touchedKeys(trigger);
  return block`
    select distinct ${keyColumnsSql(trigger.table)} from (
      ${touchedKeys(trigger)}
    ) touched_rows`;
}

const touchedShards = (trigger: Trigger): string =>
  `(select array_agg(distinct (${shardSql(trigger.table, 'k.')})::integer) from (${touchedKeys(trigger)}) k)`;
