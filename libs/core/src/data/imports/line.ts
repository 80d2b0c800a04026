/**
 * Parses a line of an import: an item as POST …/vectors accepts it, possibly with the fields that an export adds. Any
 * error concerns only that line. Pure.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { isObject } from '../../platform/requests/fields.ts';
import { parseLossless } from '../../platform/requests/lossless-json.ts';
import { parseItem, type ItemShape, type ParsedItem, type WriteItem } from '../writes/item.ts';
import { lineBytesMax } from './blocks.ts';

export type Line =
  | ParsedItem<WriteItem>
  /** Nothing to write: the line is empty, or it is the last line of a complete export. */
  | null;

const utf8 = new TextDecoder('utf-8', { fatal: true });
const blank = /^\s*$/;

/** Parses a line in the format of its body. */
export type ParseLine = (bytes: Buffer, shape: ItemShape) => Line;

const failed = (error: PgquorumError): Line => ({ ok: false, id: null, error });

export const tooLong = (): Line =>
  failed(new PgquorumError('body_too_large', `a line must have at most ${lineBytesMax} bytes`));

/** Parses a line of JSON. */
export const parseLine: ParseLine = (bytes, shape) => {
  let value: unknown;
  try {
    const text = utf8.decode(bytes);
    if (blank.test(text)) return null;
    value = parseLossless(text);
  } catch (cause) {
    return failed(new PgquorumError('malformed_json', 'the line is not valid JSON', { cause }));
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
