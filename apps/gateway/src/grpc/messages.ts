/**
 * Converts between gRPC messages and the values that the operations use. In a message as the loader returns it, names
 * are camelCase, 64-bit integers are texts, and absent fields are missing.
 */
import { fenceText } from '#core/cluster/topology/lease-names.ts';
import type { Receipt } from '#core/data/writes/acknowledgement.ts';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import type { Sibling } from '#core/data/conflicts/siblings.ts';
import type { ConflictView } from '#core/data/conflicts/view.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { StoredVector } from '#core/data/reads/stored-vector.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { writeJson } from '#core/platform/requests/json-text.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import type { VersionView } from '#core/model/versioning/version-view.ts';
import type { EmbeddingView } from '#core/data/writes/embedding.ts';
import { problemOf } from '../http/problem.ts';

export interface EmbeddingMessage {
  readonly f32le?: Buffer;
  readonly values?: readonly number[];
  readonly sparse?: {
    readonly indices?: readonly number[];
    readonly values?: readonly number[];
    readonly dimension?: number;
  };
  readonly bits?: string;
}

/** Returns what the core accepts as an embedding: bytes, floats, the HTTP form of the other vector types, or null. */
export function readEmbedding(message: EmbeddingMessage | null | undefined): unknown {
  if (message === null || message === undefined) return null;
  const { f32le, values = [], sparse, bits } = message;
  const given = { f32le, values: values.length > 0 ? values : undefined, sparse, bits };
  const named = Object.entries(given).flatMap(([name, value]) => (value === undefined ? [] : [name]));
  if (named.length > 1) throw invalid(`embedding: both ${named[0]} and ${named[1]} are set`);
  if (sparse !== undefined) {
    const { indices = [], values: elements = [], dimension } = sparse;
    return { indices, values: elements, ...(dimension === undefined ? {} : { dimension }) };
  }
  return bits ?? f32le ?? Float32Array.from(values);
}

export const showEmbedding = (embedding: EmbeddingView): EmbeddingMessage => {
  if (typeof embedding === 'string') return { bits: embedding };
  if ('indices' in embedding) return { sparse: embedding };
  const floats = Float32Array.from(embedding);
  return { f32le: Buffer.from(floats.buffer, floats.byteOffset, floats.byteLength) };
};

export function readJson(field: string, text: string | undefined): unknown {
  if (text === undefined || text === '') return undefined;
  try {
    return parseLossless(text);
  } catch (cause) {
    throw new PgquorumError('malformed_json', `${field}: is not valid JSON`, { cause });
  }
}

export interface ItemMessage {
  readonly id?: string;
  readonly embedding?: EmbeddingMessage | null;
  readonly metadataJson?: string;
  readonly model?: string;
  readonly crdtJson?: string;
}

/** Converts to the form of HTTP. `path`: text before the names of fields in errors. */
export const readItem = (
  { id = '', embedding, metadataJson, model, crdtJson }: ItemMessage,
  path = '',
): object =>
  given({
    id: id === '' ? null : id,
    embedding: readEmbedding(embedding),
    metadata: readJson(`${path}metadata_json`, metadataJson),
    crdt: readJson(`${path}crdt_json`, crdtJson),
    model,
  });

export interface WriteOptionsMessage {
  readonly consistency?: string;
  readonly coordinator?: string;
  readonly idempotencyKey?: string;
  readonly onTimeout?: string;
  readonly lease?: FenceMessage | null;
}

export interface FenceMessage {
  readonly resource?: string;
  readonly epoch?: string;
}

/** Returns the lease in the form of the HTTP header. An empty message is refused later. */
export const readFence = (lease: FenceMessage | null | undefined): string | undefined =>
  lease == null ? undefined : fenceText({ resource: lease.resource ?? '', epoch: lease.epoch ?? '' });

/** Removes empty texts, which proto3 sends for "not given". */
export const given = (fields: Readonly<Record<string, unknown>>): Record<string, unknown> =>
  Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined && value !== ''));

export const showVersion = (version: VersionView | null): object | undefined =>
  version === null
    ? undefined
    : {
        text: version.text,
        origin: version.origin,
        counter: version.counter,
        ...(version.hlc === null ? {} : { hlc: version.hlc }),
        ...(version.clock === null ? {} : { clock: { counters: version.clock } }),
      };

export const showItemError = (error: PgquorumError): object => {
  const { code, detail, hint } = problemOf(error);
  return { code, detail, hint };
};

/** A write that is committed, but on too few replicas. `acks` is missing for callers who may not see nodes. */
export const showReceipt = ({ id, acks = [], required, retrySafe, version }: ShownReceipt): object => ({
  id,
  acks,
  required,
  retrySafe,
  version: showVersion(version),
});
type ShownReceipt = Omit<Receipt, 'acks' | 'stands'> & Partial<Pick<Receipt, 'acks'>>;

export const receiptOf = ({ extra }: PgquorumError): Receipt | undefined =>
  extra['receipt'] as Receipt | undefined;

export const showStored = (found: StoredVector): object => ({
  id: found.id,
  ...(found.embedding === null ? {} : { embedding: showEmbedding(found.embedding.parse()) }),
  metadataJson: writeJson(found.metadata),
  version: showVersion(found.version),
  ...(found.crdt === undefined ? {} : { crdtJson: JSON.stringify(found.crdt) }),
  ...(found.model == null ? {} : { model: found.model }),
  node: found.node,
  ...(found.siblings === undefined ? {} : { siblings: found.siblings.map(showSibling) }),
});

const showSibling = (sibling: Sibling): object => ({
  conflictId: sibling.conflictId,
  ...(sibling.embedding === null ? {} : { embedding: showEmbedding(sibling.embedding.parse()) }),
  metadataJson: sibling.metadata?.text ?? '',
  version: showVersion(sibling.version),
  deleted: sibling.deleted === true,
});

export const showConflict = (conflict: ConflictView): object => ({
  id: conflict.id,
  collection: conflict.collection,
  key: conflict.key,
  shard: conflict.shard,
  kind: conflict.kind,
  state: conflict.state,
  loser: showVersion(conflict.loser.version),
  loserDeleted: conflict.loser.deleted,
  loserRowJson: conflict.loser.row === null ? '' : JSON.stringify(conflict.loser.row),
  winner: conflict.winner.text,
  decidedBy: conflict.decidedBy,
  reason: conflict.reason,
  foundAt: conflict.foundAt,
  ...(conflict.current === null
    ? {}
    : { current: showVersion(conflict.current.version), currentDeleted: conflict.current.deleted }),
  ...(conflict.noise === null ? {} : { noise: conflict.noise }),
  winnerOrigin: conflict.winner.origin,
  winnerHlc: conflict.winner.hlc,
  stateAt: conflict.stateAt,
  stateOrigin: conflict.stateOrigin,
  ...(conflict.attempt === null
    ? {}
    : { attempt: { ...conflict.attempt, version: conflict.attempt.version ?? '' } }),
});

export interface ConflictRulesMessage {
  readonly strategy?: string;
  readonly crdt?: Readonly<Record<string, string>>;
  readonly resolver?: string;
  readonly models?: readonly string[];
  readonly cosineTolerance?: number;
}

/** Removes empty lists and maps, which proto3 sends for "not given". */
export function readRules(message: ConflictRulesMessage | null | undefined): object | undefined {
  if (message === null || message === undefined) return undefined;
  const { crdt = {}, models = [], ...rest } = message;
  return {
    ...rest,
    ...(Object.keys(crdt).length === 0 ? {} : { crdt }),
    ...(models.length === 0 ? {} : { models }),
  };
}

export interface DefinitionMessage {
  readonly dimension?: number;
  readonly metric?: string;
  readonly vectorType?: string;
  readonly shards?: number;
  readonly replicationFactor?: number;
  readonly partitioning?: { readonly type?: string; readonly splitPoints?: readonly string[] } | null;
  readonly nonHostWrites?: string;
  readonly writes?: string;
  readonly conflicts?: ConflictRulesMessage | null;
  readonly index?: {
    readonly type?: string;
    readonly m?: number;
    readonly efConstruction?: number;
    readonly lists?: number;
  } | null;
  readonly metadataIndex?: boolean;
  readonly textSearch?: TextSearchMessage | null;
  readonly consistency?: string;
}

export type TextSearchMessage = Readonly<Partial<Record<'field' | 'column' | 'language', string>>>;

/** Returns null if the message is there but all of its fields are empty. */
export function readTextSearch(message: TextSearchMessage | null | undefined): object | null | undefined {
  if (message === null || message === undefined) return undefined;
  const named = Object.fromEntries(Object.entries(message).filter(([, value]) => value !== ''));
  return Object.keys(named).length === 0 ? null : named;
}

/** Converts to the form of HTTP, so that both use the same checks. */
export function readDefinition(message: DefinitionMessage | null | undefined): object {
  const { conflicts, index, partitioning, textSearch, ...rest } = message ?? {};
  const rules = readRules(conflicts);
  const searched = readTextSearch(textSearch) ?? undefined;
  return {
    ...rest,
    ...(partitioning === undefined || partitioning === null
      ? {}
      : { partitioning: readPartitioning(partitioning) }),
    ...(rules === undefined ? {} : { conflicts: rules }),
    ...(index === undefined || index === null ? {} : { index }),
    ...(searched === undefined ? {} : { textSearch: searched }),
  };
}

const readPartitioning = ({
  type,
  splitPoints = [],
}: NonNullable<DefinitionMessage['partitioning']>): object => ({
  type,
  ...(splitPoints.length === 0 ? {} : { splitPoints }),
});

export interface AttachMessage {
  readonly name?: string;
  readonly conflicts?: ConflictRulesMessage | null;
  readonly allow?: { readonly triggers?: readonly string[] } | null;
}

/** Converts to the form of HTTP. */
export function readAttach({ conflicts, allow, ...rest }: Omit<AttachMessage, 'name'>): object {
  const rules = readRules(conflicts);
  return {
    ...rest,
    ...(rules === undefined ? {} : { conflicts: rules }),
    ...(allow === null || allow === undefined ? {} : { allow }),
  };
}

export function showDefinition(definition: CollectionDefinition): object {
  const { attached, ...rest } = definition;
  if (attached === undefined) return rest;
  const { embedding, metadata, updatedAt } = attached;
  return {
    ...rest,
    attached: { embedding: embedding ?? '', metadata: metadata ?? '', updatedAt: updatedAt ?? '' },
  };
}
