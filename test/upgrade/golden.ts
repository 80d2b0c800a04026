/**
 * The golden files: what version 1 has written. `PGQUORUM_TEST_WRITE=1 npm test upgrade/formats` records those that are
 * missing, and never replaces one.
 */
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { writesFiles } from '#testing/variables.ts';

export const goldenPath = (name: string): string => join(projectRoot, 'test/upgrade/v1', name);

export const isToRecord = (name: string): boolean => writesFiles && !existsSync(goldenPath(name));

/** A value as JSON can hold it. Bytes, 64-bit numbers and the gaps of an array become tagged objects. */
export function plain(value: unknown): unknown {
  if (typeof value === 'bigint') return { $bigint: String(value) };
  if (value instanceof Uint8Array) return { $hex: Buffer.from(value).toString('hex') };
  if (Array.isArray(value))
    return Array.from(value, (element) => (element === undefined ? { $gap: true } : plain(element)));
  return withFields(value, plain);
}

function revived(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(revived);
  if (typeof value !== 'object' || value === null) return value;
  if ('$bigint' in value) return BigInt(value.$bigint as string);
  if ('$hex' in value) return Buffer.from(value.$hex as string, 'hex');
  return '$gap' in value ? undefined : withFields(value, revived);
}

const withFields = (value: unknown, change: (field: unknown) => unknown): unknown =>
  typeof value === 'object' && value !== null
    ? Object.fromEntries(Object.entries(value).map(([name, field]) => [name, change(field)]))
    : value;

/** Reads a file with one value in each line. */
export async function golden<T>(
  name: string,
  record: () => readonly T[] | Promise<readonly T[]>,
): Promise<T[]> {
  const path = goldenPath(name);
  if (isToRecord(name)) {
    mkdirSync(dirname(path), { recursive: true });
    writeFileSync(path, (await record()).map((value) => `${JSON.stringify(plain(value))}\n`).join(''));
  }
  const lines = readFileSync(path, 'utf8').trimEnd().split('\n');
  return lines.map((line) => revived(JSON.parse(line)) as T);
}
