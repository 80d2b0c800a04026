/**
 * A position in the changes of a whole cluster: for each origin, how far its log was read, and the generation of that
 * log, because positions are not valid in another log with the same name. Clients store a position as text, and can
 * continue from it at any gateway. Pure.
 */
import type { Position } from '../../model/changes/change.ts';
import type { Positions } from '../port.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';

/**
 * How far the log of one origin was read, with an inclusive position for each stream. A stream that is missing is read
 * from its beginning.
 */
export interface OriginPosition {
  readonly generation: string;
  readonly positions: Positions;
}

/** Maps the name of each origin to how far its log was read. */
export type StreamPosition = ReadonlyMap<string, OriginPosition>;

/** The part of an origin's change log that a stream can read now. */
export interface HeldLog {
  readonly generation: string;
  /** Everything after these positions can be read. */
  readonly first: Positions;
  readonly end: Positions;
}

const format = '1';
const positionPattern = /^1(?:~[a-z][a-z0-9_-]{0,31}~[A-Za-z0-9_-]{0,64}~[0-9a-z.]{0,20000})+$/;
const positionMax = 2n ** 63n - 1n;
/** The position before the first message. It means the same as no position. */
const beforeAll = -1n;

/**
 * Converts a position to text. Uses only characters that need no escaping in URLs and headers. Positions are in base
 * 36, in the order of the streams. A position that is missing or before the first message is empty.
 */
export function positionText(place: StreamPosition): string {
  const parts = [...place].map(([name, { generation, positions }]) => {
    const streams = Math.max(-1, ...positions.keys()) + 1;
    const texts = Array.from({ length: streams }, (_, stream) => {
      const position = positions.get(stream) ?? beforeAll;
      return position === beforeAll ? '' : position.toString(36);
    });
    return `~${name}~${generation}~${texts.join('.')}`;
  });
  return format + parts.join('');
}

export function parsePosition(text: string): StreamPosition {
  if (!positionPattern.test(text)) throw invalid('from: must be a position from this stream');
  const parts = text.split('~').slice(1);
  const place = new Map<string, OriginPosition>();
  for (let at = 0; at < parts.length; at += 3) {
    const texts = parts[at + 2]!.split('.');
    const positions = new Map<number, Position>();
    for (const [stream, digits] of texts.entries())
      if (digits !== '') positions.set(stream, fromBase36(digits));
    place.set(parts[at]!, { generation: parts[at + 1]!, positions });
  }
  return place;
}

function fromBase36(digits: string): bigint {
  let value = 0n;
  for (const digit of digits.slice(0, 13)) value = value * 36n + BigInt(Number.parseInt(digit, 36));
  if (digits.length > 13 || value > positionMax) throw invalid('from: must be a position from this stream');
  return value;
}

/** Throws `position_expired` unless everything after the position can still be read. */
export function checkHeld(origin: string, place: OriginPosition, held: HeldLog): void {
  const expired = (why: string) =>
    new PgquorumError(
      'position_expired',
      `the changes of ${origin} after this position cannot be read: ${why}`,
    );
  if (place.generation !== held.generation)
    throw expired('the log to which the position belongs no longer exists');
  for (const [stream, first] of held.first)
    if ((place.positions.get(stream) ?? beforeAll) < first)
      throw expired('the log no longer has some of them');
  for (const [stream, position] of place.positions)
    if (position > (held.end.get(stream) ?? beforeAll)) throw expired('the log ends before the position');
}
