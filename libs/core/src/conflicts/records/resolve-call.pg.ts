/**
 * Resolves a conflict for a user. The key gets the values that the call names, and otherwise stays as it is. The new
 * version wins over all conflicting ones.
 */
import { embeddingColumn, metadataColumn } from '../../tables/definition.ts';
import { readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import { tenantFieldOf, withTenantField } from '../../tables/tenants.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';
import {
  checkIfMatch,
  checkVerb,
  metadataText,
  parseEmbedding,
  parseIfMatch,
  textOfEmbedding,
} from '../../quorum/index.ts';
import { LockedKey, type LockedVersion, type RowTexts } from './locked-key.pg.ts';
import type { RecordCall, RecordTransactions, DecisionAnswer, Decided } from './record-transaction.pg.ts';
import type { ConflictJson } from '../../model/changes/conflict-record.ts';
import { resolveLocked, type ResolvedRow } from './resolution.pg.ts';
import type pg from 'pg';

export interface ResolveCall extends RecordCall {
  /** Metadata and embedding are as the caller sent them. This file checks them like those of any write. */
  readonly resolution: {
    readonly metadata?: unknown;
    readonly embedding?: unknown;
    readonly deleted?: boolean;
  };
  /** `<origin>.<counter>`: resolves only if this is the current version of the key. */
  readonly ifMatch: string | null;
}

export interface ResolveResult extends DecisionAnswer {
  readonly id: string;
  readonly collection: string;
  readonly key: string;
  readonly deleted: boolean;
  /** Ids of all records that this call closed. */
  readonly resolved: readonly string[];
}

export class ResolveCalls {
  readonly #transactions: RecordTransactions;

  constructor(transactions: RecordTransactions) {
    this.#transactions = transactions;
  }

  async resolve({ resolution, ifMatch: rawIfMatch, ...call }: ResolveCall): Promise<ResolveResult> {
    const wanted = wantedOf(resolution);
    const ifMatch = parseIfMatch(rawIfMatch);
    const { done, answer } = await this.#transactions.run(call, (client, record) =>
      resolveOn(client, { record, wanted, ifMatch }),
    );
    const { id, collection, key } = done.record;
    return { id, collection, key, deleted: done.version.deleted, resolved: done.resolved, ...answer };
  }
}

interface Wanted {
  readonly deleted: boolean;
  readonly embedding?: unknown;
  readonly metadata?: unknown;
}

function wantedOf({ metadata, embedding, deleted = false }: ResolveCall['resolution']): Wanted {
  const named = metadata !== undefined ? 'metadata' : embedding !== undefined ? 'embedding' : null;
  if (deleted && named !== null) throw invalid(`${named}: must be left out if deleted is true`);
  if (metadata !== undefined) metadataText(metadata);
  return { deleted, embedding, metadata };
}

interface ResolveOn {
  readonly record: ConflictJson;
  readonly wanted: Wanted;
  readonly ifMatch: string | null;
}

async function resolveOn(
  client: pg.ClientBase,
  { record, wanted, ifMatch }: ResolveOn,
): Promise<Decided & { record: ConflictJson; version: LockedVersion; resolved: readonly string[] }> {
  const collection = await readCollection(client, record.collection);
  if (collection === null) throw new PgquorumError('collection_not_found', `collection ${record.collection}`);
  const row = resolvedRow(collection, record, wanted);
  const locked = await LockedKey.lock(client, collection.table, record.key_texts);
  checkIfMatch(ifMatch, locked.version);
  const { version, records } = await resolveLocked(locked, {
    table: collection.table,
    key: record.key_texts,
    row,
    decidedBy: 'user',
    reason: 'resolved by a call',
    alsoRecords: [record.id],
  });
  return { record, version, fresh: true, resolved: records };
}

/**
 * The state that the key gets. If the key is deleted now, the losing row is restored, if there is one, with the values
 * that the call names.
 */
function resolvedRow(collection: CollectionRow, record: ConflictJson, wanted: Wanted): ResolvedRow {
  if (wanted.deleted) return { kind: 'deleted' };
  const { table, definition } = collection;
  const { embedding, metadata } = wanted;
  if (embedding !== undefined) checkVerb(collection, 'upsert');
  const intoMetadata = metadataColumn(table);
  if (metadata !== undefined && intoMetadata === null)
    throw new PgquorumError('invalid_metadata', 'metadata: the table has no metadata column');
  const field = tenantFieldOf(definition);
  const metadataOf = (rawMetadata: unknown): RowTexts => ({
    [intoMetadata!]: metadataText(withTenantField(rawMetadata, field, record.key)),
  });
  const columns: RowTexts = {
    ...(metadata === undefined ? {} : metadataOf(metadata)),
    ...(embedding === undefined
      ? {}
      : {
          [embeddingColumn(table)!]:
            embedding === null ? null : textOfEmbedding(parseEmbedding(embedding, definition)),
        }),
  };
  const lost = record.loser_deleted ? null : (record.loser_row as RowTexts);
  const empty = field === undefined ? {} : metadataOf({});
  return { kind: 'patch', columns, base: lost ?? (embedding === undefined ? null : empty) };
}
