/**
 * The fields that a gateway remembers of one collection on one node. Nodes do not share them, because two nodes may
 * have the same vector with different metadata. The reader of the log (codes/memory.pg.ts) calls `reread` and
 * `loadPage`, one after the other. So a value never replaces a newer one.
 *
 * Invariant of a loaded field: if the position of the codes sees the last write of a row, each record of its key has
 * the tag of the row's value, or the unknown tag. Any other row has an entry or a mark that the position does not see,
 * and searches rank it. This holds while `hasAllMarksSql` does.
 */
import type { Node } from '#core/nodes/index.pg.ts';
import { TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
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
  statementMs,
  unseenSql,
  type Position,
} from '../codes/log.pg.ts';
import { endOfText, type CodeStore } from '../codes/store.ts';
import { TagColumn, type ColumnBudget } from './column.ts';
import { narrow, unknownSql, type Field, type FieldTest } from './narrowing.ts';
import { unknownTag } from './values.ts';

/** A field is loaded when the searches without it have taken as long as its load will. */
const loadMsPerRow = 0.002;
/** A field that mostly holds arrays, or that does not fit, is tried again after so many times the usual cost. */
const costOfRetry = 20;
/** Writes with the triggers off leave no mark. So a field that is in use is read again, and an old one is dropped. */
const ageMs = { reloaded: 300_000, dropped: 600_000 };
/** The most that one statement reads. If more rows were written since the last one, the fields are dropped. */
const atOnce = { rows: 10_000, values: 40_000, bytes: 2 ** 26 };
const rowsAtOnce = (fields: readonly Remembered[]): number =>
  Math.min(atOnce.rows, Math.floor(atOnce.values / fields.length));
/** A longer value is unknown. */
const valueBytesMax = 1000;
/** If more rows than these have an unknown value, a search cannot expect that most of its candidates pass. */
const unknownRowsMax = 500;
const fieldsMax = { remembered: 64, wanted: 256 };

/** How a search uses the fields. */
export interface ByFields {
  readonly kind: 'fields';
  readonly test: FieldTest<TagColumn>;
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
  readonly column: TagColumn;
  /** The last complete load. */
  loaded: { readonly atMs: number; readonly unknownRows: number } | null;
  /** The load that runs. It has read the rows up to the key `after`. */
  loading: { readonly after: string | null; readonly rows: number; readonly unknownRows: number } | null;
}

interface RowsSql {
  /** Items of a `from` clause, one of which has the name `t`. */
  readonly rows: string;
  /** A condition that is false if a limit has left out rows that the fields must know. */
  readonly hasAll?: string;
}

const fromStart: Remembered['loading'] = { after: null, rows: 0, unknownRows: 0 };

export interface FieldsOptions {
  readonly table: CollectionTable;
  readonly codebook: Pick<Codebook, 'number' | 'id'>;
  readonly store: CodeStore;
  readonly budget: ColumnBudget;
  /** Called when the load of a field begins. */
  readonly onLoad: () => void;
  readonly logger: Logger;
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
    return this.#live().flatMap(({ field, loaded }) => (loaded === null ? [] : field.name));
  }

  get bytes(): number {
    return this.#live().reduce((sum, { column }) => sum + column.bytes, 0);
  }

  get needsLoad(): boolean {
    return this.#due.size > 0 || this.#live().some(({ loading }) => loading !== null);
  }

  /** For a search with this filter. */
  use(collection: Filtered, filter: unknown): FieldUse {
    this.#table = collection.table;
    this.#prune();
    const lacking = new Map<string, Field>();
    const used = new Set<Remembered>();
    const { test, isWhole } = narrow(collection, filter, (field) => {
      const known = this.#fields.get(field.sql);
      if (known === undefined) lacking.set(field.sql, field);
      if (known?.loaded == null) return null;
      used.add(known);
      known.column.noteUse();
      if (monotonicMs() - known.loaded.atMs > ageMs.reloaded) known.loading ??= fromStart;
      return known.column;
    });
    return {
      byFields: test && {
        kind: 'fields',
        test,
        isWhole: isWhole && used.values().every(({ loaded }) => loaded!.unknownRows <= unknownRowsMax),
        names: [...used].map(({ field }) => field.name),
        stamp: this.#stamp!,
        sharePassing: () => this.#options.store.sharePassing(test),
      },
      end: (ms) => {
        for (const field of lacking.values()) this.#spend(field, ms / lacking.size);
      },
    };
  }

  get #loadMs(): number {
    return this.#options.store.records * loadMsPerRow;
  }

  #spend(field: Field, ms: number): void {
    const spentMs = (this.#spentMs.get(field.sql) ?? 0) + ms;
    this.#spentMs.delete(field.sql);
    if (spentMs < this.#loadMs) this.#spentMs.set(field.sql, spentMs);
    else if (this.#due.size < fieldsMax.remembered) this.#due.set(field.sql, field);
    if (this.#spentMs.size > fieldsMax.wanted) this.#spentMs.delete(this.#spentMs.keys().next().value!);
  }

  #giveUp({ field, column }: Remembered): void {
    column[Symbol.dispose]();
    this.#spentMs.set(field.sql, -costOfRetry * this.#loadMs);
  }

  /** Forgets the fields that are too old, or that have lost their column. */
  #prune(): void {
    for (const [sql, remembered] of this.#fields) {
      const { column, loaded } = remembered;
      if (loaded !== null && monotonicMs() - loaded.atMs > ageMs.dropped) column[Symbol.dispose]();
      if (!column.isDisposed) continue;
      // Without a penalty, fields that do not fit together would take each other's memory again and again.
      if (loaded === null) this.#giveUp(remembered);
      this.#fields.delete(sql);
    }
  }

  #live(): Remembered[] {
    this.#prune();
    return [...this.#fields.values()];
  }

  /**
   * Reads the rows again that were written since `before`. Call this when the store has the entries of a newer
   * position, and before searches use that position.
   */
  async reread(node: Node, before: Position): Promise<void> {
    const fields = this.#live();
    if (fields.length === 0) return;
    const table = this.#table;
    const limit = rowsAtOnce(fields);
    await this.#read(node, fields, before, (bind) => {
      const written = `(select key from ${unseenSql(this.#options.codebook, before, bind)} e limit ${limit}) e`;
      return {
        rows: `(select distinct key collate "default" from ${written}) e,
          lateral (select * from ${tableSql(table)} t where ${hasIdSql(table, 't', 'e.key')} offset 0) t`,
        hasAll: `(select count(*) < ${limit} from ${written})`,
      };
    });
  }

  /** Reads further rows of the fields that are being loaded. `position` is that of the codes. */
  async loadPage(node: Node, position: Position): Promise<void> {
    if (this.#live().length === 0) this.#stamp = null;
    for (const field of this.#due.values()) if (!this.#fields.has(field.sql)) this.#add(field);
    this.#due.clear();

    // Fields that have begun together are read together.
    const all = this.#live().filter(({ loading }) => loading !== null);
    const after = all[0]?.loading!.after;
    if (after === undefined) return;
    const fields = all.filter(({ loading }) => loading!.after === after);
    if (after === null) fields.forEach(() => this.#options.onLoad());
    const table = this.#table;
    const keys = keyColumnsSql(table, 't.');
    const limit = rowsAtOnce(fields);
    const read = await this.#read(node, fields, position, (bind) => {
      const isNext = after === null ? 'true' : `(${keys}) > (${keyPartsSql(table, `${bind(after)}::text`)})`;
      return {
        rows: `(select * from ${tableSql(table)} t where ${isNext} order by ${keys} limit ${limit}) t`,
      };
    });
    if (read === null) return;
    for (const [at, remembered] of fields.entries()) {
      const rows = remembered.loading!.rows + read.rows;
      const unknownRows = remembered.loading!.unknownRows + read.unknownRows[at]!;
      remembered.loading = read.rows === limit ? { after: read.lastKey, rows, unknownRows } : null;
      if (remembered.loading !== null) continue;
      remembered.loaded = { atMs: monotonicMs(), unknownRows };
      if (2 * unknownRows > rows) this.#giveUp(remembered);
    }
  }

  #add(field: Field): void {
    const { store, budget } = this.#options;
    const own = new Set(this.#live().map(({ column }) => column));
    if (own.size >= fieldsMax.remembered)
      budget.columns
        .values()
        .find((column) => own.has(column))!
        [Symbol.dispose]();
    const column = new TagColumn(budget, store);
    const remembered = { field, column, loaded: null, loading: fromStart };
    if (column.isDisposed) this.#giveUp(remembered);
    else this.#fields.set(field.sql, remembered);
  }

  /**
   * Gives the records of the rows `t` their tags. If that fails, or the invariant does not hold any more, all fields
   * are dropped. Searches then go on without them, and have them loaded again.
   */
  async #read(node: Node, fields: readonly Remembered[], since: Position, sqlOf: (bind: Bind) => RowsSql) {
    const { codebook, logger } = this.#options;
    const values: unknown[] = [];
    const bind: Bind = (value) => `$${values.push(value)}`;
    const stamp = this.#stamp === null ? stampSql(codebook) : `${bind(this.#stamp)}::text`;
    const valueSql = (_: unknown, at: number): string =>
      `textsend(case when octet_length(v${at}) > ${valueBytesMax} then ${unknownSql} else coalesce(v${at}, '') end)`;
    const rowSql = ['textsend(key)', ...fields.map(valueSql), `''`].join(` || '\\x00'::bytea || `);
    const { rows, hasAll = 'true' } = sqlOf(bind);
    const fits = `coalesce(octet_length(rows), 0) <= ${atOnce.bytes}`;
    const text = `with edition as (select relation from pgquorum.index_edition where number = ${codebook.number})
      select ${isValidSql(since, bind)} and ${hasAllMarksSql(codebook, since, stamp, bind)} and ${hasAll} as "isValid",
        ${stamp} as stamp, ${fits} as fits, case when ${fits} then rows end as rows
      from (select string_agg(${rowSql}, '') as rows from (
        select ${idSql(this.#table, 't')} as key, ${fields.map(({ field }, at) => `${field.sql} as v${at}`).join()}
        from ${rows} offset 0) t) t`;
    type Read = { isValid: boolean; stamp: string; fits: boolean; rows: Buffer | null };
    using unfinished = new DisposableStack();
    unfinished.defer(() => this.#dropAll());
    const read = await node.run(deadlineIn(statementMs), (client) =>
      readInOrder<Read>(client, { text, values }),
    );
    if (!read.fits) {
      logger.warn(
        { node: node.name, collection: this.#table.collection },
        'keys and values are too long to remember the fields of filters; Postgres tests these filters',
      );
      for (const remembered of fields) this.#giveUp(remembered);
    }
    if (!read.isValid || !read.fits) return null;
    this.#stamp = read.stamp;
    const tagged = await this.#tag(fields, read.rows ?? Buffer.alloc(0));
    unfinished.move();
    return tagged;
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
      key = { start, end: endOfText(packed, start) };
      start = key.end + 1;
      for (const [at, { column }] of fields.entries()) {
        const end = endOfText(packed, start);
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
