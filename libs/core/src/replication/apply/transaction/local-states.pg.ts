/**
 * Locks and reads the local rows and versions of the keys in a batch. They are locked in the same order as users'
 * statements lock them, and read after that. The order of the statements matters: see transaction.pg.ts.
 */
import { epochSql } from '../../../tables/epoch.ts';
import { keyText, type ConflictRecord } from '../../../model/changes/change.ts';
import { recordFromJson, type ConflictJson } from '../../../model/changes/conflict-record.ts';
import { covers, type Clock } from '../../../model/clocks/clock.ts';
import type { HlcValue, NodeNumber } from '../../../model/clocks/dot.ts';
import type { CrdtState } from '../../../model/crdt/state.ts';
import type { ShardRole } from '../../../model/shards/entry.ts';
import type { RequestWrite } from '../../../model/versioning/merge.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import { versionFrom, type VersionFields } from '../../../model/versioning/version.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { textArray, uuidArray } from '../../../postgres/binary-array.ts';
import { quoteTable } from '../../../postgres/identifier.ts';
import { runPrepared } from '../../../postgres/driver/statements.pg.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import { ConcurrentLocalWrite, UnversionedRows } from '../target/outcomes.ts';
import { type ApplySession } from '../target/session.pg.ts';
import { requestsOf, type KeyWork, type LocalVersion } from './key-work.ts';
import * as sql from './statements.ts';
import { mergeRulesOf, type ConflictRules } from '../../../tables/conflict-rules.ts';
import type { TargetTable } from '../target/target-table.ts';
import type { Merging } from './plan-merge.ts';

interface RequestRow {
  key: string;
  request: string;
  origin: number;
  counter: string;
  hlc: string;
  clock?: Clock;
}

/** The columns of tableStateSql. */
type TableState = [
  columnsFingerprint: string,
  userTriggers: boolean,
  acting: boolean,
  losers: readonly ConflictJson[] | null,
  horizons: readonly HorizonRow[] | null,
  epoch: string,
  merging: [rules: ConflictRules, ties: string[][], derived: string[]] | null,
  hasUpdateRule: boolean,
];

export class LocalStates {
  readonly present = new Set<string>();
  readonly versions = new Map<string, LocalVersion>();
  readonly openLosers = new Map<string, ConflictRecord[]>();
  readonly requests = new Map<string, Map<string, RequestWrite[]>>();
  horizons: ReadonlyMap<number, PurgeHorizon> = new Map();
  /** How many rows were deleted without firing the triggers, but without loss of data: see bypassedTriggers. */
  vanished = 0;
  userTriggers = false;
  /** Whether foreign keys with actions, such as `on delete cascade`, refer to this table. */
  acting = false;
  hasUpdateRule = false;
  /** Null unless the table has counters or merged columns. */
  merging: Merging | null = null;
  private readonly statements: CollectionStatements;
  /** The roles of this node for the shards of the batch. They cannot change before the transaction ends. */
  roles: ReadonlyMap<number, ShardRole> = new Map();

  constructor(statements: CollectionStatements) {
    this.statements = statements;
  }

  /**
   * Sends all locking and reading statements at once. Returns the epoch of the collection. `others` are further
   * shards whose role is read.
   */
  async read(keys: ReadonlyMap<string, KeyWork>, others: ReadonlySet<number>): Promise<bigint> {
    const { session, table } = this.statements;
    if (keys.size === 0) return this.readNoKeys(others);
    const works = [...keys.values()];
    const places = [...new Set([...works.map((work) => work.shard), ...others])].sort((a, b) => a - b);
    const [shards, rows, , versions, readTableState] = await awaitAll([
      this.shards(places),
      ...this.lockedReads(works),
      // This must be the last statement. After the locks are taken the table cannot be dropped and created again, and
      // the horizons include every version that was purged before the read above.
      this.readTableState([...keys.keys()], places),
    ]);
    this.updateShardRoles(places, shards.rows);
    const [columnsFingerprint, userTriggers, acting, losers, horizonRows, epoch, merging, hasUpdateRule] =
      readTableState;
    if (columnsFingerprint !== table.columnsFingerprint) {
      session.catalog.forget(table.collection);
      throw new ConcurrentLocalWrite(`the columns of table ${table.schema}.${table.table} have changed`);
    }
    this.userTriggers = userTriggers;
    this.acting = acting;
    this.hasUpdateRule = hasUpdateRule;
    this.merging = merging && mergingOf(table, ...merging);
    const width = table.key.length;
    for (const row of rows.rows) this.present.add(keyText(row as string[]));
    for (const row of versions.rows)
      this.versions.set(keyText(row.slice(0, width) as string[]), readVersion(row.slice(width)));
    for (const record of losers ?? []) push(this.openLosers, record.key, recordFromJson(record));
    this.horizons = horizonsOf(horizonRows ?? []);
    return BigInt(epoch);
  }

  private async readNoKeys(others: ReadonlySet<number>): Promise<bigint> {
    const { session, table } = this.statements;
    const places = [...others].sort((a, b) => a - b);
    const [epoch, shards] = await awaitAll([
      readEpoch(session, table.collection),
      places.length === 0 ? Promise.resolve({ rows: [] }) : this.shards(places),
    ]);
    this.updateShardRoles(places, shards.rows);
    return epoch;
  }

  private updateShardRoles(
    asked: readonly number[],
    rows: readonly { readonly shard: number; readonly role: ShardRole }[],
  ): void {
    this.roles = new Map(rows.map((row) => [row.shard, row.role]));
    this.statements.session.roles.update(this.statements.table.collection, asked, this.roles);
  }

  private shards(shards: readonly number[]) {
    const { session, table } = this.statements;
    return session.run<{ shard: number; role: ShardRole }>('shards', sql.checkShardsSql, [
      table.collection,
      shards,
    ]);
  }

  private lockedReads(works: readonly KeyWork[]) {
    const { table } = this.statements;
    const keys = this.statements.keyArrays(works.map((work) => work.key));
    const mayDelete = works.some((work) => work.writes.some(({ version }) => version.deleted));
    return [
      mayDelete
        ? this.query('lockd', sql.lockRowsToDeleteSql(table), keys)
        : this.query('lockr', sql.lockRowsSql(table), keys),
      this.query('lockv', sql.lockVersionsSql(table), keys),
      this.query('readv', sql.readVersionsSql(table), keys),
    ] as const;
  }

  private async readTableState(keys: readonly string[], shards: readonly number[]): Promise<TableState> {
    const { session, table } = this.statements;
    const text = session.replicaRole ? sql.tableStateAsReplicaSql(table) : sql.tableStateAsOriginSql(table);
    const { rows } = await this.query('besides', text, [table.collection, textArray(keys), shards]);
    return rows[0] as unknown as TableState; // always one row: the locks keep the table from being dropped
  }

  private query(name: string, text: string, values: unknown[]) {
    return runPrepared<unknown[]>(this.statements.session.client, {
      name: this.statements.named(name),
      text,
      values,
      rowMode: 'array',
    });
  }

  /** Whether this node is copying the collection, because it is new or has missed changes. */
  async isBeingCopied(): Promise<boolean> {
    const { session, table } = this.statements;
    const { rows } = await session.run<{ copying: boolean }>('copying', sql.beingCopiedSql, [
      table.collection,
    ]);
    return rows[0]!.copying;
  }

  /** Reads the stored records of the incoming requests. Returns false if there are none. */
  async readRequests(works: readonly KeyWork[]): Promise<boolean> {
    const { session, table } = this.statements;
    const named = requestsOf(works.flatMap((work) => work.writes));
    if (named.length === 0) return false;
    const values = [
      table.collection,
      textArray(named.map((request) => request.key)),
      uuidArray(named.map(({ write }) => write.request)),
    ];
    const { rows } = await session.run<RequestRow>('requests', sql.knownRequestsSql, values);
    for (const row of rows) this.note(row);
    return rows.length > 0;
  }

  /**
   * Reads the remembered requests of these keys that have a clock. An operation on CRDT fields may be treated as undone
   * because no write has seen it. Call this method before that decision. A write that had seen the operation may have
   * been dropped here as a repeat of its request. Then only the clock of the remembered request shows that the
   * operation was seen. Returns false if there is no such request.
   */
  async readRequestClocks(keys: readonly string[]): Promise<boolean> {
    const { session, table } = this.statements;
    const { rows } = await session.run<RequestRow>('clocks', sql.requestClocksSql, [
      table.collection,
      textArray(keys),
    ]);
    for (const row of rows) this.note(row);
    return rows.length > 0;
  }

  private note(row: RequestRow): void {
    let known = this.requests.get(row.key);
    if (known === undefined) this.requests.set(row.key, (known = new Map()));
    push(known, row.request, {
      dot: { origin: row.origin as NodeNumber, counter: Number(row.counter) },
      hlc: BigInt(row.hlc) as HlcValue,
      clock: row.clock,
    });
  }

  /** Checks, before anything is planned, that rows and versions agree. */
  async check(keys: ReadonlyMap<string, KeyWork>): Promise<void> {
    const unversioned: (readonly string[])[] = [];
    const disagreeing: KeyWork[] = [];
    for (const [text, work] of keys) {
      const version = this.versions.get(text);
      const present = this.present.has(text);
      if (present && version === undefined) unversioned.push(work.key);
      else if (present !== (version !== undefined && !version.version.deleted)) disagreeing.push(work);
    }
    if (disagreeing.length > 0) unversioned.push(...(await this.bypassedTriggers(disagreeing)));
    if (unversioned.length > 0) throw new UnversionedRows(this.statements.table.collection, unversioned);
  }

  /**
   * Returns the keys that need a new version (stamp.pg.ts), among those whose row and version disagree. The row and the
   * version were read by two statements, so usually a user's transaction has committed in between: then start over. If
   * they also disagree within one snapshot, the row was inserted or deleted without firing the triggers. A deleted row
   * needs no new version if an incoming write has seen its version. All other rows need a new version first; otherwise
   * they would be overwritten without a conflict record.
   */
  private async bypassedTriggers(works: readonly KeyWork[]): Promise<(readonly string[])[]> {
    const { session, table } = this.statements;
    const found = await session.client.query<string[]>({
      text: sql.disagreeingSql(table),
      values: this.statements.keyArrays(works.map((work) => work.key)),
      rowMode: 'array',
    });
    const real = new Set(found.rows.map((row) => keyText(row)));
    if (works.some((work) => !real.has(keyText(work.key))))
      throw new ConcurrentLocalWrite(`presence of a row of ${table.collection} changed`);
    const hidden = await session.client.query<{ hidden: boolean }>(
      'select row_security_active($1::regclass) as hidden',
      [quoteTable({ schema: table.schema, name: table.table })],
    );
    if (hidden.rows[0]!.hidden)
      throw new PgquorumError(
        'schema_drift',
        `row-level security may hide rows of ${table.schema}.${table.table} from the replicator, which would ` +
          'treat them as deleted',
      );
    const harmless = works.filter((work) => {
      const { version, seen } = this.versions.get(keyText(work.key))!;
      // A write that has not seen the local version would create a conflict record, and the record needs the missing
      // row.
      return (
        !version.deleted &&
        work.writes.every(({ version: came }) => covers(came.clock, version.dot) || covers(seen, came.dot)) &&
        work.writes.some((write) => covers(write.version.clock, version.dot))
      );
    });
    this.vanished = harmless.length;
    return works.filter((work) => !harmless.includes(work)).map((work) => work.key);
  }
}

/** The modifier of numeric has the precision in its upper half, and a signed scale in its lowest 11 bits. */
const wholeDigits = (modifier: number): number => Math.max(0, (modifier >> 16) - ((modifier << 21) >> 21));

const mergingOf = (
  { columns, key, updatedAt }: TargetTable,
  rules: ConflictRules,
  ties: string[][],
  derived: string[],
): Merging => ({
  derived,
  rules: mergeRulesOf(rules, { ties, updatedAt })!,
  columns: columns.flatMap(({ name, generated }) =>
    generated || key.some((keyColumn) => keyColumn.name === name) ? [] : name,
  ),
  digits: new Map(
    columns.flatMap((column) =>
      column.type === 'numeric' && column.modifier >= 0
        ? [[column.name, wholeDigits(column.modifier - 4)]]
        : [],
    ),
  ),
  keepsSiblings: rules.strategy === 'vector-clock',
});

function push<V>(map: Map<string, V[]>, key: string, value: V): void {
  const list = map.get(key);
  if (list === undefined) map.set(key, [value]);
  else list.push(value);
}

type LocalFields = [
  ...version: VersionFields,
  clock: string,
  seen: string | null,
  deleted: boolean,
  request: string | null,
  crdt: string | null,
];

/** Reads the columns of `readVersionsSql` that follow the key. */
export function readVersion(row: unknown[]): LocalVersion {
  const fields = row as LocalFields;
  const [, , , , clockText, seenText, deleted, request, crdtText] = fields;
  const clock = JSON.parse(clockText) as Clock;
  const crdt = crdtText === null ? null : (JSON.parse(crdtText) as CrdtState);
  return {
    version: versionFrom(fields, { clock, deleted, request, crdt }),
    seen: seenText === null ? clock : (JSON.parse(seenText) as Clock),
    seenText: seenText ?? clockText,
  };
}

/**
 * Reads the epoch of a collection, which distinguishes the current collection from dropped collections of the same name
 * (tables/epoch.ts).
 */
export async function readEpoch(session: ApplySession, collection: string): Promise<bigint> {
  const { rows } = await session.run<{ epoch: string }>('epoch', `select ${epochSql('$1')}::text as epoch`, [
    collection,
  ]);
  return BigInt(rows[0]!.epoch);
}

export interface HorizonRow {
  readonly shard: number;
  readonly clock: Clock;
  readonly hlc: string;
}

/** The purge horizons by shard. A shard in which nothing was ever purged has no entry. */
const horizonsOf = (rows: readonly HorizonRow[]): ReadonlyMap<number, PurgeHorizon> =>
  new Map(rows.map(({ shard, clock, hlc }) => [shard, { clock, hlc: BigInt(hlc) as HlcValue }]));
