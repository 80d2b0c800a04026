/** Converts the messages that are written by hand for the hot paths, and that other operations use too. */
import { fenceText } from '#core/cluster/topology/lease-names.ts';
import type { EmbeddingView } from '#core/data/writes/embedding.ts';
import type { VersionView } from '#core/model/versioning/version-view.ts';
import { invalid } from '#core/platform/requests/fields.ts';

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

export interface FenceMessage {
  readonly resource?: string;
  readonly epoch?: string;
}

/** Returns the lease in the form of the HTTP header. An empty message is refused later. */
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
