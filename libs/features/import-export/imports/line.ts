/**
 * Parses a line of an import: an item as POST …/vectors accepts it, possibly with the fields that an export adds. Any
 * error concerns only that line.
 */
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { isObject } from '#core/platform/requests/fields.ts';
import { readJsonBytes, ValueBudget } from '#core/platform/event-loop/bounded-json.ts';
import { parseItem, type ItemShape, type ParsedItem, type WriteItem } from '#core/quorum/index.ts';
import { lineBytesMax } from './blocks.ts';

export type Line =
  | ParsedItem<WriteItem>
  /** Nothing to write: the line is empty, or is the last line of a complete export. */
  | null;

const isBlank = (bytes: Buffer): boolean => bytes[0] !== 0x7b && bytes.toString().trim() === '';

/** Parses a line in the format of its body. */
export type ParseLine = (bytes: Buffer, shape: ItemShape) => Promise<Line>;

const failed = (error: PgquorumError): Line => ({ ok: false, id: null, error });

export const tooLong = (): Line =>
  failed(new PgquorumError('request_too_large', `a line must have at most ${lineBytesMax} bytes`));

/** Parses a line of JSON. */
export const parseLine: ParseLine = async (bytes, shape) => {
  if (isBlank(bytes)) return null;
  let value: unknown;
  try {
    value = await readJsonBytes(bytes, { name: 'the line', budget: new ValueBudget() });
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    return failed(cause);
  }
  if (isObject(value) && isObject(value['export'])) return endOfExport(value['export']);
  return parseItem(withoutVersion(value), shape);
};

/** Drops the version that an export added. The import is a new write, and gets a new version. */
function withoutVersion(value: unknown): unknown {
  if (!isObject(value) || value['version'] === undefined) return value;
  const { version: _, ...item } = value;
  return item;
}

function endOfExport({ complete, error }: Readonly<Record<string, unknown>>): Line {
  if (complete === true) return null;
  const code =
    isObject(error) && typeof error['code'] === 'string' ? error['code'].slice(0, 100) : 'no reason';
  return failed(
    new PgquorumError(
      'invalid_request',
      `the export that produced these lines failed at this point: ${code}`,
    ),
  );
}
