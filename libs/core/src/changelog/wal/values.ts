/** Decodes the few column types whose values replication itself needs, from Postgres's binary format. Pure. */
import { numericText } from '../encoding/json-value.ts';
import { floatText } from '../../model/float-text.ts';
import { inetText } from '../../postgres/inet-text.ts';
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

const microsPerDay = 86_400_000_000n;

/** Converts microseconds since 2000 to the `::text` of a timestamp in ISO style. */
function timestampText(value: Buffer, zone: string): string {
  const micros = value.readBigInt64BE(0);
  if (micros === 2n ** 63n - 1n) return 'infinity';
  if (micros === -(2n ** 63n)) return '-infinity';
  const ofDay = ((micros % microsPerDay) + microsPerDay) % microsPerDay;
  const time = new Date(Number(ofDay / 1000n)).toISOString().slice(11, 19);
  const fraction = `.${String(ofDay % 1_000_000n).padStart(6, '0')}`.replace(/\.?0*$/, '');
  return dateText(Number((micros - ofDay) / microsPerDay)).replace(/( BC)?$/, ` ${time}${fraction}${zone}$1`);
}

/** Removes all trailing characters that equal `last`. A regular expression would take quadratic time. */
function trimmed(text: string, last: string): string {
  let end = text.length;
  while (text[end - 1] === last) end--;
  return text.slice(0, end);
}

/** The text of `trim_scale(value)`. */
function trimmedNumericText(value: Buffer): string {
  const text = numericText(value);
  return text.includes('.') ? trimmed(trimmed(text, '0'), '.') : text;
}

/** Built-in types with one canonical text, and the function that reads it. Keys have these types, or are enums. */
const keyReaders: Readonly<Record<string, (value: Buffer) => string>> = {
  text: (value) => value.toString('utf8'),
  varchar: (value) => value.toString('utf8'),
  int2: (value) => String(value.readInt16BE(0)),
  int4: (value) => String(value.readInt32BE(0)),
  int8: (value) => String(value.readBigInt64BE(0)),
  uuid: readUuid,
  bool: (value) => (value[0] === 1 ? 'true' : 'false'),
  date: (value) => dateText(value.readInt32BE(0)),
  timestamp: (value) => timestampText(value, ''),
  timestamptz: (value) => timestampText(value, '+00'),
  numeric: trimmedNumericText,
  float4: (value) => floatText('real', value.readFloatBE(0)),
  float8: (value) => floatText('double precision', value.readDoubleBE(0)),
  bpchar: (value) => trimmed(value.toString('utf8'), ' '),
  bytea: (value) => `\\x${value.toString('hex')}`,
  inet: inetText,
};

export const isKeyType = (type: string): boolean => Object.hasOwn(keyReaders, type);

/**
 * Returns the same text as `keyPartTextSql` in SQL. A key of any other type is an enum, whose binary format is its
 * label.
 */
export const readKeyText = (type: string, value: Buffer): string =>
  isKeyType(type) ? keyReaders[type]!(value) : value.toString('utf8');
