/**
 * The two statements that apply the changes of one collection in one pipeline, with their parameters. Pure.
 *
 * The first statement takes the locks. The second statement has a newer snapshot: it checks every key, then writes
 * rows, versions and requests. It refuses the commit unless each key is in one of the states of `Step`. Each statement
 * returns one row, whose column `keys` is negative after a refusal.
 *
 * A key without a row cannot be locked, so its version may change while the second statement runs. Versions are
 * therefore written by compare-and-set. The compare-and-set tolerates only one other writer: a gateway that delivers
 * the same write.
 *
 * The server prepares every part of a statement for each execution, even a part that gets no rows. So a statement has
 * only the parts that its batch needs. Its `shape` says which these are.
 */
import { epochSql } from '../../../tables/epoch.ts';
import { hasGivenKeySql, inVersions, keyColumnsSql, keyEqualsSql } from '../../../tables/key-sql.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { keyText } from '../../../model/changes/change.ts';
import { int4Array, textArray, type ColumnArray } from '../../../postgres/binary-array.ts';
import type { BulkValue } from '../../../postgres/bulk-statement.pg.ts';
import { quoteName, quoteTable, quoteText } from '../../../postgres/identifier.ts';
import { isRefusedSql, refuseCommitSql } from '../../../postgres/refusal.ts';
import type { TargetColumn, TargetTable } from '../target/target-table.ts';
import type { Chain } from './fast-path-plan.ts';
import { isKeptApart, requestsOf } from './key-work.ts';
import { collateOf, lockRowsSql, lockRowsToDeleteSql } from './statements.ts';
import { hasFieldsSql } from '../../../model/columns/state.ts';

export interface FastPathStatement {
  /** Statements of one table have the same text if they have the same shape. */
  readonly shape: string;
  readonly text: () => string;
  readonly values: readonly BulkValue[];
}

/** Rows that are written in the same way and have the same columns. */
export interface RowGroup {
  readonly write: 'insert' | 'upsert' | 'update';
  readonly columns: readonly TargetColumn[];
  /** `place` is the position of the row's key in `FastPathWrites.chains`, counted from 1. */
  readonly rows: { readonly place: number; readonly values: readonly (Buffer | null)[] }[];
}

export interface FastPathWrites {
  readonly chains: readonly Chain[];
  readonly groups: readonly RowGroup[];
  /** New keys whose rows and versions were written by `copy`, before this statement. */
  readonly copied: readonly Chain[];
}

export interface FastPathLocks {
  readonly chains: readonly Chain[];
  /** New keys that `copy` will write. They must have no version. */
  readonly copied: readonly Chain[];
  /** The shards that this node must hold, and those that it must not hold because their changes are skipped. */
  readonly held: ReadonlySet<number>;
  readonly skipped: ReadonlySet<number>;
  readonly lockTimeoutMs: number;
  readonly flushedLater: boolean;
}

/** The state in which the second statement finds a key. */
const Step = {
  /** The stored version is already the last incoming write. */
  known: 0,
  /** The stored version is newer, and has seen the last incoming write. */
  overwritten: 1,
  /** The stored version is the base or one of the earlier incoming writes, and it has a row. */
  replace: 2,
  /** The stored version is the base and is a tombstone, or there is neither a base nor a stored version. */
  add: 3,
} as const;

/** A type of parameter, and the binary form of its values. */
interface Type<V> {
  readonly sql: string;
  readonly oid: number;
  readonly encode: (value: V) => Buffer;
}

function fixed<V>(sql: string, oid: number, bytes: number, write: (to: Buffer, value: V) => void): Type<V> {
  const encode = (value: V): Buffer => {
    const buffer = Buffer.allocUnsafe(bytes);
    write(buffer, value);
    return buffer;
  };
  return { sql, oid, encode };
}

const int2 = fixed<number>('smallint', 21, 2, (to, value) => to.writeInt16BE(value));
const int4 = fixed<number>('integer', 23, 4, (to, value) => to.writeInt32BE(value));
const int8 = fixed<number | bigint>('bigint', 20, 8, (to, value) => to.writeBigInt64BE(BigInt(value)));
const text: Type<string> = { sql: 'text', oid: 25, encode: (value) => Buffer.from(value) };
const uuid: Type<string> = {
  sql: 'uuid',
  oid: 2950,
  encode: (id) => Buffer.from(id.replaceAll('-', ''), 'hex'),
};
/** The binary form of jsonb is a version byte, followed by the JSON text. */
const jsonb: Type<object> = {
  sql: 'jsonb',
  oid: 3802,
  encode: (of) => Buffer.from(`\x01${JSON.stringify(of)}`),
};

/** A column of a relation that is made of parameters. */
interface Field<T> {
  readonly name: string;
  readonly sql: string;
  readonly oid: number;
  readonly of: (item: T) => Buffer | null;
}

const field = <T, V>(name: string, { sql, oid, encode }: Type<V>, get: (item: T) => V | null): Field<T> => ({
  name,
  sql,
  oid,
  of: (item) => {
    const value = get(item);
    return value === null ? null : encode(value);
  },
});

/**
 * Collects the parameters of a statement. Each method returns a function that builds the SQL text, because the text is
 * needed only when a statement is prepared.
 */
class Parameters {
  readonly values: BulkValue[] = [];

  one(sql: string, value: BulkValue): () => string {
    const number = this.values.push(value);
    return () => `$${number}::${sql}`;
  }

  /**
   * Passes the items as a relation. With `listed`, each value is a parameter. Otherwise each field is one array
   * parameter, and the same SQL text serves any number of items.
   */
  relation<T>(
    alias: string,
    fields: readonly Field<T>[],
    items: readonly T[],
    listed: boolean,
  ): () => string {
    const first = this.values.length + 1;
    if (listed) for (const item of items) for (const { of } of fields) this.values.push(of(item));
    else
      for (const { oid, of } of fields)
        this.values.push({ elementOid: oid, values: items.map(of) } satisfies ColumnArray);
    return () => {
      const row = (start: number, suffix: string): string =>
        `(${fields.map(({ sql }, at) => `$${start + at}::${sql}${suffix}`).join(', ')})`;
      const source = listed
        ? `(values ${items.map((_, at) => row(first + at * fields.length, '')).join(', ')})`
        : `unnest${row(first, '[]')}`;
      return `${source} ${alias}(${fields.map(({ name }) => name).join(', ')})`;
    };
  }
}

const relationOf = (table: TargetTable): string => quoteTable({ schema: table.schema, name: table.table });
const refuse = (table: TargetTable, reason: string): string =>
  refuseCommitSql(`collection ${table.collection}: ${reason}`);

/**
 * Sets up the transaction, then locks the roles of the shards, and then the rows in key order. It takes the same locks
 * on the roles as pgquorum.hold_shards. That function is not called, because for a single change the call would take a
 * sixth of the server's time. While the shard map is being changed, this statement refuses the commit instead of
 * waiting. The slow path then waits.
 */
export function lockStatement(table: TargetTable, locks: FastPathLocks): FastPathStatement {
  const rowed = locks.chains.filter(({ base }) => base !== null);
  const strong = rowed.some(({ write }) => write === 'delete');
  const parameters = new Parameters();
  if (rowed.length > 0)
    for (const at of table.key.keys()) parameters.values.push(textArray(rowed.map(({ key }) => key[at]!)));
  const timeout = parameters.one('text', text.encode(String(locks.lockTimeoutMs)));
  const flush = parameters.one('text', text.encode(locks.flushedLater ? 'off' : 'on'));
  const shards = parameters.one('integer[]', int4Array([...locks.held, ...locks.skipped]));
  const skipped = parameters.one('integer[]', int4Array([...locks.skipped]));
  const copied =
    locks.copied.length === 0 ? null : parameters.relation('u', keyFieldsOf(table), locks.copied, false);
  const lockRows = strong ? lockRowsToDeleteSql : lockRowsSql;
  return {
    shape: `${rowed.length === 0 ? 'shards' : strong ? 'rows to delete' : 'rows'};${copied !== null}`,
    values: parameters.values,
    // The server evaluates the branches of `case` in order. With the limit, the step that locks the roles never reaches
    // its end. After that end, Postgres 18 may crash in a partitioned table (docs/internals/decisions.md).
    text: () => `select case
      when set_config('lock_timeout', ${timeout()}, true) || set_config('synchronous_commit', ${flush()}, true)
        || set_config('pgquorum.apply', 'on', true) is null then null
      when (select count(*) from (select from pgquorum.shard_role r
        where r.collection = ${quoteText(table.collection)} and r.shard = any(${shards()})
        and (r.role = 'none') = (r.shard = any(${skipped()}))
        and pg_try_advisory_xact_lock_shared(pgquorum.shard_lock_key(r.collection, r.shard))
        order by r.shard limit cardinality(${shards()}) for share) held) <> cardinality(${shards()})
        then ${refuse(table, 'the role of a shard has changed, or is being changed')}
      ${copied === null ? '' : refuseKnown(table, copied())}
      else ${rowed.length === 0 ? '0' : `(select count(*) from (${lockRows(table)}) locked)`} end::integer as keys`,
  };
}

const keyFieldsOf = (table: TargetTable): Field<Chain>[] =>
  table.key.map((_, at) => field(`k${at}`, text, ({ key }: Chain) => key[at]!));

/** A branch of `case` that refuses the commit if one of the keys has a version. `source` has the keys, as `u`. */
function refuseKnown(table: TargetTable, source: string): string {
  const match = hasGivenKeySql(inVersions(table), 'v');
  return `when exists (select from ${source},
      lateral (select from ${versionTable(table)} v where ${match} offset 0) v)
    then ${refuse(table, 'a new key has a version here')}`;
}

const writeNumbers = { insert: 0, upsert: 1, update: 2, delete: 3 } as const;

const chainFields: readonly Field<Chain>[] = [
  field('epoch', int8, ({ version }) => version.epoch as bigint),
  field('hlc', int8, ({ version }) => version.hlc as bigint),
  field('origin', int2, ({ version }) => version.dot.origin as number),
  field('counter', int8, ({ version }) => version.dot.counter),
  field('clock', jsonb, ({ version }) => version.clock as object),
  field('request', uuid, ({ version }) => version.request),
  field('crdt', jsonb, ({ version }) => version.crdt as object | null),
  field('shard', int4, ({ shard }) => shard),
  field('write', int2, ({ write }) => writeNumbers[write] as number),
  field('base_origin', int2, ({ base }) => base && (base.origin as number)),
  field('base_counter', int8, ({ base }) => base && base.counter),
  field('first_counter', int8, ({ writes }) => writes[0]!.version.dot.counter),
];

type Request = ReturnType<typeof requestsOf>[number] & { readonly place: number };

const requestFields: readonly Field<Request>[] = [
  field('place', int4, ({ place }) => place),
  field('key', text, ({ key }) => key),
  field('request', uuid, ({ write }) => write.request),
  field('origin', int2, ({ write }) => write.dot.origin as number),
  field('counter', int8, ({ write }) => write.dot.counter),
  field('hlc', int8, ({ write }) => write.hlc as bigint),
];

/**
 * The requests to store in pgquorum.request. A request with `place` 0 is always stored. Any other request belongs to
 * the last write of the key at `place`, and is stored only if a newer version has already overwritten that write.
 */
function requestsToRemember({ chains, copied }: FastPathWrites): Request[] {
  return [...chains, ...copied].flatMap(({ writes, version }, at) =>
    writes.every((write) => write.version.request === null)
      ? []
      : requestsOf(writes).flatMap((request) => {
          if (isKeptApart(request.write, version.dot)) return [{ ...request, place: 0 }];
          return at < chains.length ? [{ ...request, place: at + 1 }] : [];
        }),
  );
}

/**
 * Builds the statement that checks and writes the keys, after `lockStatement`. In its result, `keys` is the number of
 * keys in `chains` that were written.
 */
export function writeStatement(table: TargetTable, writes: FastPathWrites): FastPathStatement {
  const { chains, groups, copied } = writes;
  const parameters = new Parameters();
  const lone = chains.length === 1;
  const parts = new WriteParts(table, lone);
  let place = 0;
  const fields = [...keyFieldsOf(table), ...chainFields, field('place', int4, (_: Chain) => (place += 1))];
  const keys = chains.length === 0 ? null : parameters.relation('u', fields, chains, lone);
  const isListed = ({ columns }: RowGroup): boolean => lone || columns.some(({ goesAlone }) => goesAlone);
  const rows = groups.map((group) => parameters.relation('r', rowFields(group), group.rows, isListed(group)));
  const remembered = requestsToRemember(writes);
  const requests =
    remembered.length === 0 ? null : parameters.relation('r', requestFields, remembered, false);
  const checks = batchChecks(table, [...chains, ...copied], parameters);
  const deletes = chains.some(({ write }) => write === 'delete');
  const replaces = chains.some(({ base }) => base !== null);
  const adds = chains.some(({ base }) => base === null);
  const groupShape = (group: RowGroup): string =>
    `${group.write} ${isListed(group) ? group.rows.length : 'n'} ` +
    group.columns.map((column) => table.columns.indexOf(column)).join();
  return {
    shape: [lone, deletes, replaces, adds, requests !== null, ...groups.map(groupShape)].join(';'),
    values: parameters.values,
    text: () => {
      if (keys === null) parts.checkBatch(checks());
      else parts.checkKeys(keys(), checks());
      if (deletes) parts.deleteRows();
      for (const [at, group] of groups.entries()) parts.writeRows(group, rows[at]!());
      if (replaces) parts.replaceVersions();
      if (adds) parts.addVersions();
      if (requests !== null) parts.remember(requests());
      return parts.text();
    },
  };
}

type GroupRow = RowGroup['rows'][number];

const rowFields = ({ columns }: RowGroup): Field<GroupRow>[] => [
  field('place', int4, ({ place }: GroupRow) => place),
  ...columns.map(({ sqlType, typeOid }, at) => ({
    name: `c${at}`,
    sql: sqlType,
    oid: typeOid,
    of: ({ values }: GroupRow) => values[at]!,
  })),
];

/**
 * The conditions for the batch as a whole, as branches of `case`. The purge horizons are read in the same snapshot as
 * the versions, or in a later one. So the horizons cover every version that is missing because it was purged.
 */
function batchChecks(table: TargetTable, chains: readonly Chain[], parameters: Parameters): () => string {
  const lowest = chains.reduce((min, { writes }) => Math.min(min, writes[0]!.version.dot.counter), Infinity);
  const keys = parameters.one('text[]', textArray(chains.map(({ key }) => keyText(key))));
  const shards = parameters.one('integer[]', int4Array([...new Set(chains.map(({ shard }) => shard))]));
  const origin = parameters.one('text', text.encode(String(chains[0]!.version.dot.origin)));
  const counter = parameters.one('bigint', int8.encode(lowest));
  return () => {
    const collection = quoteText(table.collection);
    const relation = `${quoteText(relationOf(table))}::regclass`;
    return `when ${isRefusedSql} then ${refuse(table, 'an earlier statement has refused')}
      when not pgquorum.is_planned_plain(${relation}, ${quoteText(table.columnsFingerprint)})
        or row_security_active(${relation}) then ${refuse(table, 'the table was altered')}
      when ${epochSql(collection)} <> ${table.epoch} then ${refuse(table, 'the collection was created again')}
      when exists (select from pgquorum.conflict c where c.collection = ${collection} and c.key = any(${keys()})
        and c.state = 'open') then ${refuse(table, 'a key has an open conflict')}
      when exists (select from pgquorum.horizon h where h.collection = ${collection} and h.shard = any(${shards()})
        and (h.clock ->> ${origin()})::bigint >= ${counter()})
        then ${refuse(table, 'a change is under the purge horizon')}`;
  };
}

const versionColumns = ['epoch', 'hlc', 'origin', 'counter', 'clock', 'deleted', 'request', 'crdt'];
const count = (of: string): string => `(select count(*) from ${of})`;
const raced = 'another session has written a key meanwhile';

/**
 * Builds the text of the second statement. Each write is a CTE. The server runs a CTE when its result is first needed,
 * so the branches of the final `case` decide the order of the writes: rows before versions.
 */
class WriteParts {
  readonly #table: TargetTable;
  readonly #lone: boolean;
  readonly #parts: string[] = [];
  readonly #branches: string[] = [];
  /** SQL terms that count the rows inserted for keys without a version. */
  readonly #inserted = ['0'];
  #hasKeys = false;

  constructor(table: TargetTable, lone: boolean) {
    this.#table = table;
    this.#lone = lone;
  }

  checkBatch(checks: string): void {
    this.#branches.push(checks);
  }

  /**
   * Adds the CTE `u`, which has one row for each key, with its `Step`. A refusal does not end the statement. So after a
   * refusal, `u` must have no key with the step `replace` or `add`: the writes would be rolled back, but could fail or
   * take long before that.
   */
  checkKeys(source: string, checks: string): void {
    const table = this.#table;
    const typed = table.key.map(({ type }, at) => `u.k${at}::${type} as k${at}`);
    const isEarlier = `u.base_origin is not null and v.origin = u.origin and v.counter >= u.first_counter
      and v.counter < u.counter`;
    this.#hasKeys = true;
    const name = this.#lone ? 'u' : 'found';
    this.#parts
      .push(`${name} as materialized (select u.*, v.origin as read_origin, v.counter as read_counter, case
        when exists (select from ${relationOf(table)} t where ${this.#match('t')} offset 0)
          <> coalesce(not v.deleted, false) then ${refuse(table, 'a row does not agree with its version')}
        when v.seen is not null then ${refuse(table, 'a key has seen concurrent writes')}
        when ${hasFieldsSql} then ${refuse(table, 'a key has CRDT fields')}
        when v.origin is null and u.base_origin is null then ${Step.add}
        when v.origin = u.origin and v.counter = u.counter then ${Step.known}
        when (v.origin = u.base_origin and v.counter = u.base_counter) or (${isEarlier}) then case
          when not v.deleted then ${Step.replace}
          when u.write <> ${writeNumbers.update} then ${Step.add}
          else ${refuse(table, 'the base of a delta has no row')} end
        when pgquorum.clock_includes(v.clock, u.clock) then ${Step.overwritten}
        else ${refuse(table, 'the version of a key is not the base of its change')} end as step
      from (select ${[...typed, ...chainFields.map(({ name }) => `u.${name}`)].join(', ')}, u.place,
        u.write = ${writeNumbers.delete} as deleted from ${source}) u
      left join lateral (select v.origin, v.counter, v.clock, v.seen, v.deleted, v.crdt
        from ${versionTable(table)} v where ${this.#match('v')} offset 0) v on true
      where (select case ${checks} else 0 end) = 0)`);
    if (this.#lone) return;
    this.#parts.push(
      'u as materialized (select * from found where not exists (select from found f where f.step < 0))',
      'steps as (select array_agg(u.step order by u.place) as steps from u)',
    );
  }

  deleteRows(): void {
    this.#write(`delete from ${relationOf(this.#table)} t using u
      where u.deleted and u.step = ${Step.replace} and ${this.#match('t')}`);
  }

  writeRows({ write, columns }: RowGroup, source: string): void {
    const table = this.#table;
    const placeOf = (name: string): number => columns.findIndex((column) => column.name === name);
    const set = (valueOf: (name: string) => string): string =>
      columns
        .filter(
          ({ name, isFixed }) => !isFixed && !table.key.some((key) => key.name === name && !key.hasSpellings),
        )
        .map(({ name }) => `${quoteName(name)} = ${valueOf(name)}`)
        .join(', ');
    const assignments = set((name) => `r.c${placeOf(name)}`);
    const hasSentKey = keyEqualsSql(table, 't', (_, { name }) => `r.c${placeOf(name)}`);
    const renumbered = columns.flatMap(({ name, isFixed }, at) =>
      isFixed ? `t.${quoteName(name)} <> r.c${at}` : [],
    );
    if (write !== 'insert' && renumbered.length > 0)
      this.#branches.push(`when exists (select from ${source}, lateral (select from ${relationOf(table)} t
        where ${this.#step} = ${Step.replace} and ${hasSentKey} and (${renumbered.join(' or ')}) offset 0) t)
        then ${refuse(table, 'an identity column has another value')}`);
    // An upsert takes the stronger row lock if it may set a unique column: see writeRowsSql in statements.ts.
    const updates = write === 'update' || (write === 'upsert' && table.otherUnique);
    if (updates && assignments !== '')
      this
        .#write(`update ${relationOf(table)} t set ${assignments} from ${source} where ${this.#step} = ${Step.replace}
        and ${hasSentKey}`);
    if (write === 'update') return;
    const keeps = write === 'insert' || assignments === '';
    const name = this.#write(`insert into ${relationOf(table)} as t
      (${columns.map((column) => quoteName(column.name)).join(', ')}) overriding system value
      select ${columns.map((_, at) => `r.c${at}`).join(', ')} from ${source}
      where ${this.#step} >= ${updates ? Step.add : Step.replace}
      ${this.#order((_, key) => `r.c${placeOf(key)}`)} on conflict (${keyColumnsSql(table)})
      ${keeps ? 'do nothing' : `do update set ${set((column) => `excluded.${quoteName(column)}`)}`}`);
    if (write === 'insert') this.#inserted.push(count(name));
  }

  replaceVersions(): void {
    const wanted = `u.step >= ${Step.replace} and u.read_origin is not null`;
    this.#parts.push(`replaced as (update ${versionTable(this.#table)} v
      set ${versionColumns.map((name) => `${name} = u.${name}`).join(', ')}, applied = true from u
      where ${wanted} and ${this.#match('v')} and v.seen is null and not ${hasFieldsSql}
      and array[v.origin, v.counter] in (array[u.read_origin, u.read_counter], array[u.origin, u.counter])
      returning 1)`);
    this.#branches.push(
      `when ${count('replaced')} <> ${count(`u where ${wanted}`)} then ${refuse(this.#table, raced)}`,
    );
  }

  /**
   * Inserts the versions of new keys. If a gateway has delivered the same write meanwhile, neither its row nor its
   * version is inserted.
   */
  addVersions(): void {
    const table = this.#table;
    const keys = keyColumnsSql(inVersions(table));
    this.#parts.push(`added as (insert into ${versionTable(table)} as v
      (${keys}, ${versionColumns.join(', ')}, shard, applied)
      select ${table.key.map((_, at) => `u.k${at}`).join(', ')},
        ${versionColumns.map((name) => `u.${name}`).join(', ')}, u.shard, true
      from u where u.step = ${Step.add} and u.read_origin is null ${this.#order((at) => `u.k${at}`)}
      on conflict (${keys}) do update set applied = v.applied
      where case when v.origin = excluded.origin and v.counter = excluded.counter then false
        else ${refuse(table, raced)} = 0 end
      returning v.deleted)`);
    this.#branches.push(
      `when ${count('added where not deleted')} <> ${this.#inserted.join(' + ')} then ${refuse(table, raced)}`,
    );
  }

  remember(source: string): void {
    this.#write(`insert into pgquorum.request (collection, key, request, origin, counter, hlc)
      select ${quoteText(this.#table.collection)}, r.key, r.request, r.origin, r.counter, r.hlc from ${source}
      ${this.#hasKeys ? `where r.place = 0 or ${this.#step} = ${Step.overwritten}` : ''}
      order by 2, 3 on conflict do nothing`);
  }

  /**
   * Returns the whole statement. A commit without writes does not wait for the disk, so in that case the last branch
   * emits a logical message to force a flush, like `flushSql`.
   */
  text(): string {
    const written = this.#hasKeys ? count(`u where u.step >= ${Step.replace}`) : '0';
    const flush = `else coalesce(nullif(${written}, 0), case when current_setting('synchronous_commit') = 'off' then 0
      when pg_logical_emit_message(true, 'pgquorum', 'flush') is not null then 0 end)`;
    return `${this.#parts.length === 0 ? '' : `with ${this.#parts.join(',\n')}`}
      select case ${this.#branches.join('\n')}
      ${this.#hasKeys ? `when ${isRefusedSql} then -1 ${flush}` : 'else 0'} end::integer as keys`;
  }

  /** Adds a part whose result needs no check. Returns its name. */
  #write(sql: string): string {
    const name = `part${this.#parts.length}`;
    this.#parts.push(`${name} as (${sql} returning 1)`);
    this.#branches.push(`when ${count(name)} < 0 then null`);
    return name;
  }

  /**
   * SQL: the step for the key of the row `r`. It is looked up in an array, because a join with `u` would compare each
   * row with each key.
   */
  get #step(): string {
    return this.#lone ? '(select u.step from u)' : '(select steps from steps)[r.place]';
  }

  /** SQL condition: the row `t`, or the version `v`, has the key of `u`. */
  #match(alias: 't' | 'v'): string {
    return keyEqualsSql(alias === 'v' ? inVersions(this.#table) : this.#table, alias, (at) => `u.k${at}`);
  }

  #order(valueOf: (at: number, name: string) => string): string {
    if (this.#lone) return '';
    return `order by ${this.#table.key.map((key, at) => valueOf(at, key.name) + collateOf(key)).join(', ')}`;
  }
}
