/**
 * Runs one node's part of one or more write requests as one transaction. No two requests have a common key.
 *
 * Usually all statements are sent in one pipeline, the commit included, and the server answers once. Some statements
 * check the preconditions, and refuse the commit if one fails. In that case, or if something has to be decided before
 * the commit, the transaction runs in several round trips (`writeInSteps`). If the connection is lost,
 * `progress.commitSent` tells the caller whether the writes may have been committed.
 */
import type pg from 'pg';
import { confirmedSql } from '../../../changelog/index.pg.ts';
import { findChange } from '../../../tables/changed-table.pg.ts';
import type { CollectionTable, VectorType } from '../../../tables/definition.ts';
import { generationSql } from '../../../tables/epoch.ts';
import { inVersions } from '../../../tables/key-sql.ts';
import { hasAnyIdSql } from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import {
  deletedVersionsStatement,
  deleteStatement,
  insertStatement,
  lockRowsStatement,
  newRequestsStatement,
  requestStatement,
  statement,
  upsertStatement,
  versionsStatement,
  writtenVersionsStatement,
  type NamedStatement,
} from '../../../tables/write-statements.ts';
import { hlcFromMs } from '../../../model/clocks/hlc.ts';
import { dotOf } from '../../../model/versioning/version-view.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { int8Array, jsonbArray, textArray, uuidArray } from '../../../postgres/binary-array.ts';
import { runBulk } from '../../../postgres/bulk-statement.pg.ts';
import { runPrepared } from '../../../postgres/driver/statements.pg.ts';
import { throwIfRefused } from '../../../postgres/refusal.ts';
import { SendBuffer } from '../../../postgres/send-buffer.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import {
  committing,
  committingAtOnce,
  beginPipelined,
  beginRefusable,
  commitUnlessRefused,
  type CommitProgress,
} from '../../../postgres/transaction.pg.ts';
import type { ExpectedTopology } from '../expected-topology.ts';
import {
  keyIdOf,
  writeName,
  type RequestIdentity,
  type WrittenKey,
  type NodeOutcome,
  type RecordedKey,
  type WritePart,
  type KeyItem,
  type WriteItem,
} from '../writes.ts';
import { assertTopology } from './topology-check.pg.ts';

export interface TransactionOptions {
  readonly client: pg.PoolClient;
  readonly table: CollectionTable;
  readonly timeoutMs: number;
  /** How long a statement waits for a lock. Undefined: until the statement timeout. */
  readonly lockTimeoutMs?: number;
  /**
   * Allows the commit to be sent with the writes, if the transaction begins before this time on the clock of the node.
   * Without this limit, a node that was frozen would still commit when it continues. Such a late write would win
   * against everything that was written on other nodes meanwhile.
   */
  readonly beginsBeforeMs?: number;
  /** The earliest timestamp that the new versions may get. 0: the node's clock alone decides. */
  readonly notBeforeMs?: number;
  /** If true, the keys that users' triggers write are appended to the setting `pgquorum.triggered`. */
  readonly listsTriggered?: boolean;
  /** If true, users' triggers may count without `checkTryIds`. */
  readonly mayCount?: boolean | undefined;
  readonly progress: CommitProgress;
  /** The topology that the node must agree with. */
  readonly expected: readonly ExpectedTopology[];
}

/**
 * Sends queries that read the written rows. They are sent together with the commit and run after it. Never rejects.
 */
export type ReadWritten = (client: pg.PoolClient, written: readonly WrittenKey[]) => Promise<void>;

export interface WriteOptions<T extends KeyItem> extends TransactionOptions {
  readonly parts: readonly WritePart<T>[];
  /** Called with the written keys of the parts that have `readsBack` set. */
  readonly readBack?: ReadWritten | undefined;
}

/** The comparison of JavaScript gives the same order as the bytes in UTF-8, unless a text has surrogates. */
const surrogate = /[\ud800-\udfff]/;

export function byBytes(a: string, b: string): number {
  if (surrogate.test(a) || surrogate.test(b)) return Buffer.compare(Buffer.from(a), Buffer.from(b));
  return a < b ? -1 : Number(a > b);
}

export const run = <R extends pg.QueryResultRow>(
  client: pg.PoolClient,
  prepared: NamedStatement,
  values: unknown[],
) => runPrepared<R>(client, { ...prepared, values });

/**
 * Begins the transaction and checks the topology, before anything is written or read. `request` is the id of the
 * request, or a JSON object with the request id of each key. Generic plans are forced, because the server would
 * otherwise plan statements with array parameters on every run.
 */
export function beginWrite(
  {
    client,
    timeoutMs,
    lockTimeoutMs,
    expected,
    notBeforeMs = 0,
    listsTriggered,
    mayCount,
  }: TransactionOptions,
  request: string,
  begin = beginPipelined,
): Promise<unknown> {
  const statementMs = Math.max(1, Math.ceil(timeoutMs));
  const begun = awaitAll([
    begin(client, {
      'pgquorum.request': request,
      statement_timeout: String(statementMs),
      idle_in_transaction_session_timeout: String(statementMs + 1000),
      plan_cache_mode: 'force_generic_plan',
      ...(lockTimeoutMs === undefined ? {} : { lock_timeout: String(lockTimeoutMs) }),
      ...(listsTriggered === true ? { 'pgquorum.triggered': 'on' } : {}),
      ...(mayCount === true ? { 'pgquorum.may_count': 'on' } : {}),
      ...(notBeforeMs === 0 ? {} : { 'pgquorum.least_hlc': String(hlcFromMs(notBeforeMs)) }),
    }),
    ...expected.map((topology) => assertTopology(client, topology)),
  ]);
  begun.catch(() => undefined); // no unhandled rejection: callers await it later
  return begun;
}

/** The setting `pgquorum.request` for a transaction. */
export function requestSetting(parts: readonly WritePart<KeyItem>[]): string {
  if (parts.length === 1) return parts[0]!.request.id;
  return JSON.stringify(
    Object.fromEntries(parts.flatMap(({ request, items }) => items.map(({ id }) => [id, request.id]))),
  );
}

/**
 * Throws `table_changed` if rows were written to a table that lacks the collection's triggers: such rows have no
 * version of this transaction. Versions that are missing for other reasons are ignored here.
 */
export async function checkVersioned(
  { client, table }: TransactionOptions,
  keys: readonly string[],
  versions: readonly WrittenKey[],
): Promise<void> {
  if (versions.filter(({ own }) => own).length >= keys.length) return;
  const changed = await findChange(client, table.collection);
  if (changed !== null) throw changed;
}

/** Sends the statements that write the items and those that verify the result. Returns the versions. */
type SendWrite<T> = (items: readonly T[]) => Promise<readonly WrittenKey[]>;

const inKeyOrder = <T extends KeyItem>(parts: readonly WritePart<T>[]): T[] =>
  parts.flatMap(({ items }) => items).toSorted((a, b) => byBytes(a.id, b.id));

const outcomeOf = (
  written: readonly WrittenKey[],
  recorded: NodeOutcome['recorded'] = new Map(),
): NodeOutcome => ({ written: new Map(written.map((row) => [row.id, row])), recorded });

/** Returns null if a statement refused the commit. In that case nothing was written. */
async function writeAtOnce<T extends KeyItem>(
  options: WriteOptions<T>,
  send: SendWrite<T>,
): Promise<NodeOutcome | null> {
  const { client, parts, progress } = options;
  try {
    const [, , , written] = await committingAtOnce(
      client,
      progress,
      () =>
        awaitAll([
          beginWrite(options, requestSetting(parts), beginRefusable),
          proveNew(options),
          checkTryIds(options),
          send(inKeyOrder(parts)),
        ]),
      commitUnlessRefused,
    );
    return outcomeOf(written);
  } catch (cause) {
    if (hasCondition(cause, 'commit_refused')) return null;
    throw cause;
  }
}

const keyedParts = <T extends KeyItem>(parts: readonly WritePart<T>[]): WritePart<T>[] =>
  parts.filter(({ request }) => request.bodyHash !== null);

/** Refuses the commit if an earlier try of a request with an idempotency key has already written one of its rows. */
export function proveNew<T extends KeyItem>({
  client,
  table,
  parts,
}: WriteOptions<T>): Promise<unknown> | undefined {
  const keyed = keyedParts(parts);
  if (keyed.length === 0) return undefined;
  const pairs = keyed.flatMap(({ request, items }) => items.map(({ id }) => [request.id, id] as const));
  return awaitAll([
    lockRequests(
      client,
      keyed.map(({ request }) => request),
    ),
    throwIfRefused(
      run(client, newRequestsStatement(), [
        table.collection,
        uuidArray(pairs.map(([request]) => request)),
        textArray(pairs.map(([, id]) => id)),
      ]),
    ),
  ]);
}

const tryIdsStatement = statement(
  `select set_config('pgquorum.may_count', 'on', true) where not exists (
     select from unnest($1::uuid[], $2::text[], $3::uuid[]) u (request, key, try_id)
     where u.try_id <> (
       select f.permit from pgquorum.request_fence f where f.request = u.request and f.key = u.key collate "C"))`,
);

/**
 * Lets users' triggers count if all requests of the commit have a valid try id (quorum/writes/counting-triggers.ts).
 * Send this after `lockRequests`, which keeps new fences out until the commit.
 */
export function checkTryIds({ client, parts }: WriteOptions<KeyItem>): Promise<unknown> | undefined {
  if (parts.some(({ request }) => request.tryId === undefined)) return undefined;
  const keys = parts.flatMap(({ request, items }) => items.map(({ id }) => ({ request, id })));
  return run(client, tryIdsStatement, [
    uuidArray(keys.map(({ request }) => request.id)),
    textArray(keys.map(({ id }) => id)),
    uuidArray(keys.map(({ request }) => request.tryId!)),
  ]);
}

/** Writes in several round trips, so that `write` can send statements that depend on earlier results. */
export function writeInSteps<T extends KeyItem>(
  options: WriteOptions<T>,
  write: (items: readonly T[]) => Promise<readonly WrittenKey[]>,
): Promise<NodeOutcome> {
  const { client, parts, progress } = options;
  const work = async (): Promise<NodeOutcome> => {
    const begun = beginWrite(options, requestSetting(parts));
    // Waits for the server only if a request may have had earlier tries.
    const [, recorded = new Map<string, RecordedKey>()] =
      keyedParts(parts).length === 0 ? [] : await awaitAll([begun, recall(options)]);
    const left = inKeyOrder(parts).filter(({ id }) => !recorded.has(id));
    const [, , written = []] = await awaitAll([
      begun,
      checkTryIds(options),
      left.length === 0 ? undefined : write(left),
    ]);
    return outcomeOf(written, recorded);
  };
  return committing(client, progress, work, ({ written }) => readBack(options, written));
}

async function readBack<T extends KeyItem>(
  { client, parts, readBack: read }: WriteOptions<T>,
  written: NodeOutcome['written'],
): Promise<void> {
  const rows = parts.flatMap(({ items, readsBack }) =>
    readsBack ? items.flatMap(({ id }) => written.get(id) ?? []) : [],
  );
  if (rows.length > 0) await read?.(client, rows);
}

/** Reads what earlier attempts of these requests wrote on this node. */
async function recall<T extends KeyItem>({
  client,
  table,
  parts,
}: WriteOptions<T>): Promise<Map<string, RecordedKey>> {
  const keyed = keyedParts(parts);
  const [, ...found] = await awaitAll([
    lockRequests(
      client,
      keyed.map(({ request }) => request),
    ),
    ...keyed.map(({ request, items }) =>
      runPrepared<RecordedKey>(
        client,
        requestStatement(
          table,
          request.id,
          items.map(({ id }) => id),
        ),
      ),
    ),
  ]);
  const counting = found.flatMap(({ rows }, at) =>
    rows.filter(
      (row) => row.isUnchanged || keyed[at]!.request.lost?.has(writeName(row.id, dotOf(row))) !== true,
    ),
  );
  return new Map(counting.map((row) => [row.id, row]));
}

/** The key of a request's advisory lock. */
const lockOf = (request: RequestIdentity): bigint =>
  BigInt.asIntN(64, BigInt(`0x${keyIdOf(request).replaceAll('-', '').slice(0, 16)}`));

/**
 * Takes advisory locks, so that a concurrent repeat waits for the first request to end. Records the idempotency keys,
 * and fails if this node knows one of them with another body.
 */
export async function lockRequests(
  client: pg.PoolClient,
  requests: readonly RequestIdentity[],
): Promise<void> {
  await run(client, statement('select pgquorum.claim_requests($1, $2, $3)'), [
    uuidArray(requests.map(keyIdOf)),
    textArray(requests.map(({ bodyHash }) => bodyHash)),
    int8Array(requests.map(lockOf).toSorted((a, b) => (a < b ? -1 : a > b ? 1 : 0))),
  ]);
}

export interface UpsertOptions extends WriteOptions<WriteItem> {
  readonly vectorType: VectorType;
  /** The oid of the type that embeddings are sent as. */
  readonly vectorOid: number;
  /** Keys that have a row are left as they are. */
  readonly onlyNew?: boolean;
}

/**
 * The latest time at which the transaction may begin if its commit is sent with the writes. Null if the commit must be
 * sent separately: the rows are read back with it, or the transaction may take long. If the commit of a long
 * transaction were sent early, a caller that times out would not know whether the write was done.
 */
const atOnceUntil = ({ readBack: read, beginsBeforeMs }: WriteOptions<KeyItem>): string | null =>
  beginsBeforeMs === undefined || read !== undefined ? null : String(beginsBeforeMs);

export async function upsertOn(options: UpsertOptions): Promise<NodeOutcome> {
  const { table } = options;
  const until = atOnceUntil(options);
  if (until !== null) {
    const done = await writeAtOnce(options, (items) =>
      sendUpsert(options, items, writtenVersionsStatement(table, confirmedSql), [until, items.length]),
    );
    if (done !== null) return done;
  }
  return writeInSteps(options, (items) => upsertItems(options, items));
}

/** Writes items, which are in key order, in a transaction that has begun. */
export async function upsertItems(
  options: UpsertOptions,
  items: readonly WriteItem[],
): Promise<readonly WrittenKey[]> {
  if (items.length === 0) return [];
  const written = await sendUpsert(options, items, versionsStatement(options.table), []);
  await checkVersioned(
    options,
    items.map(({ id }) => id),
    written,
  );
  // A trigger may skip an update that would change nothing. The row then keeps its old version, which counts as
  // written.
  if (written.filter(({ own, deleted }) => own || !deleted).length < items.length)
    throw new PgquorumError(
      'constraint_violated',
      'a trigger of the table prevents the write of the row, or changes its key',
    );
  return written;
}

async function sendUpsert(
  options: UpsertOptions,
  items: readonly WriteItem[],
  versionsOf: NamedStatement,
  proof: readonly unknown[],
): Promise<WrittenKey[]> {
  const [, assigned, versions] = await awaitAll([
    awaitAll(upsertRows(options, items)),
    assignFields(options, items),
    run<WrittenKey>(options.client, versionsOf, [textArray(items.map(({ id }) => id)), ...proof]),
  ]);
  const operations = new Map(assigned?.rows.map(({ id, ...dot }) => [id, dot]));
  return versions.rows.map((row) =>
    operations.has(row.id) ? { ...row, operation: operations.get(row.id)! } : row,
  );
}

/**
 * Sets the CRDT fields of the items. The id of the request is always passed, even without an idempotency key. If
 * another node repeats the write before it has received these values, the id keeps the values from being counted twice.
 */
function assignFields(
  { client, table, parts }: UpsertOptions,
  items: readonly WriteItem[],
): Promise<pg.QueryResult<{ id: string; origin: number; counter: string }>> | undefined {
  const having = items.filter(({ crdt }) => crdt !== undefined);
  if (having.length === 0) return undefined;
  const requests = new Map(parts.flatMap((part) => part.items.map(({ id }) => [id, part.request.id])));
  return run(client, assignStatement, [
    table.collection,
    textArray(having.map(({ id }) => id)),
    jsonbArray(having.map(({ crdt }) => crdt!)),
    uuidArray(having.map(({ id }) => requests.get(id)!)),
  ]);
}

const assignStatement = statement(
  `select w.id, a.origin, a.counter::text as counter
    from unnest($2::text[], $3::jsonb[], $4::uuid[]) w(id, crdt, request),
    lateral pgquorum.crdt_assign($1, w.id, w.crdt, w.request) a`,
);

/** The memory in which bulk upserts are encoded. All requests share it. */
const buffer = new SendBuffer();

function upsertRows(
  { client, table, vectorType, vectorOid, onlyNew = false }: UpsertOptions,
  items: readonly WriteItem[],
): Promise<unknown>[] {
  if (items.length === 0) return [];
  const embeddings = { elementOid: vectorOid, values: items.map((item) => item.embedding) };
  const ids = textArray(items.map((item) => item.id));
  const columns = [ids, embeddings, jsonbArray(items.map((item) => item.metadata))];
  return [
    ...(table.attached === undefined ? [] : [run(client, lockRowsStatement(table, 'no key update'), [ids])]),
    runBulk(client, { ...(onlyNew ? insertStatement : upsertStatement)(table, vectorType), columns, buffer }),
  ];
}

async function sendDelete(
  { client, table }: TransactionOptions,
  items: readonly KeyItem[],
  versions: NamedStatement,
  proof: readonly unknown[],
) {
  const ids = textArray(items.map(({ id }) => id));
  const [, deleted, found] = await awaitAll([
    run(client, lockRowsStatement(table, 'update'), [ids]),
    run<{ id: string }>(client, deleteStatement(table), [ids]),
    run<WrittenKey>(client, versions, [ids, ...proof]),
  ]);
  const gone = new Set(deleted.rows.map((row) => row.id));
  return { gone, written: found.rows.filter((row) => gone.has(row.id)) };
}

/** Deletes rows in a transaction that has begun. Returns the versions of those that were there. */
export async function deleteItems(
  options: TransactionOptions,
  items: readonly KeyItem[],
): Promise<WrittenKey[]> {
  const { gone, written } = await sendDelete(options, items, versionsStatement(options.table), []);
  await checkVersioned(options, [...gone], written);
  return written;
}

/** Keys that have no row are neither in `written` nor in `recorded`. */
export async function deleteOn(options: WriteOptions<KeyItem>): Promise<NodeOutcome> {
  const until = atOnceUntil(options);
  const done =
    until === null
      ? null
      : await writeAtOnce(
          options,
          async (items) =>
            (await sendDelete(options, items, deletedVersionsStatement(options.table, confirmedSql), [until]))
              .written,
        );
  return done ?? writeInSteps(options, (items) => deleteItems(options, items));
}

/** Skips a collection that has become leased meanwhile, because its trigger has set the epoch itself. */
const epochStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `update ${versionTable(table)} v set epoch = v.epoch - ${generationSql} + $2
     where ${hasAnyIdSql(inVersions(table), 'v')} and ${generationSql} < $2 and v.xmin = pg_current_xact_id()::xid
       and not exists (select from pgquorum.collection c where c.name = $3 and c.definition ->> 'writes' = 'leased')`,
  );

/** Raises the epoch of the versions that this transaction has written to a writer generation. */
export const raiseEpochs = (
  { client, table }: TransactionOptions,
  ids: readonly string[],
  generation: number,
): Promise<unknown> | false =>
  generation > 0 && run(client, epochStatement(table), [textArray(ids), generation, table.collection]);
