/**
 * kafkajs has only the gzip codec. This file adds the other codecs that PGQUORUM_COMPRESSION allows. They come from the
 * library with which pgquorum writes its topics.
 */
import type { CompressionAlgorithmSpecification } from '@platformatic/kafka';
import kafkajs from 'kafkajs';

const { CompressionCodecs, CompressionTypes } = kafkajs;
const missing = [
  [CompressionTypes.Snappy, 'snappy'],
  [CompressionTypes.LZ4, 'lz4'],
  [CompressionTypes.ZSTD, 'zstd'],
] as const;

/**
 * All clients of the process share the codecs of kafkajs, so a codec that the program has already added is not
 * replaced.
 */
export function addCodecs(): void {
  for (const [type, name] of missing) {
    // The library is large, and is loaded only when a message needs it.
    const algorithm = async (): Promise<CompressionAlgorithmSpecification> =>
      (await import('@platformatic/kafka')).compressionsAlgorithms[name];
    try {
      CompressionCodecs[type]();
    } catch {
      CompressionCodecs[type] = () => ({
        compress: async ({ buffer }: { buffer: Buffer }) => (await algorithm()).compressSync(buffer),
        decompress: async (buffer: Buffer) => (await algorithm()).decompressSync(buffer),
      });
    }
  }
}
