/**
 * A position in the changes of a whole cluster: for each origin, how far its log was read, and the id of that log,
 * because positions are not valid in another log with the same name. Clients store a position as text, and can continue
 * from it at any gateway. Pure.
 */
import { beforeAll, type Position } from '#core/model/changes/change.ts';
import type { HeldPositions } from '#core/changelog/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';

/** How far the log of one origin was read, inclusive. */
export interface OriginPosition {
  readonly logId: string;
  readonly position: Position;
}

/** Maps the name of each origin to how far its log was read. */
export type StreamPosition = ReadonlyMap<string, OriginPosition>;

/** The part of an origin's change log that a stream can read now. */
export interface HeldLog extends HeldPositions {
  readonly logId: string;
}

const format = '1';
const positionPattern = /^1(?:~[a-z][a-z0-9_-]{0,31}~[A-Za-z0-9_-]{0,64}~[0-9a-z]{0,13})+$/;
const positionMax = 2n ** 63n - 1n;

/**
 * Converts a position to text. Uses only characters that need no escaping in URLs and headers. Positions are in base
 * 36. The position before the first message is empty.
 */
export function positionText(place: StreamPosition): string {
  const parts = [...place].map(([name, { logId, position }]) => {
    const digits = position === beforeAll ? '' : position.toString(36);
    return `~${name}~${logId}~${digits}`;
  });
  return format + parts.join('');
}

export function parsePosition(text: string): StreamPosition {
  if (!positionPattern.test(text)) throw invalid('from: must be a position from this stream');
  const parts = text.split('~').slice(1);
  const place = new Map<string, OriginPosition>();
  for (let at = 0; at < parts.length; at += 3) {
    const digits = parts[at + 2]!;
    place.set(parts[at]!, {
      logId: parts[at + 1]!,
      position: digits === '' ? beforeAll : fromBase36(digits),
    });
  }
  return place;
}

function fromBase36(digits: string): bigint {
  let value = 0n;
  for (const digit of digits) value = value * 36n + BigInt(Number.parseInt(digit, 36));
  if (value > positionMax) throw invalid('from: must be a position from this stream');
  return value;
}

/** Throws `position_expired` unless everything after the position can still be read. */
export function checkHeld(origin: string, place: OriginPosition, held: HeldLog): void {
  const expired = (why: string) =>
    new PgquorumError(
      'position_expired',
      `the changes of ${origin} after this position cannot be read: ${why}`,
    );
  if (place.logId !== held.logId) throw expired('the log to which the position belongs no longer exists');
  if (place.position < held.first) throw expired('the log no longer has some of them');
  if (place.position > held.end) throw expired('the log ends before the position');
}
