/**
 * The fields that a gateway remembers of one collection on one node. Nodes do not share them, because two nodes may
 * have the same vector with different metadata. The reader of the log (codes/memory.pg.ts) calls `follow` and
 * `loadPage`, one after the other. So a value never replaces a newer one.
 *
 * Invariant: if the position of the codes sees the last write of a row, each record of its key has the tag of the row's
 * value, or the unknown tag. Any other row has an entry or a mark that the position does not see, and searches rank it.
 * This holds while `hasAllMarksSql` does. A column that is only partly loaded is therefore right, but of little use.
 */
import type { Node } from '#core/nodes/index.pg.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { tableSql } from '#core/rows/filters/sample.ts';
import type { Bind, Filtered } from '#core/rows/index.ts';
import type { CollectionTable } from '#core/tables/definition.ts';
import { keyColumnsSql } from '#core/tables/key-sql.ts';
import { hasIdSql, idSql, keyPartsSql } from '#core/tables/row-address.ts';
import type { Codebook } from '#core/tables/vector-index.ts';
import {
  hasAllMarksSql,
  isValidSql,
  readInOrder,
  stampSql,
  unseenSql,
  type Position,
} from '../codes/log.pg.ts';
import type { CodeStore } from '../codes/store.ts';
import { Column, type ColumnBudget } from './column.ts';
import { narrow, unknownSql, type Field, type FieldTest } from './narrowing.ts';
import { unknownTag } from './values.ts';

/** A field is loaded when the searches without it have taken as long as its load will. */
const loadMsPerRow = 0.002;
/** Writes with the triggers off leave no mark. So a field is read again after this time, or dropped if it is unused. */
const reloadAfterMs = 300_000;
/** One statement reads at most so many rows. If more were written since the last one, the fields are dropped. */
const rowsAtOnce = 10_000;
/** A longer value is unknown. */
const valueBytesMax = 1000;
/** If more rows than these have an unknown value, a search cannot expect that most of its candidates pass. */
const unknownRowsMax = 500;
const fieldsMax = { remembered: 64, wanted: 256 };
const statementMs = 30_000;

/** How a search uses the fields. */
export interface ByFields {
  readonly test: FieldTest<Column>;
  /** Few rows pass the test, but not the filter. */
  readonly isWhole: boolean;
  readonly names: readonly string[];
  readonly stamp: string;
  /** Estimates the share of the rows that pass the test. */
  readonly sharePassing: () => number;
}

export interface FieldUse {
  /** Null if no remembered field helps. */
  readonly byFields: ByFields | null;
  /** Reports how long the search has taken, which counts towards loading the fields that it lacked. */
  readonly end: (ms: number) => void;
}

interface Remembered {
  readonly field: Field;
  readonly column: Column;
  usedAtMs: number;
  /** The last complete load. */
  loaded: { readonly atMs: number; readonly unknownRows: number } | null;
  /** The load that runs. It has read the rows up to the key `after`. */
  loading: { after: string | null; unknownRows: number } | null;
}

export interface FieldsOptions {
  readonly table: CollectionTable;
  readonly codebook: Pick<Codebook, 'number' | 'id'>;
  readonly store: CodeStore;
  readonly budget: ColumnBudget;
  readonly onLoaded: () => void;
}

export class RememberedFields implements Disposable {
  readonly #options: FieldsOptions;
  /** Both by the SQL of the field. */
  readonly #fields = new Map<string, Remembered>();
  readonly #spentMs = new Map<string, number>();
  /** The fields that are due. Only the reader starts their columns, so that none misses a write that it follows. */
  readonly #due = new Map<string, Field>();
  /** The node's stamp when the values were read. Null before the first. */
  #stamp: string | null = null;
  #table: CollectionTable;

  constructor(options: FieldsOptions) {
    this.#options = options;
    this.#table = options.table;
  }

  /** The fields that serve searches. */
  get names(): string[] {
    return this.#live().flatMap(({ field, loaded, column }) =>
      loaded && column.bytes > 0 ? field.name : [],
    );
  }

  get bytes(): number {
    return this.#live().reduce((sum, { column }) => sum + column.bytes, 0);
  }

  get needsLoad(): boolean {
    return this.#due.size > 0 || this.#live().some(({ loading }) => loading !== null);
  }

  /** For a search with this filter, in a collection of about so many rows. */
  use(collection: Filtered, filter: unknown, rows: number): FieldUse {
    this.#table = collection.table;
    const nowMs = monotonicMs();
    const lacking = new Map<string, Field>();
    const used = new Set<Remembered>();
    const { test, isWhole } = narrow(collection, filter, (field) => {
      const known = this.#fields.get(field.sql);
      if (known === undefined || known.column.isDisposed) lacking.set(field.sql, field);
      if (known?.loaded == null || known.column.isDisposed) return null;
      known.usedAtMs = nowMs;
      known.column.noteUse();
      if (nowMs - known.loaded.atMs > reloadAfterMs) known.loading ??= { after: null, unknownRows: 0 };
      // A field whose values are all arrays has no tags.
      if (known.column.bytes === 0) return null;
      used.add(known);
      return known.column;
    });
    return {
      byFields: test && {
        test,
        isWhole: isWhole && used.values().every(({ loaded }) => loaded!.unknownRows <= unknownRowsMax),
        names: [...used].map(({ field }) => field.name),
        stamp: this.#stamp!,
        sharePassing: () => this.#options.store.sharePassing(test),
      },
      end: (ms) => {
        for (const field of lacking.values()) this.#spend(field, ms / lacking.size, rows * loadMsPerRow);
      },
    };
  }

  #spend(field: Field, ms: number, loadMs: number): void {
    const spentMs = (this.#spentMs.get(field.sql) ?? 0) + ms;
    this.#spentMs.delete(field.sql);
    if (spentMs < loadMs) this.#spentMs.set(field.sql, spentMs);
    else if (this.#due.size < fieldsMax.remembered) this.#due.set(field.sql, field);
    if (this.#spentMs.size > fieldsMax.wanted) this.#spentMs.delete(this.#spentMs.keys().next().value!);
  }

  /** Forgets the fields that have lost their column, or that no search needs any more. Returns the others. */
  #live(): Remembered[] {
    for (const [sql, { column, usedAtMs }] of this.#fields) {
      if (monotonicMs() - usedAtMs > reloadAfterMs) column[Symbol.dispose]();
      if (column.isDisposed) this.#fields.delete(sql);
    }
    return [...this.#fields.values()];
  }

  /**
   * Reads the rows again that were written since `before`. Call this when the store has the entries of a newer position,
   * and before searches use that position.
   */
  async follow(node: Node, before: Position): Promise<void> {
    const fields = this.#live();
    if (fields.length === 0) return;
    const table = this.#table;
    const read = await this.#read(node, fields, before, (bind) => {
      const unseen = unseenSql(this.#options.codebook, before, bind);
      return `(select distinct key collate "default" from (select key from ${unseen} e limit ${rowsAtOnce}) e) e,
        lateral (select * from ${tableSql(table)} t where ${hasIdSql(table, 't', 'e.key')} offset 0) t`;
    });
    if (read?.unseen === rowsAtOnce) this.#dropAll();
  }

  /** Reads further rows of the fields that are being loaded. `position` is that of the codes. */
  async loadPage(node: Node, position: Position): Promise<void> {
    const { store, budget, onLoaded } = this.#options;
    const live = this.#live();
    if (live.length === 0) this.#stamp = null;
    const unused = live.toSorted((a, b) => b.usedAtMs - a.usedAtMs);
    for (const field of this.#due.values()) {
      if (this.#fields.has(field.sql) || store.isDisposed) continue;
      if (this.#live().length >= fieldsMax.remembered) unused.pop()?.column[Symbol.dispose]();
      const loading = { after: null, unknownRows: 0 };
      const column = new Column(budget, store);
      this.#fields.set(field.sql, { field, column, usedAtMs: monotonicMs(), loaded: null, loading });
    }
    this.#due.clear();

    // Fields that have begun together are read together.
    const all = this.#live().filter(({ loading }) => loading !== null);
    const after = all[0]?.loading!.after;
    if (after === undefined) return;
    const fields = all.filter(({ loading }) => loading!.after === after);
    const table = this.#table;
    const keys = keyColumnsSql(table, 't.');
    const read = await this.#read(node, fields, position, (bind) => {
      const isNext = after === null ? 'true' : `(${keys}) > (${keyPartsSql(table, `${bind(after)}::text`)})`;
      return `(select * from ${tableSql(table)} t where ${isNext} order by ${keys} limit ${rowsAtOnce}) t`;
    });
    if (read === null) return;
    for (const [at, remembered] of fields.entries()) {
      const unknownRows = remembered.loading!.unknownRows + read.unknownRows[at]!;
      remembered.usedAtMs = remembered.loaded === null ? monotonicMs() : remembered.usedAtMs;
      remembered.loading = read.rows === rowsAtOnce ? { after: read.lastKey, unknownRows } : null;
      if (remembered.loading !== null || remembered.column.isDisposed) continue;
      remembered.loaded = { atMs: monotonicMs(), unknownRows };
      onLoaded();
    }
  }

  /**
   * Gives the records of the rows `t` their tags. If that fails, or the invariant does not hold any more, all fields
   * are dropped. Searches then go on without them, and have them loaded again.
   */
  async #read(node: Node, fields: readonly Remembered[], since: Position, rowsSql: (bind: Bind) => string) {
    const { codebook } = this.#options;
    const values: unknown[] = [];
    const bind: Bind = (value) => `$${values.push(value)}`;
    const stamp = this.#stamp === null ? stampSql(codebook) : `${bind(this.#stamp)}::text`;
    const valueSql = (_: unknown, at: number): string =>
      `textsend(case when octet_length(v${at}) > ${valueBytesMax} then ${unknownSql} else coalesce(v${at}, '') end)`;
    const text = `with edition as (select relation from pgquorum.index_edition where number = ${codebook.number})
      select ${isValidSql(since, bind)} and ${hasAllMarksSql(codebook, since, stamp, bind)} as "isValid",
        ${stamp} as stamp,
        (select count(*)::int from (select from ${unseenSql(codebook, since, bind)} e limit ${rowsAtOnce}) e) as unseen,
        string_agg(${['textsend(key)', ...fields.map(valueSql), `''`].join(` || '\\x00'::bytea || `)}, '') as rows
      from (select ${idSql(this.#table, 't')} as key, ${fields.map(({ field }, at) => `${field.sql} as v${at}`).join()}
        from ${rowsSql(bind)} offset 0) t`;
    type Read = { isValid: boolean; stamp: string; unseen: number; rows: Buffer | null };
    using unfinished = new DisposableStack();
    unfinished.defer(() => this.#dropAll());
    const read = await node.run(deadlineIn(statementMs), (client) =>
      readInOrder<Read>(client, { text, values }),
    );
    if (!read.isValid) return null;
    this.#stamp = read.stamp;
    const tagged = await this.#tag(fields, read.rows ?? Buffer.alloc(0));
    unfinished.move();
    return { ...tagged, unseen: read.unseen };
  }

  /** Each row is its key and its values, each followed by a zero byte. */
  async #tag(fields: readonly Remembered[], packed: Buffer) {
    const slice = new TimeSlice(2);
    const unknownRows = fields.map(() => 0);
    const tags = fields.map(() => unknownTag);
    const setTags = (record: number, recordBytes: number): void =>
      fields.forEach(({ column }, at) => column.set(record, recordBytes, tags[at]!));
    let rows = 0;
    let key = { start: 0, end: 0 };
    for (let start = 0; start < packed.length; rows += 1) {
      if (rows % 256 === 0 && slice.isOver) await slice.next();
      key = { start, end: endOf(packed, start) };
      start = key.end + 1;
      for (const [at, { column }] of fields.entries()) {
        const end = endOf(packed, start);
        tags[at] = column.tagger.tagOf(packed.toString('utf8', start, end));
        if (tags[at] === unknownTag) unknownRows[at]! += 1;
        start = end + 1;
      }
      this.#options.store.forRecordsOf(packed, key, setTags);
    }
    return { rows, unknownRows, lastKey: packed.toString('utf8', key.start, key.end) };
  }

  #dropAll(): void {
    for (const { column } of this.#fields.values()) column[Symbol.dispose]();
    this.#fields.clear();
  }

  [Symbol.dispose](): void {
    this.#dropAll();
    this.#due.clear();
  }
}

function endOf(packed: Buffer, start: number): number {
  let end = start;
  while (packed[end]! > 0) end += 1;
  return end;
}
