/**
 * Converts a value of a row from Postgres's binary format to JSON text. Pure.
 *
 * This is the format of the API: json is embedded, vectors are arrays, times follow RFC 3339. Numbers are written as
 * text from their digits, so they lose no precision.
 */
import { SwappedElements } from './backward-bytes.ts';
import { toForm, type ValueForm } from './column-value.ts';

const isJsonType = (type: string): boolean => type === 'json' || type === 'jsonb';

export function jsonValue(type: string, value: Buffer | null): string {
  if (value === null) return 'null';
  if (type === 'numeric') return numericJson(value);
  return formJson(type, toForm(type, value));
}

function formJson(type: string, form: ValueForm): string {
  if (form.text !== undefined) return textJson(type, form.text);
  if (form.integer !== undefined) return integerText(form.integer);
  if (form.number !== undefined) return numberJson(type, form.number);
  if (form.boolean !== undefined) return String(form.boolean);
  if (form.vector !== undefined) return numbersJson(floats(form.vector.values, 'vector'));
  if (form.halfvec !== undefined) return numbersJson(floats(form.halfvec.values, 'halfvec'));
  if (form.sparsevec !== undefined) return sparseJson(form.sparsevec);
  if (form.bits !== undefined) return JSON.stringify(bitText(form.bits));
  return bytesJson(type, form.binary ?? Buffer.alloc(0));
}

/** Line breaks in embedded JSON are replaced by spaces. This is safe, because JSON allows them only as white space. */
function textJson(type: string, text: string | Uint8Array): string {
  const string = typeof text === 'string' ? text : Buffer.from(text).toString('utf8');
  return isJsonType(type) ? string.replaceAll(/[\r\n]+/g, ' ') : JSON.stringify(string);
}

const integerText = (value: NonNullable<ValueForm['integer']>): string =>
  typeof value === 'number' ? String(value) : String((BigInt(value.high) << 32n) | BigInt(value.low >>> 0));

/**
 * JSON has no NaN or infinity, so they are strings. A float4 is written as a short decimal that rounds to the same
 * float4.
 */
function numberJson(type: string, value: number): string {
  if (!Number.isFinite(value)) return `"${value}"`;
  return type === 'float4' ? singleText(value) : Object.is(value, -0) ? '-0' : String(value);
}

function numericJson(value: Buffer): string {
  const text = numericText(value);
  return /^-?\d/.test(text) ? text : JSON.stringify(text);
}

/** `singleText` tries 3, 6, 8 and 10 decimal places. Hand-written numbers need few places, and embeddings many. */
const scales = [1e3, 1e6, 1e8, 1e10];
/** Above this value, a double cannot hold all digits. */
const scaledMax = 1e15;

/**
 * Returns a short decimal that rounds to the given single-precision number. As a double, the same number would have up
 * to 17 digits. Vectors consist of such numbers, so the length matters.
 */
export function singleText(value: number): string {
  if (Object.is(value, -0)) return '-0';
  for (const scale of scales) {
    const scaled = value * scale;
    if (Math.abs(scaled) > scaledMax) break;
    const decimal = Math.round(scaled) / scale;
    if (Math.fround(decimal) === value) return String(decimal);
  }
  for (let digits = 6; digits < 9; digits += 1) {
    const text = String(Number(value.toPrecision(digits)));
    if (Math.fround(Number(text)) === value) return text;
  }
  return String(Number(value.toPrecision(9)));
}

const numbersJson = (values: readonly number[]): string => `[${values.map(singleText).join(',')}]`;

/** Reads the elements of a vector. `SwappedElements` are big-endian, and plain bytes are little-endian. */
function floats(values: Uint8Array | SwappedElements | undefined, kind: 'vector' | 'halfvec'): number[] {
  if (values === undefined) return [];
  const swapped = values instanceof SwappedElements;
  const bytes = swapped ? values.bytes : Buffer.from(values);
  const width = kind === 'vector' ? 4 : 2;
  return Array.from({ length: bytes.length / width }, (_, at) => {
    if (kind === 'vector') return swapped ? bytes.readFloatBE(at * 4) : bytes.readFloatLE(at * 4);
    return halfNumber(swapped ? bytes.readUInt16BE(at * 2) : bytes.readUInt16LE(at * 2));
  });
}

/** Decodes an IEEE 754 half-precision number. */
function halfNumber(bits: number): number {
  const sign = bits & 0x8000 ? -1 : 1;
  const exponent = (bits >> 10) & 31;
  const fraction = bits & 1023;
  if (exponent === 31) return fraction === 0 ? sign * Infinity : NaN;
  return sign * (exponent === 0 ? fraction * 2 ** -24 : (1 + fraction / 1024) * 2 ** (exponent - 15));
}

/** Indices start at 0, as in the API. */
function sparseJson({
  dimension = 0,
  indices = [],
  values = new Uint8Array(),
}: NonNullable<ValueForm['sparsevec']>): string {
  const numbers = floats(values, 'vector').map(singleText);
  return `{"indices":[${indices.join(',')}],"values":[${numbers.join(',')}],"dimension":${dimension}}`;
}

function bitText({ length = 0, data = new Uint8Array() }: NonNullable<ValueForm['bits']>): string {
  const bits = Array.from(data, (byte) => byte.toString(2).padStart(8, '0')).join('');
  return bits.slice(0, length);
}

/** Types without a readable form are sent in Postgres's binary format. */
function bytesJson(type: string, bytes: Uint8Array): string {
  const base64 = Buffer.from(bytes).toString('base64');
  return type !== 'bytea' ? JSON.stringify({ base64 }) : JSON.stringify(base64);
}

/* Converts Postgres's binary numeric to decimal text with all its digits, including trailing zeros. */

const signs = { negative: 0x4000, nan: 0xc000, infinity: 0xd000, negativeInfinity: 0xf000 } as const;
const headerBytes = 8;
const group = 4;

/**
 * The format: int16 number of groups, int16 weight of the first group, uint16 sign, int16 decimals, then the groups of
 * four digits.
 */
export function numericText(value: Buffer): string {
  const count = value.readInt16BE(0);
  const weight = value.readInt16BE(2);
  const sign = value.readUInt16BE(4);
  const scale = value.readInt16BE(6);
  if (sign === signs.nan) return 'NaN';
  if (sign === signs.infinity) return 'Infinity';
  if (sign === signs.negativeInfinity) return '-Infinity';
  const at = (place: number): string => {
    const index = weight - place;
    const digits = index >= 0 && index < count ? value.readInt16BE(headerBytes + index * 2) : 0;
    return String(digits).padStart(group, '0');
  };
  let whole = '';
  for (let place = weight; place >= 0; place -= 1) whole += at(place);
  let fraction = '';
  for (let place = -1; fraction.length < scale; place -= 1) fraction += at(place);
  const text = `${whole.replace(/^0+(?=\d)/, '') || '0'}${scale > 0 ? `.${fraction.slice(0, scale)}` : ''}`;
  return sign === signs.negative ? `-${text}` : text;
}

/** The reverse of `numericText`, for a finite number. The server removes the groups of zeros at both ends. */
export function numericBytes(text: string): Buffer {
  const [whole, fraction = ''] = text.replace('-', '').split('.') as [string, string?];
  const [before, after] = [whole, fraction].map(({ length }) => Math.ceil(length / group)) as [
    number,
    number,
  ];
  const digits = whole.padStart(before * group, '0') + fraction.padEnd(after * group, '0');
  const value = Buffer.alloc(headerBytes + 2 * (before + after));
  value.writeInt16BE(before + after, 0);
  value.writeInt16BE(before - 1, 2);
  value.writeUInt16BE(text.startsWith('-') ? signs.negative : 0, 4);
  value.writeInt16BE(fraction.length, 6);
  for (let at = 0; at < before + after; at += 1)
    value.writeInt16BE(Number(digits.slice(at * group, (at + 1) * group)), headerBytes + 2 * at);
  return value;
}
