/**
 * Applies patches on one node: rows and their CRDT fields, in one transaction. The rows are locked before anything is
 * read. So the version that If-Match compares and the metadata to merge into do not change before the commit. A
 * refused patch changes nothing.
 *
 * All statements of a patch are sent in one pipeline. One of them decides whether the patch is allowed, and notes that
 * in the setting `pgquorum.patch`. The writing statements do nothing if it is not allowed. Usually the commit is in the
 * pipeline too, as in write-rows.pg.ts.
 */
import type pg from 'pg';
import { confirmedSql } from '../../../changelog/index.pg.ts';
import {
  castSql,
  embeddingColumn,
  metadataColumn,
  sentAs,
  typeSql,
  type CollectionTable,
  type VectorType,
} from '../../../tables/definition.ts';
import { inVersions } from '../../../tables/key-sql.ts';
import { columnTextSql, hasIdSql } from '../../../tables/row-address.ts';
import { versionTable } from '../../../tables/trigger.ts';
import { statement, versionsStatement, type NamedStatement } from '../../../tables/write-statements.ts';
import { sameDot } from '../../../model/clocks/dot.ts';
import { dotOf, type VersionColumns } from '../../../model/versioning/version-view.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { textArray } from '../../../postgres/binary-array.ts';
import { quoteName, quoteTable, quoteText } from '../../../postgres/identifier.ts';
import { refuseCommitSql, throwIfRefused } from '../../../postgres/refusal.ts';
import { asReplica } from '../../../postgres/rights.pg.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import {
  beginRefusable,
  committing,
  committingAtOnce,
  commitUnlessRefused,
} from '../../../postgres/transaction.pg.ts';
import { versionMismatch } from '../if-match.ts';
import {
  metadataBytesMax,
  patchesRow,
  writeName,
  type DotColumns,
  type PatchRecord,
  type WrittenPatch,
  type FirstOutcome,
  type PatchOutcome,
  type BasedPatch,
  type Unchanged,
  type PatchItem,
  type RequestIdentity,
  type WrittenKey,
} from '../writes.ts';
import { stampColumns, useReservations } from './reservations.pg.ts';
import {
  beginWrite,
  checkVersioned,
  byBytes,
  lockRequests,
  requestSetting,
  proveNew,
  run,
  checkTryIds,
  type TransactionOptions,
} from './write-rows.pg.ts';

export interface Patch {
  readonly request: RequestIdentity;
  readonly item: BasedPatch;
}

export interface PatchOptions extends TransactionOptions {
  readonly vectorType: VectorType;
  /** Whether the table has counters or merged columns. */
  readonly mergesColumns?: boolean;
  /** Each patch is for a different key. */
  readonly patches: readonly Patch[];
}

const rowsOf = (table: CollectionTable): string => quoteTable({ schema: table.schema, name: table.table });

/** Returns what a request did to a key. */
export async function patchRecords(
  client: pg.PoolClient,
  table: CollectionTable,
  { request, key }: { readonly request: string; readonly key: string },
): Promise<PatchRecord[]> {
  const found = await run<PatchRecord>(
    client,
    statement(
      `select r.origin, r.counter::text as counter, r.hlc = 0 as operation,
         case when v.origin is not null then
         jsonb_build_object('hlc', v.hlc::text, 'origin', v.origin, 'counter', v.counter::text, 'clock', v.clock) end as
         now
       from (
         select r.origin, r.counter, r.hlc from pgquorum.request r
         where r.collection = $1 and r.request = $2 and r.key = $3
         union select w.origin, w.counter, w.hlc from ${versionTable(table)} w
         where ${hasIdSql(inVersions(table), 'w', '$3::text')} and w.request = $2
       ) r left join ${versionTable(table)} v on ${hasIdSql(inVersions(table), 'v', '$3::text')}`,
    ),
    [table.collection, request, key],
  );
  return found.rows;
}

/** Resolves with the outcomes by key. */
export async function patchOn(request: PatchOptions): Promise<ReadonlyMap<string, PatchOutcome>> {
  const options = { ...request, patches: request.patches.toSorted((a, b) => byBytes(a.item.id, b.item.id)) };
  const { beginsBeforeMs, patches } = options;
  const isAtOnce = beginsBeforeMs !== undefined && patches.every(mayCommitAtOnce);
  return (isAtOnce ? await patchAtOnce(options, beginsBeforeMs) : null) ?? patchInSteps(options);
}

/**
 * Whether the commit may be sent together with the writes. If it is sent that way, every lost connection leaves the
 * outcome unknown. So it is not allowed for operations on CRDT fields without an idempotency key: they could not be
 * retried on another node.
 */
const mayCommitAtOnce = ({ request, item }: Patch): boolean =>
  request.mayBeCommitted !== true && (item.operations === null || request.bodyHash !== null);

const partsOf = ({ patches }: PatchOptions) =>
  patches.map(({ request, item }) => ({ request, items: [item] }));

/** Returns null if a statement refused the commit. In that case nothing was written. */
async function patchAtOnce(
  options: PatchOptions,
  beginsBeforeMs: number,
): Promise<ReadonlyMap<string, PatchOutcome> | null> {
  const { client, table, progress, patches } = options;
  const parts = partsOf(options);
  const sendProven = (patch: Patch) =>
    awaitAll([
      sendPatch(options, patch),
      throwIfRefused(
        run(client, proofStatement(table), [patch.item.id, String(beginsBeforeMs), patchesRow(patch.item)]),
      ),
      useReservations(options, [patch.item], {
        mergedColumns: mergedColumnsOf(options, patch.item),
        onMiss: 'refuse-commit',
      }),
    ]);
  try {
    const [, , , answers] = await committingAtOnce(
      client,
      progress,
      () =>
        awaitAll([
          beginWrite(options, requestSetting(parts), beginRefusable),
          proveNew({ ...options, parts }),
          checkTryIds({ ...options, parts }),
          awaitAll(patches.map(sendProven)),
        ]),
      commitUnlessRefused,
    );
    return new Map(patches.map(({ item }, at) => [item.id, outcomeOf(options, item, answers[at]![0])]));
  } catch (cause) {
    if (hasCondition(cause, 'commit_refused')) return null;
    throw cause;
  }
}

function patchInSteps(options: PatchOptions): Promise<ReadonlyMap<string, PatchOutcome>> {
  const { client, progress, patches } = options;
  return committing(client, progress, async () => {
    const begun = beginWrite(options, requestSetting(partsOf(options)));
    const outcomes = new Map<string, PatchOutcome>();
    const repeated = patches.filter(
      ({ request }) => request.bodyHash !== null || request.mayBeCommitted === true,
    );
    if (repeated.length > 0) {
      const [, recorded] = await awaitAll([begun, recall(options, repeated)]);
      for (const [at, records] of recorded.entries())
        if (records.length > 0) outcomes.set(repeated[at]!.item.id, { kind: 'recorded', records });
    }
    const left = patches.filter(({ item }) => !outcomes.has(item.id));
    const [, , done] = await awaitAll([
      begun,
      checkTryIds({ ...options, parts: partsOf(options) }),
      awaitAll(left.map((patch) => patchChecked(options, patch))),
    ]);
    // The commit is not sent yet, so a refused patch is never in doubt.
    if (patches.length === 1 && done[0]?.kind === 'refused') throw done[0].error;
    for (const [at, { item }] of left.entries()) outcomes.set(item.id, done[at]!);
    return outcomes;
  });
}

/** Applies one patch in a transaction that has begun. Throws if the patch is refused. */
export async function patchOne(
  baseOptions: Omit<PatchOptions, 'patches'>,
  patch: Patch & { readonly item: { readonly needs?: never } },
): Promise<WrittenPatch> {
  const options = { ...baseOptions, patches: [patch] };
  const [outcome] = await awaitAll([
    patchChecked(options, patch),
    stampColumns(options, [patch.item.id], mergedColumnsOf(options, patch.item)),
  ]);
  if (outcome.kind === 'refused') throw outcome.error;
  return outcome as WrittenPatch;
}

/** Reads what earlier attempts of these requests wrote. */
async function recall({ client, table }: PatchOptions, repeated: readonly Patch[]): Promise<PatchRecord[][]> {
  const keyed = repeated.flatMap(({ request }) => (request.bodyHash === null ? [] : [request]));
  const [, ...records] = await awaitAll([
    keyed.length === 0 ? undefined : lockRequests(client, keyed),
    ...repeated.map(({ request, item }) =>
      patchRecords(client, table, { request: request.id, key: item.id }),
    ),
  ]);
  return repeated.map(({ request: { lost }, item }, at) => {
    if (lost === undefined) return records[at]!;
    const counting = records[at]!.filter((record) => !lost.has(writeName(item.id, dotOf(record))));
    return counting.some(({ operation }) => !operation) ? counting : [];
  });
}

/** The version of the key before the patch. Its columns are null if the key has none. */
type Verdict = (VersionColumns | { readonly origin: null }) & {
  readonly confirmed: WrittenPatch['confirmed'];
  readonly verdict: 'allowed' | 'behind' | 'missing' | 'mismatch';
};

interface WrittenRow {
  readonly verdict: 'written' | 'too large';
  readonly plain: boolean;
  readonly hasValues?: boolean;
}

/** The answers to the statements of one patch. */
interface Answers {
  readonly before: Verdict;
  readonly row: WrittenRow | undefined;
  readonly operation: DotColumns | undefined;
  readonly version: WrittenKey | undefined;
}

/**
 * Sends the statements of one patch. The row is written before the CRDT operations run, because the operations need a
 * version, and writing the row creates one if the key had none.
 */
async function sendPatch(options: PatchOptions, { request, item }: Patch): Promise<Answers> {
  const { client, table } = options;
  const { id, needs = {}, ifMatch, operations } = item;
  const [, before, row, operated, versions] = await awaitAll([
    run(client, lockStatement(table), [id]),
    // A separate statement after the lock: its snapshot includes the writes that the lock waited for.
    run<Verdict>(client, verdictStatement(table), [id, JSON.stringify(needs), ifMatch]),
    patchesRow(item) ? writeRow(options, item) : undefined,
    operations === null
      ? undefined
      : // Without an idempotency key nobody repeats the request, so the state need not remember its id.
        run<DotColumns>(client, operationsStatement, [
          table.collection,
          id,
          operations,
          request.bodyHash === null ? null : request.id,
        ]),
    run<WrittenKey>(client, versionsStatement(table), [textArray([id])]),
  ]);
  return {
    before: before.rows[0]!,
    row: row?.rows[0],
    operation: operated?.rows[0],
    version: versions.rows[0],
  };
}

const isPatchedSql = (table: CollectionTable, alias: string): string => hasIdSql(table, alias, '$1::text');

const metadataBytesSql = (table: CollectionTable): string =>
  `coalesce(octet_length(${columnTextSql('t', metadataColumn(table))}), 0)`;

const verdictSql = `current_setting('pgquorum.patch')`;

/** Locks the row. Stores the size of its metadata in a setting, or an empty text if there is no such row. */
const lockStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select set_config('pgquorum.patch_bytes', coalesce((select ${metadataBytesSql(table)} from ${rowsOf(table)} t
      where ${isPatchedSql(table, 't')} for no key update)::text, ''), true)`,
  );

/** $2: the clock that the node must have seen. $3: the version of If-Match. */
const verdictStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select v.hlc::text as hlc, v.origin, v.counter::text as counter, v.clock,
       (select n.number from pgquorum.node n where ${confirmedSql}) as confirmed,
       set_config('pgquorum.patch', case
         when exists (select from jsonb_each_text($2::jsonb) n
           where n.value::bigint > coalesce((coalesce(v.seen, v.clock) ->> n.key)::bigint, 0)) then 'behind'
         when current_setting('pgquorum.patch_bytes') = '' then 'missing'
         when $3::text <> coalesce(v.origin || '.' || v.counter, '')
           and $3 is distinct from pgquorum.derived_from(v.request, v.counter) then 'mismatch'
         else 'allowed' end, true) as verdict
     from (select) one left join ${versionTable(table)} v on ${isPatchedSql(inVersions(table), 'v')}`,
  );

const operationsStatement = statement(
  `select c.origin, c.counter::text as counter from pgquorum.crdt_change($1, $2, $3, $4) c
    where ${verdictSql} in ('allowed', 'written')`,
);

/**
 * Refuses the commit, and returns a row, if `patchChecked` may have a reason to throw, or if the transaction
 * began after the time $2, in ms. $3: whether the patch changes the row.
 */
const proofStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select ${refuseCommitSql('the patch needs a check, or is late')}
     where not (transaction_timestamp() < to_timestamp($2::float8 / 1000) and case ${verdictSql}
       when 'allowed' then not $3::boolean
       when 'too large' then false
       when 'written' then exists (select from ${versionTable(table)} v
         where ${isPatchedSql(inVersions(table), 'v')} and v.xmin = pg_current_xact_id()::xid)
       else true end)`,
  );

/** Throws if the patch was allowed, but its transaction must not be committed. */
async function patchChecked(options: PatchOptions, patch: Patch): Promise<FirstOutcome> {
  const { item } = patch;
  const [answers] = await awaitAll([
    sendPatch(options, patch),
    useReservations(options, [item], { mergedColumns: mergedColumnsOf(options, item), onMiss: 'throw' }),
  ]);
  const { before, row, version } = answers;
  if (before.verdict === 'allowed' && patchesRow(item)) {
    if (row === undefined)
      throw new PgquorumError('constraint_violated', 'a trigger of the table prevents the write of the row');
    if (row.verdict === 'too large')
      throw new PgquorumError(
        'invalid_metadata',
        `metadata: this patch would make the metadata larger than ${metadataBytesMax} bytes`,
      );
    await checkVersioned(options, [item.id], version === undefined ? [] : [version]);
  }
  return outcomeOf(options, item, answers);
}

function outcomeOf({ table }: PatchOptions, item: PatchItem, answers: Answers): FirstOutcome {
  const { before, row, operation = null, version } = answers;
  const base = before.origin === null ? undefined : before;
  switch (before.verdict) {
    case 'behind':
      return { kind: 'behind' };
    case 'missing':
      return {
        kind: 'refused',
        error: new PgquorumError('vector_not_found', `vector ${JSON.stringify(item.id)}`),
      };
    case 'mismatch':
      return { kind: 'refused', error: versionMismatch(base ?? null) };
    case 'allowed': {
      if (version === undefined) throw new PgquorumError('version_missing', 'the row has no version');
      const unchanged = unchangedBy(table, item, { base, version, isPlain: row?.plain === true });
      return {
        kind: 'written',
        version,
        operation,
        unchanged,
        confirmed: before.confirmed,
        hasValues: row?.hasValues,
      };
    }
  }
}

/**
 * Reports which values a patch has left unchanged. If the patch updates the row, that is known only for a plain table
 * (`pgquorum.is_plain`). In other tables, a trigger or a rule may change the vector too.
 */
function unchangedBy(
  table: CollectionTable,
  item: PatchItem,
  {
    base,
    version,
    isPlain,
  }: { readonly base: DotColumns | undefined; readonly version: DotColumns; readonly isPlain: boolean },
): Unchanged | undefined {
  const dot = dotOf(version);
  if (!patchesRow(item)) return { kind: 'row', dot };
  const column = embeddingColumn(table);
  // With an embedder, a patch of the text also removes the embedding, so the embedding may have changed.
  if (table.embedded !== undefined) return undefined;
  if (!isPlain || item.embedding !== undefined || column === null || base === undefined) return undefined;
  return sameDot(dotOf(base), dot) ? undefined : { kind: 'column', dot, base: dotOf(base), column };
}

const patchedColumns = (table: CollectionTable, { metadata, embedding }: PatchItem): string[] => [
  ...(metadata === null ? [] : [metadataColumn(table)!]),
  ...(embedding === undefined ? [] : [embeddingColumn(table)!]),
];

const mergedColumnsOf = ({ table, mergesColumns }: PatchOptions, item: PatchItem): string[] =>
  mergesColumns === true ? patchedColumns(table, item) : [];

/** Updates the metadata, the embedding or both. A seal keeps their values, and only compares them with the patch. */
function writeRow(
  { client, table, vectorType }: PatchOptions,
  { id, metadata, embedding, isSeal = false }: PatchItem,
): Promise<pg.QueryResult<WrittenRow>> {
  const values: unknown[] = [id];
  const changes: [column: string, value: string][] = [];
  if (metadata !== null) {
    const column = quoteName(metadataColumn(table)!);
    changes.push([column, `pgquorum.merge_patch(t.${column}, $${values.push(metadata)}::jsonb)`]);
  }
  if (embedding !== undefined) {
    const sent = `$${values.push(embedding)}::${typeSql[sentAs[vectorType]]}`;
    changes.push([quoteName(embeddingColumn(table)!), castSql(sent, vectorType)]);
  }
  const sets = changes.map(([column, value]) => `${column} = ${isSeal ? `t.${column}` : value}`);
  const tests = changes.map(([column, value]) => `t.${column}::text is not distinct from (${value})::text`);
  const update = statement(
    `update ${rowsOf(table)} t set ${sets.join(', ')}
      where ${isPatchedSql(table, 't')} and (select ${verdictSql} = 'allowed')
      returning set_config('pgquorum.patch', case
          when ${metadataBytesSql(table)}
            <= greatest(${metadataBytesMax}, current_setting('pgquorum.patch_bytes')::int)
          then 'written' else 'too large' end, true) as verdict,
        pgquorum.is_planned_plain(${quoteText(rowsOf(table))}::regclass, null) as plain
        ${isSeal ? `, ${tests.join(' and ')} as "hasValues"` : ''}`,
  );
  const send = () => run<WrittenRow>(client, update, values);
  // No user has asked for a seal, so their triggers must neither count it nor skip it.
  return isSeal ? asReplica(client, send) : send();
}
