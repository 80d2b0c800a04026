/**
 * Converts hand-written gRPC messages from and to their JSON form. These messages were written for the hot paths, but
 * other operations use them too.
 */
import { fenceText } from '#core/topology/index.ts';
import type { EmbeddingView } from '#core/quorum/index.ts';
import type { VersionView } from '#core/model/versioning/version-view.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { readJson, type SentJson } from './wire.ts';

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
  const forms = { f32le, values: values.length > 0 ? values : undefined, sparse, bits };
  const named = Object.entries(forms).flatMap(([name, value]) => (value === undefined ? [] : [name]));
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

export interface FenceMessage {
  readonly resource?: string;
  readonly epoch?: string;
}

/**
 * Returns the lease in the form of the HTTP header. An empty message still gives a text, which later validation
 * refuses.
 */
export const readFence = (lease: FenceMessage | null | undefined): string | undefined =>
  lease == null ? undefined : fenceText({ resource: lease.resource ?? '', epoch: lease.epoch ?? '' });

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

/** Removes empty texts, which proto3 sends for "not given". */
export const given = (fields: Readonly<Record<string, unknown>>): Record<string, unknown> =>
  Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined && value !== ''));

export interface ItemMessage {
  readonly id?: string;
  readonly embedding?: EmbeddingMessage | null;
  readonly metadataJson?: SentJson;
  readonly crdtJson?: SentJson;
}

/** Converts an item to the JSON form that HTTP requests have. In errors, `path` is put before the names of fields. */
export const readItem = ({ id = '', embedding, metadataJson, crdtJson }: ItemMessage, path = ''): object =>
  given({
    id: id === '' ? null : id,
    embedding: readEmbedding(embedding),
    metadata: readJson(`${path}metadata_json`, metadataJson),
    crdt: readJson(`${path}crdt_json`, crdtJson),
  });

interface CrdtOperationMessage {
  readonly increment?: string;
  readonly decrement?: string;
  readonly addJson?: SentJson;
  readonly removeJson?: SentJson;
  readonly setJson?: SentJson;
}

export interface PatchMessage {
  readonly collection?: string;
  readonly id?: string;
  readonly metadataJson?: SentJson;
  readonly embedding?: EmbeddingMessage | null;
  readonly clearEmbedding?: boolean;
  readonly crdt?: Readonly<Record<string, CrdtOperationMessage>> | null;
  readonly ifMatch?: string;
}

export function readPatch(message: PatchMessage): object {
  const { metadataJson, embedding, clearEmbedding = false, crdt } = message;
  const isGiven = embedding !== undefined && embedding !== null;
  if (isGiven && clearEmbedding) throw invalid('clear_embedding: cannot be set together with an embedding');
  const metadata = readJson('metadata_json', metadataJson);
  // Sorts the entries, because a protobuf map may have another order when the same request is sent again.
  const operations = Object.entries(crdt ?? {}).toSorted(([a], [b]) => (a < b ? -1 : 1));
  return {
    ...(metadata === undefined ? {} : { metadata }),
    ...(isGiven ? { embedding: readEmbedding(embedding) } : {}),
    ...(clearEmbedding ? { embedding: null } : {}),
    ...(operations.length === 0
      ? {}
      : {
          crdt: Object.fromEntries(
            operations.map(([field, operation]) => [field, readOperation(field, operation)]),
          ),
        }),
  };
}

function readOperation(field: string, message: CrdtOperationMessage): object {
  const { increment, decrement, addJson, removeJson, setJson } = message;
  return {
    ...(increment === undefined ? {} : { increment: amount(increment) }),
    ...(decrement === undefined ? {} : { decrement: amount(decrement) }),
    ...(addJson === undefined ? {} : { add: readJson(`crdt.${field}.add_json`, addJson) }),
    ...(removeJson === undefined ? {} : { remove: readJson(`crdt.${field}.remove_json`, removeJson) }),
    ...(setJson === undefined ? {} : { set: readJson(`crdt.${field}.set_json`, setJson) }),
  };
}

/**
 * Converts the amount of an increment or decrement to a number. An amount that is not a safe integer stays a text,
 * which later validation refuses.
 */
const amount = (text: string): number | string => (Number.isSafeInteger(Number(text)) ? Number(text) : text);

interface OperationMessage extends PatchMessage {
  readonly op?: string;
  readonly vectors?: readonly ItemMessage[];
  readonly ids?: readonly string[];
  readonly filterJson?: SentJson;
  readonly all?: boolean;
  readonly forUpdate?: boolean;
  readonly exists?: boolean;
}

/**
 * Converts an operation to the JSON form that HTTP requests have. The result is plain JSON, so that it can be hashed,
 * and passed to another gateway.
 */
export function readTransactionOperation(message: OperationMessage): object {
  const { op, collection, id, ifMatch, exists, vectors = [], ids = [] } = message;
  const chosen = given({
    filter: readJson('filter_json', message.filterJson),
    all: message.all || undefined,
  });
  const hasIds = ids.length > 0 || op === 'get' || (op === 'delete' && Object.keys(chosen).length === 0);
  const items = vectors.map((item, at) => withBase64(readItem(item, `vectors.${at}.`)));
  return {
    ...given({ op, collection, id, ifMatch, exists, forUpdate: message.forUpdate || undefined }),
    ...(items.length > 0 || op === 'upsert' ? { vectors: items } : {}),
    ...(hasIds ? { ids } : {}),
    ...withBase64(readPatch(message)),
    ...chosen,
  };
}

function withBase64(fields: { readonly embedding?: unknown }): object {
  if (!ArrayBuffer.isView(fields.embedding)) return fields;
  const { buffer, byteOffset, byteLength } = fields.embedding;
  return { ...fields, embedding: { base64: Buffer.from(buffer, byteOffset, byteLength).toString('base64') } };
}
