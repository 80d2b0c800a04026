/** Converts a vector of bits from the text of 0 and 1 that users send to Postgres's binary format of `bit`. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';

export function parseBits(given: unknown, dimension: number): string {
  if (typeof given !== 'string' || !/^[01]*$/.test(given))
    throw new PgquorumError('invalid_vector', 'embedding: must be a string of 0 and 1');
  if (given.length !== dimension)
    throw new PgquorumError(
      'dimension_mismatch',
      `embedding: has ${given.length} dimensions, but the collection has ${dimension}`,
    );
  return given;
}

/** Format: the number of bits, then eight bits per byte, highest bit first. The last byte is padded with zeros. */
export function encodeBits(bits: string): Buffer {
  const buffer = Buffer.alloc(4 + Math.ceil(bits.length / 8));
  buffer.writeInt32BE(bits.length, 0);
  for (let at = 0; at < bits.length; at += 8)
    buffer[4 + at / 8] = Number.parseInt(bits.slice(at, at + 8).padEnd(8, '0'), 2);
  return buffer;
}
