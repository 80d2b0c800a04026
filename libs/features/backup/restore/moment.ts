/** Parses the moment to which a caller wants to restore. Pure. */
import { invalid, isTime } from '#core/platform/requests/fields.ts';

export interface MomentContext {
  readonly nowMs: number;
  /** The default time zone. If it is not set, a time without a time zone is refused. */
  readonly zone?: string;
}

const dayMs = 86_400_000;
const unitsMs = { second: 1000, minute: 60_000, hour: 3_600_000, day: dayMs, week: 7 * dayMs };
const relative = /^(\d{1,6}) ?(second|minute|hour|day|week)s? ago$/i;
const absolute =
  /^(\d{4}-\d\d-\d\d)[Tt ](\d\d:\d\d)(?:(:\d\d)(\.\d{1,9})?)? ?([A-Za-z][\w/+-]*|[+-]\d\d(?::?\d\d)?)?$/;

const forms = `must be a time such as '2026-12-20 14:05 UTC', '2026-12-20 14:05+01:00', '2026-12-20 14:05 \
Europe/Berlin' or '10 minutes ago'`;

/** Converts the field `to` of an API request into the job's argument `to`: a time, or `snapshot`. */
export function parseTo(
  { time, snapshot = false }: { readonly time?: string | undefined; readonly snapshot?: boolean | undefined },
  nowMs: number,
): string {
  if ((time !== undefined) === snapshot) throw invalid('to: must have either time or snapshot');
  return time === undefined ? 'snapshot' : parseMoment(time, { nowMs });
}

/** Returns the time in RFC 3339 format, in UTC, with milliseconds. Throws `invalid_request`. */
export function parseMoment(text: string, context: MomentContext): string {
  const ms = momentMs(text.trim(), context);
  if (ms > context.nowMs + unitsMs.minute)
    throw invalid(`to: ${new Date(ms).toISOString()} lies in the future: check the time zone`);
  return new Date(ms).toISOString();
}

function momentMs(text: string, context: MomentContext): number {
  const [, count, unit] = relative.exec(text) ?? [];
  if (unit !== undefined)
    return context.nowMs - Number(count) * unitsMs[unit.toLowerCase() as keyof typeof unitsMs];
  const [, day, minute, second = ':00', fraction = '', zone = context.zone] = absolute.exec(text) ?? [];
  const wall = `${day}T${minute}${second}${fraction.slice(0, 4)}Z`;
  if (!isTime(wall)) throw invalid(`to: ${forms}`);
  if (zone === undefined) throw invalid(`to: the time names no time zone; it ${forms}`);
  return inZone(Date.parse(wall), zone);
}

/** Converts a local time of the zone to UTC. `wallMs` is the local time, parsed as if it were UTC. */
function inZone(wallMs: number, zone: string): number {
  const offsetAt = offsetsOf(zone);
  const offsets = new Set([offsetAt(wallMs - dayMs), offsetAt(wallMs + dayMs)]);
  const found = [...offsets].filter((offset) => offsetAt(wallMs - offset) === offset);
  if (found.length === 1) return wallMs - found[0]!;
  throw invalid(
    `to: the clocks of ${zone} ${found.length === 0 ? 'skipped this time' : 'showed this time twice'}: ` +
      'state the offset, such as +01:00',
  );
}

/** Abbreviations such as CST and IST mean different zones to different people, so only UTC and GMT are accepted. */
function offsetsOf(zone: string): (atMs: number) => number {
  const timeZone = /^z$/i.test(zone) ? 'UTC' : zone;
  const unknown = invalid(
    `to: ${zone} is not a time zone; use UTC, an offset, or a name such as Europe/Berlin`,
  );
  if (/^(?!UTC|GMT)[a-z]{2,5}$/i.test(timeZone)) throw unknown;
  let format: Intl.DateTimeFormat;
  try {
    format = new Intl.DateTimeFormat('en', { timeZone, timeZoneName: 'longOffset' });
  } catch {
    throw unknown;
  }
  return (atMs) => {
    const [, sign = '+', hours = 0, minutes = 0] = /GMT([+-])(\d\d):(\d\d)/.exec(format.format(atMs)) ?? [];
    return (sign === '-' ? -1 : 1) * (Number(hours) * unitsMs.hour + Number(minutes) * unitsMs.minute);
  };
}
