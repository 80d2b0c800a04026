/** Decodes the few column types whose values replication itself needs, from Postgres's binary format. Pure. */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Clock } from '../../model/clocks/clock.ts';

export const readUuid = (value: Buffer): string => {
  const hex = value.toString('hex');
  return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20, 32)}`;
};

/** The text of a jsonb value, without the version byte at its start. */
export const readJsonbText = (value: Buffer): string => value.toString('utf8', 1);

export const readClock = (value: Buffer): Clock => JSON.parse(readJsonbText(value)) as Clock;

/** The calendar repeats after 400 years. */
const cycle = { years: 400, days: 146_097 } as const;

/**
 * Converts days since 2000 to the `::text` of a date in ISO style. Postgres has years that JavaScript dates do not
 * support.
 */
function dateText(days: number): string {
  if (days === 0x7fffffff) return 'infinity';
  if (days === -0x80000000) return '-infinity';
  const cycles = Math.floor(days / cycle.days);
  const date = new Date(Date.UTC(2000, 0, 1 + days - cycles * cycle.days));
  const year = date.getUTCFullYear() + cycles * cycle.years;
  const monthAndDay = date.toISOString().slice(4, 10);
  const digits = String(year > 0 ? year : 1 - year).padStart(4, '0');
  return year > 0 ? `${digits}${monthAndDay}` : `${digits}${monthAndDay} BC`;
}

/** Types with one canonical text, and the function that reads it. Only these types are accepted for keys. */
const keyReaders: Readonly<Record<string, (value: Buffer) => string>> = {
  text: (value) => value.toString('utf8'),
  varchar: (value) => value.toString('utf8'),
  int2: (value) => String(value.readInt16BE(0)),
  int4: (value) => String(value.readInt32BE(0)),
  int8: (value) => String(value.readBigInt64BE(0)),
  uuid: readUuid,
  bool: (value) => (value[0] === 1 ? 'true' : 'false'),
  date: (value) => dateText(value.readInt32BE(0)),
  bytea: (value) => `\\x${value.toString('hex')}`,
};

export const isKeyType = (type: string): boolean => Object.hasOwn(keyReaders, type);

/** Returns the same text as `::text` in SQL. */
export function readKeyText(type: string, value: Buffer): string {
  const read = keyReaders[type];
  if (read === undefined)
    throw new PgquorumError(
      'schema_drift',
      `a key column has type ${type}, whose values have no unique text form`,
    );
  return read(value);
}
