/**
 * The fast path of the apply transaction. The usual batch needs no merge: each change replaces exactly the version that
 * this node has. So rows, versions, progress and commit are sent in one pipeline, without reading first, and the server
 * refuses the commit if a condition does not hold (fast-path-statements.ts). Then nothing is written, and the slow path
 * of transaction.pg.ts takes the batch. The locks and their order are the same on both paths.
 */
import { collectionEpochOf } from '../../../tables/epoch.ts';
import {
  keyText,
  type DataChange,
  type RowImage,
  type TableImage,
  type WriteChange,
} from '../../../model/changes/change.ts';
import type { ShardRole } from '../../../model/shards/entry.ts';
import { hasCode } from '../../../platform/errors/error.ts';
import { failpoint } from '../../../platform/faults/failpoint.ts';
import { monotonicMs } from '../../../platform/runtime.ts';
import { columnsFrom } from '../../../postgres/columns.pg.ts';
import { holdPipeline } from '../../../postgres/driver/pipeline.pg.ts';
import { isConnectionError, isLockConflict } from '../../../postgres/classify.ts';
import { quoteTable } from '../../../postgres/identifier.ts';
import { commitRefused, isRefusedSql } from '../../../postgres/refusal.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { hasCondition, sqlStateOf } from '../../../postgres/sqlstate.ts';
import { beginRefusable, commitUnlessRefused, rollBack } from '../../../postgres/transaction.pg.ts';
import { binaryRows, type CopyData } from '../target/copy-format.ts';
import { CopyRefused, type ApplyCounts } from '../target/outcomes.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { missingColumns, type TargetColumn, type TargetTable } from '../target/target-table.ts';
import { matchColumns, valuesFor } from '../target/target.pg.ts';
import { chainOf, inKeyOrder, Refusals, type Chain, type KeySort } from './fast-path-plan.ts';
import {
  lockStatement,
  writeStatement,
  type FastPathStatement,
  type RowGroup,
} from './fast-path-statements.ts';
import { copyKeysMin } from './row-writes.pg.ts';
import { copyRowsSql, copyVersionsSql } from './statements.ts';
import { firstVersionRows } from './version-writes.pg.ts';

export interface FastPathRequest {
  readonly changes: readonly DataChange[];
  readonly lockTimeoutMs: number;
  readonly flushedLater: boolean;
  /** Sends the statement that stores the progress. */
  readonly writeProgress?: (() => Promise<void>) | undefined;
  /** Resolves when the earlier transactions have committed. See `LogRequest.turn`. */
  readonly turn?: (() => Promise<void>) | undefined;
}

/**
 * The most prepared statements (one per `shape`) for a collection. The server keeps the plan of each until the session
 * ends. A batch that needs a further shape takes the slow path.
 */
const shapesMax = 48;
/**
 * Rows with arrays or composites need a separate prepared statement for each number of rows. A batch with more of these
 * rows than this limit takes the slow path.
 */
const listedRowsMax = 8;
/**
 * After a session finds writes that a gateway has already delivered to this node, it expects more for this long, and
 * avoids `copy` for writes of gateways.
 */
const deliveredMs = 60_000;

/** The statements of one collection, ready to be sent. */
interface Leg {
  readonly route: Route;
  readonly lock: () => Promise<unknown>;
  /** Returns the number of written keys. */
  readonly write: () => Promise<number>;
  /** The number of keys in the batch, plus the number of changes of shards that this node does not hold. */
  readonly count: number;
}

/**
 * Returns `unfit` if the batch was not tried, and `refused` if the server rolled it back. In both cases the slow path
 * must apply it.
 */
export async function applyOnFastPath(
  session: ApplySession,
  request: FastPathRequest,
): Promise<ApplyCounts | 'unfit' | 'refused'> {
  const legs = await legsOf(session, request);
  if (legs === null) return 'unfit';
  let written: number;
  try {
    written = await send(session, request, legs);
  } catch (cause) {
    // After `commit_refused`, do not await the rollback, so that the first statements of the slow path are sent
    // together with it.
    const rolledBack = rollBack(session.client);
    if (!hasCondition(cause, 'commit_refused')) await rolledBack;
    if (isConnectionError(cause) || (sqlStateOf(cause) === null && !(cause instanceof CopyRefused)))
      throw cause;
    for (const { route } of legs) route.refused();
    // Do not fall back after a lock conflict: the slow path would wait for the same lock.
    if (isLockConflict(cause)) throw cause;
    return 'refused';
  }
  if (request.turn !== undefined) await commitInTurn(session, request);
  const skipped = legs.reduce((sum, { count }) => sum + count, 0) - written;
  return { written, skipped, conflicts: 0, found: [], vanished: 0, path: 'fast' };
}

/**
 * Sends the statements. If earlier transactions must commit first (`turn`), the commit is not sent, and the transaction
 * stays open.
 */
async function send(
  session: ApplySession,
  { turn, writeProgress }: FastPathRequest,
  legs: readonly Leg[],
): Promise<number> {
  const { client } = session;
  let written = 0;
  const statements = (): Promise<unknown>[] => {
    const sent = [beginRefusable(client, {})];
    for (const leg of legs) sent.push(leg.lock());
    for (const leg of legs) sent.push(leg.write().then((keys) => (written += keys)));
    sent.push(session.setCommitTime());
    failpoint('apply-rows-written');
    failpoint('apply-versions-written');
    if (turn !== undefined) return sent;
    if (writeProgress !== undefined) sent.push(writeProgress());
    sent.push(commitUnlessRefused(client));
    return sent;
  };
  const letGo = holdPipeline(client);
  let sent: Promise<unknown>[];
  try {
    sent = statements();
  } finally {
    letGo();
  }
  if (turn === undefined) failpoint('apply-commit-sent');
  await awaitAll(sent);
  return written;
}

async function commitInTurn(
  { client }: ApplySession,
  { turn, writeProgress }: FastPathRequest,
): Promise<void> {
  try {
    await turn!();
    const sent = awaitAll([writeProgress?.(), commitUnlessRefused(client)]);
    failpoint('apply-commit-sent');
    await sent;
  } catch (cause) {
    await rollBack(client);
    throw cause;
  }
}

const routes = new WeakMap<ApplySession, Map<string, Route>>();

/**
 * Builds the statements of all collections before any is sent: an exception while sending would commit a part of the
 * batch. Returns null if the batch must take the slow path.
 */
async function legsOf(session: ApplySession, request: FastPathRequest): Promise<Leg[] | null> {
  const { changes } = request;
  if (changes.length === 0 || changes.some((change) => change.kind !== 'write' || change.base === undefined))
    return null;
  let known = routes.get(session);
  if (known === undefined) routes.set(session, (known = new Map()));
  const legs: Leg[] = [];
  for (const [collection, collectionChanges] of Map.groupBy(changes, (change) => change.collection)) {
    let route = known.get(collection);
    if (route === undefined) known.set(collection, (route = new Route(session, collection)));
    try {
      const leg = await route.leg(collectionChanges, request);
      if (leg === null) return null;
      legs.push(leg);
    } catch (cause) {
      // The changes may belong to a dropped collection. The slow path finds that out.
      if (hasCode(cause, 'schema_drift')) return null;
      throw cause;
    }
  }
  return legs;
}

interface TableFacts {
  readonly table: TargetTable;
  readonly plain: boolean;
  readonly sorts: readonly KeySort[] | null;
}

/**
 * Reads whether a table can use the fast path, the roles of its shards, and how its key sorts. The statements that
 * apply changes check the table and the roles again. Reading them first only avoids refusals that are certain.
 */
const factsSql = `select pgquorum.is_plain(r.oid, $3) and not row_security_active(r.oid) as plain,
    (select json_agg(json_build_array(s.shard, s.role)) from pgquorum.shard_role s where s.collection = $1) as roles,
    array(select case when a."typeOid" in ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) then 'number'
        when a."typeOid" = 'uuid'::regtype then 'bytes'
        when a."typeOid" in ('text'::regtype, 'varchar'::regtype) and a."collationName" = 'pg_catalog."C"'
        then 'bytes' end
      from unnest($4::text[]) with ordinality k(name, place) left join ${columnsFrom('typeOid', 'collationName')} a
        on a.relation = r.oid and a.name = k.name order by k.place) as sorts
  from pg_class r where r.oid = to_regclass($2)`;

interface FactsRow {
  plain: boolean;
  roles: [shard: number, role: ShardRole][] | null;
  sorts: (KeySort | null)[];
}

let statementsNamed = 0;

/** The fast path of one collection on one session. */
class Route {
  readonly #session: ApplySession;
  readonly #collection: string;
  readonly #refusals = new Refusals();
  readonly #prepared = new Map<string, { readonly name: string; readonly text: string }>();
  #facts: TableFacts | null = null;
  /** Identifies the definition of the table for which the statements were prepared. */
  #definition = '';
  #deliveredUntilMs = -Infinity;

  constructor(session: ApplySession, collection: string) {
    this.#session = session;
    this.#collection = collection;
  }

  refused(): void {
    this.#refusals.add(monotonicMs());
    this.#deliveredUntilMs = monotonicMs() + deliveredMs;
    this.#facts = null;
  }

  /** Returns null if the changes must take the slow path. */
  async leg(changes: readonly DataChange[], request: FastPathRequest): Promise<Leg | null> {
    if (!this.#refusals.allows(monotonicMs())) return null;
    const { catalog, roles } = this.#session;
    const table = catalog.known(this.#collection) ?? (await catalog.table(this.#collection));
    const { plain, sorts } = this.#facts?.table === table ? this.#facts : await this.#readFacts(table);
    if (!plain) return null;
    const { applied, skipped } = roles.split(this.#collection, changes);
    const all = chainsOf(table, applied as readonly WriteChange[]);
    if (all === null) return null;
    const fresh = all.filter(({ write }) => write === 'insert');
    const isCopying = fresh.length >= copyKeysMin && !this.#mayBeDelivered(fresh);
    // `copy` needs sorted keys, and only the server can sort these. The slow path asks it for the order.
    if (isCopying && sorts === null) return null;
    const copied = isCopying ? inKeyOrder(sorts!, fresh) : [];
    const chains = isCopying ? all.filter(({ write }) => write !== 'insert') : all;
    const groups = groupsOf(table, chains);
    const copies = copiesOf(table, copied);
    if (groups === null || copies === null) return null;
    const held = new Set(all.map(({ shard }) => shard));
    const { lockTimeoutMs, flushedLater } = request;
    const lock = this.#runner(
      lockStatement(table, { chains, copied, held, skipped, lockTimeoutMs, flushedLater }),
    );
    const run =
      all.length === 0 ? undefined : this.#runner(writeStatement(table, { chains, groups, copied }));
    if (lock === null || run === null) return null;
    const write = async (): Promise<number> => {
      if (run === undefined) return 0;
      const copying = awaitAll(copies.map(({ text, data }) => this.#session.copy(text, data)));
      const [, written] = await awaitAll([copying, run()]);
      if (written < chains.length) this.#deliveredUntilMs = monotonicMs() + deliveredMs;
      return written + copied.length;
    };
    return { route: this, lock, write, count: all.length + changes.length - applied.length };
  }

  /** Whether a gateway may have delivered one of these rows already. `copy` would then fail. */
  #mayBeDelivered(chains: readonly Chain[]): boolean {
    return monotonicMs() < this.#deliveredUntilMs && chains.some(({ version }) => version.request !== null);
  }

  #runner({ shape, text, values }: FastPathStatement) {
    let prepared = this.#prepared.get(shape);
    if (prepared === undefined) {
      if (this.#prepared.size >= shapesMax) return null;
      this.#prepared.set(shape, (prepared = { name: `pipeline ${(statementsNamed += 1)}`, text: text() }));
    }
    const { name, text: sql } = prepared;
    return async (): Promise<number> => {
      const { rows } = await this.#session.runBulk(name, sql, values);
      const { keys } = rows[0] as { keys: number };
      if (keys < 0) throw commitRefused();
      return keys;
    };
  }

  async #readFacts(table: TargetTable): Promise<TableFacts> {
    const { rows } = await this.#session.run<FactsRow>('pipeline facts', factsSql, [
      table.collection,
      quoteTable({ schema: table.schema, name: table.table }),
      table.columnsFingerprint,
      table.key.map(({ name }) => name),
    ]);
    const { plain, roles, sorts } = rows[0] ?? { plain: false, roles: null, sorts: [null] };
    const byShard = new Map(roles);
    this.#session.roles.update(table.collection, [...byShard.keys()], byShard);
    const definition = JSON.stringify(table);
    if (definition !== this.#definition) this.#prepared.clear();
    this.#definition = definition;
    this.#facts = {
      table,
      // Values that name database objects must be looked up first, which only the slow path does. A table with a
      // tsquery is not `copyable`, and needs the slow path too.
      plain: plain && table.copyable && table.columns.every(({ named }) => named === null),
      sorts: sorts.includes(null) ? null : (sorts as KeySort[]),
    };
    return this.#facts;
  }
}

/**
 * Groups the writes into one chain per key. Returns null unless one origin made all writes, all belong to the
 * collection's current epoch, and the writes of each key form a chain.
 */
function chainsOf(table: TargetTable, writes: readonly WriteChange[]): Chain[] | null {
  const epoch = BigInt(table.epoch);
  const origin = writes[0]?.version.dot.origin;
  if (writes.some(({ version }) => version.dot.origin !== origin || collectionEpochOf(version) !== epoch))
    return null;
  const chains: Chain[] = [];
  for (const ofKey of Map.groupBy(writes, ({ key }) => keyText(key)).values()) {
    const chain = chainOf(ofKey);
    if (chain === null) return null;
    chains.push(chain);
  }
  return chains;
}

const matched = new WeakMap<TableImage, { table: TargetTable; columns: readonly TargetColumn[] | null }>();

/**
 * Returns the target's columns for an incoming row, or null if the table has columns that the row lacks. Only the slow
 * path checks whether the values of such columns may be overwritten.
 */
function columnsOf(table: TargetTable, image: TableImage): readonly TargetColumn[] | null {
  const known = matched.get(image);
  if (known?.table === table) return known.columns;
  const found = matchColumns(table, image);
  const columns = missingColumns(table, found).length === 0 ? found : null;
  matched.set(image, { table, columns });
  return columns;
}

/**
 * Builds the `copy` statements for new keys. `copy` fails if a row or a version exists, so these keys need no other
 * check. The lock statement has already refused keys that have a version, so `copy` fails only if a key was written
 * since.
 */
function copiesOf(table: TargetTable, chains: readonly Chain[]): { text: string; data: CopyData }[] | null {
  if (chains.length === 0) return [];
  const copies: { text: string; data: CopyData }[] = [];
  for (const [image, group] of Map.groupBy(chains, ({ row }) => row!.table)) {
    const columns = columnsOf(table, image);
    if (columns === null) return null;
    const rows = group.map(({ row }) => valuesFor(columns, row as RowImage));
    copies.push({ text: copyRowsSql(table, columns), data: binaryRows(rows) });
  }
  copies.push({ text: copyVersionsSql(table), data: firstVersionRows(chains) });
  return copies.map(({ text, data }) => ({ text: `${text} where not ${isRefusedSql}`, data }));
}

/** Rows that exist are written first, because one of them may give up a unique value that a new row needs. */
const writeOrder = ['update', 'upsert', 'insert'];

function groupsOf(table: TargetTable, chains: readonly Chain[]): RowGroup[] | null {
  const groups = new Map<string, RowGroup>();
  for (const [at, { write, row }] of chains.entries()) {
    if (write === 'delete') continue;
    const all = columnsOf(table, row!.table);
    if (all === null) return null;
    const columns = write === 'update' ? all.filter((_, place) => row!.values[place] !== undefined) : all;
    const values = row!.values.filter((value) => value !== undefined);
    const name = `${writeOrder.indexOf(write)} ${columns.map((column) => table.columns.indexOf(column)).join()}`;
    let group = groups.get(name);
    if (group === undefined) groups.set(name, (group = { write, columns, rows: [] }));
    group.rows.push({ place: at + 1, values: valuesFor(columns, { values }) });
  }
  const isSendable = ({ columns, rows }: RowGroup): boolean =>
    table.key.every((key) => columns.some(({ name }) => name === key.name)) &&
    (rows.length <= listedRowsMax || !columns.some(({ goesAlone }) => goesAlone));
  const sorted = [...groups.keys()].sort().map((name) => groups.get(name)!);
  return sorted.every(isSendable) ? sorted : null;
}
