/**
 * Applies patches on one node: rows and their CRDT fields, in one transaction. The rows are locked before anything is
 * read. So the version that If-Match compares, the metadata to merge into and the rank of the model do not change
 * before the commit. A refused patch changes nothing.
 */
import type pg from 'pg';
import {
  castSql,
  embeddingColumn,
  metadataColumn,
  sentAs,
  typeSql,
  type CollectionTable,
  type VectorType,
} from '../../collections/definition.ts';
import { columnTextSql, hasIdSql, idSql } from '../../collections/row-address.ts';
import { versionTable } from '../../collections/trigger.ts';
import { checkIfMatch } from './if-match.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { textArray } from '../../postgres/binary-array.ts';
import { quoteName, quoteTable, quoteText } from '../../postgres/identifier.ts';
import { settled } from '../../postgres/settled.ts';
import { dotOf, type VersionColumns } from '../../model/versioning/version-view.ts';
import { sameDot } from '../../model/clocks/dot.ts';
import { metadataBytesMax } from './item.ts';
import { modelOutdated, type Models } from './model.ts';
import type { Unchanged } from './patch-delta.ts';
import { patchesRow, type PatchItem } from './patch-item.ts';
import { statement, versionsStatement, type NamedStatement } from '../../collections/write-statements.ts';
import { committing } from '../../postgres/transaction.pg.ts';
import {
  beginWrite,
  checkVersioned,
  byBytes,
  lockRequests,
  requestSetting,
  nameModel,
  run,
  writeName,
  type RequestIdentity,
  type TransactionOptions,
  type WrittenKey,
} from './transaction.pg.ts';

export interface DotColumns {
  readonly origin: number;
  readonly counter: string;
}

/** The effect of an earlier patch of this request on the row or its CRDT fields, and the row's current version. */
export interface PatchRecord extends DotColumns {
  readonly operation: boolean;
  readonly now: VersionColumns | null;
}

interface WrittenPatch {
  readonly kind: 'written';
  readonly version: VersionColumns;
  readonly operation: DotColumns | null;
  readonly unchanged: Unchanged | undefined;
}

export type PatchOutcome =
  | WrittenPatch
  | { readonly kind: 'recorded'; readonly records: readonly PatchRecord[] }
  | { readonly kind: 'refused'; readonly error: PgquorumError };

export interface Patch {
  readonly request: RequestIdentity;
  readonly item: PatchItem;
}

export interface PatchOptions extends TransactionOptions {
  readonly vectorType: VectorType;
  readonly models: Models;
  /** For different keys. */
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
         where ${hasIdSql(table, 'w', '$3::text')} and w.request = $2
       ) r left join ${versionTable(table)} v on ${hasIdSql(table, 'v', '$3::text')}`,
    ),
    [table.collection, request, key],
  );
  return found.rows;
}

/** Resolves with the outcomes by key. Throws the reason if the only patch is refused. */
export function patchOn(options: PatchOptions): Promise<ReadonlyMap<string, PatchOutcome>> {
  const { client, progress } = options;
  const patches = options.patches.toSorted((a, b) => byBytes(a.item.id, b.item.id));
  return committing(client, progress, async () => {
    const begun = beginWrite(
      options,
      requestSetting(patches.map(({ request, item }) => ({ request, items: [item] }))),
    );
    const outcomes = new Map<string, PatchOutcome>();
    const repeated = patches.filter(
      ({ request }) => request.bodyHash !== null || request.mayBeCommitted === true,
    );
    if (repeated.length > 0) {
      const [, recorded] = await settled([begun, recall(options, repeated)]);
      for (const [at, records] of recorded.entries())
        if (records.length > 0) outcomes.set(repeated[at]!.item.id, { kind: 'recorded', records });
    }
    const left = patches.filter(({ item }) => !outcomes.has(item.id));
    const [, found] = await settled([begun, settled(left.map(({ item }) => lockAndRead(options, item)))]);
    const writable = left.flatMap((patch, at) => {
      try {
        return [{ ...patch, bytesBefore: check(options, patch.item, found[at]!), base: found[at]!.version }];
      } catch (error) {
        // The commit is not sent yet, so a refused patch is never in doubt.
        if (patches.length === 1 || !isPgquorumError(error)) throw error;
        outcomes.set(patch.item.id, { kind: 'refused', error });
        return [];
      }
    });
    const written = await settled(writable.map((patch) => write(options, patch)));
    for (const [at, { item }] of writable.entries()) outcomes.set(item.id, written[at]!);
    return outcomes;
  });
}

/** Applies one patch in a transaction that has begun. Throws if the patch is refused. */
export async function patchOne(given: Omit<PatchOptions, 'patches'>, patch: Patch): Promise<WrittenPatch> {
  const options = { ...given, patches: [patch] };
  const found = await lockAndRead(options, patch.item);
  return write(options, { ...patch, bytesBefore: check(options, patch.item, found), base: found.version });
}

/** Reads what earlier attempts of these requests wrote. */
async function recall({ client, table }: PatchOptions, repeated: readonly Patch[]): Promise<PatchRecord[][]> {
  const keyed = repeated.flatMap(({ request }) => (request.bodyHash === null ? [] : [request]));
  const [, ...records] = await settled([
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

interface Found {
  /** The size of the metadata. Undefined: there is no such row. */
  readonly bytes: number | undefined;
  readonly version: (WrittenKey & { readonly rank: number }) | undefined;
}

async function lockAndRead({ client, table }: PatchOptions, { id }: PatchItem): Promise<Found> {
  const [row, version] = await settled([
    run<{ bytes: number }>(client, lockStatement(table), [id]),
    // A separate statement after the lock: its snapshot includes the writes that the lock waited for.
    run<WrittenKey & { rank: number }>(client, rankedVersionStatement(table), [id]),
  ]);
  return { bytes: row.rows[0]?.bytes, version: version.rows[0] };
}

const isPatchedSql = (table: CollectionTable, alias: string): string => hasIdSql(table, alias, '$1::text');

const metadataBytesSql = (table: CollectionTable): string =>
  `coalesce(octet_length(${columnTextSql('t', metadataColumn(table))}), 0)`;

const lockStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select ${metadataBytesSql(table)} as bytes from ${rowsOf(table)} t
      where ${isPatchedSql(table, 't')} for no key update`,
  );

const rankedVersionStatement = (table: CollectionTable): NamedStatement =>
  statement(
    `select ${idSql(table, 'v')} as id, v.hlc::text as hlc, v.origin, v.counter::text as counter, v.clock, v.rank
      from ${versionTable(table)} v where ${isPatchedSql(table, 'v')}`,
  );

/** Throws if the patch must be refused. Returns the size of the metadata. */
function check({ models }: PatchOptions, item: PatchItem, { bytes, version }: Found): number {
  if (bytes === undefined) throw new PgquorumError('vector_not_found', `vector ${JSON.stringify(item.id)}`);
  checkIfMatch(item.ifMatch, version ?? null);
  const rank = version?.rank ?? 0;
  if (item.model !== null && rank > item.model.rank) throw modelOutdated(item.model, rank, models);
  return bytes;
}

/** The row is written first. If it had no version, this creates the one that the operations need. */
async function write(
  options: PatchOptions,
  {
    request,
    item,
    bytesBefore,
    base,
  }: Patch & { readonly bytesBefore: number; readonly base: DotColumns | undefined },
): Promise<WrittenPatch> {
  const { client, table, patches } = options;
  const namesModel = patches.some((patch) => patch.item.model !== null);
  const [, row, operated, versions] = await settled([
    namesModel ? nameModel(client, item.model?.name ?? '') : undefined,
    patchesRow(item) ? writeRow(options, item) : undefined,
    item.operations === null
      ? undefined
      : run<DotColumns>(
          client,
          statement(
            'select c.origin, c.counter::text as counter from pgquorum.crdt_change($1, $2, $3, $4) c',
          ),
          // Without an idempotency key nobody repeats the request, so the state need not remember its id.
          [table.collection, item.id, item.operations, request.bodyHash === null ? null : request.id],
        ),
    run<WrittenKey>(client, versionsStatement(table), [textArray([item.id])]),
  ]);
  if (row !== undefined) {
    const [written] = row.rows;
    if (written === undefined)
      throw new PgquorumError('constraint_violated', 'a trigger of the table prevents the write of the row');
    if (written.bytes > metadataBytesMax && written.bytes > bytesBefore)
      throw new PgquorumError(
        'invalid_metadata',
        `metadata: this patch would make the metadata larger than ${metadataBytesMax} bytes`,
      );
  }
  if (row !== undefined) await checkVersioned(options, [item.id], versions.rows);
  const [version] = versions.rows;
  if (version === undefined) throw new PgquorumError('version_missing', 'the row has no version');
  const unchanged = unchangedBy(table, item, { base, version, isPlain: row?.rows[0]!.plain === true });
  return { kind: 'written', version, operation: operated?.rows[0] ?? null, unchanged };
}

/** Only in a plain table does the statement show what has changed: a trigger or a rule may write the vector too. */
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
  if (!isPlain || item.embedding !== undefined || column === null || base === undefined) return undefined;
  return sameDot(dotOf(base), dot) ? undefined : { kind: 'column', dot, base: dotOf(base), column };
}

/** A patch that only names a model updates a column with its own value. */
function writeRow(
  { client, table, vectorType }: PatchOptions,
  item: PatchItem,
): Promise<pg.QueryResult<{ bytes: number; plain: boolean }>> {
  const values: unknown[] = [item.id];
  const sets: string[] = [];
  const [metadata, embedding] = [metadataColumn(table), embeddingColumn(table)].map((name) =>
    name === null ? null : quoteName(name),
  );
  if (item.metadata !== null)
    sets.push(`${metadata} = pgquorum.merge_patch(t.${metadata}, $${values.push(item.metadata)}::jsonb)`);
  if (item.embedding !== undefined) {
    const sent = `$${values.push(item.embedding)}::${typeSql[sentAs[vectorType]]}`;
    sets.push(`${embedding} = ${castSql(sent, vectorType)}`);
  }
  const same = metadata ?? embedding;
  if (sets.length === 0) sets.push(`${same} = t.${same}`);
  return run(
    client,
    statement(
      `update ${rowsOf(table)} t set ${sets.join(', ')} where ${isPatchedSql(table, 't')}
        returning ${metadataBytesSql(table)} as bytes,
          pgquorum.is_planned_plain(${quoteText(rowsOf(table))}::regclass, null) as plain`,
    ),
    values,
  );
}
