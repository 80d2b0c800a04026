/**
 * JSON text that is copied into answers unparsed. Postgres sends vectors and metadata as JSON texts, and callers get
 * them as JSON. To parse them and write them again took more time than the rest of an answer. Pure.
 */
import { parseLossless } from './lossless-json.ts';

const json = JSON as unknown as { rawJSON(text: string): object };

/**
 * Stands in for each `JsonText` while the rest of the value is serialized. No other value is serialized like this
 * placeholder: `JSON.stringify` writes a letter as itself, never as its code, and puts a backslash before each quote
 * and backslash of a string.
 */
const place = String.raw`"\u0041"`;
const placeJson = json.rawJSON(place);

/** While `jsonParts` serializes a value: the text of each `JsonText` in that value, in order. Otherwise null. */
let texts: string[] | null = null;

/** `T` is the type of the parsed value. */
export class JsonText<T = unknown> {
  readonly text: string;

  constructor(text: string) {
    this.text = text;
  }

  parse(): T {
    return parseLossless(this.text) as T;
  }

  /** `JSON.stringify` calls this. */
  toJSON(): unknown {
    if (texts === null) return this.parse();
    texts.push(this.text);
    return placeJson;
  }
}

/** Like `JSON.stringify`, but copies each `JsonText` into the result without parsing it. */
export const writeJson = (value: unknown): string =>
  value instanceof JsonText ? value.text : jsonParts(value).join('');

/** Like `writeJson`, but returns the text in parts, so that a large answer need not become one string. */
export function jsonParts(value: unknown): string[] {
  const found: string[] = [];
  texts = found;
  let written: string;
  try {
    written = JSON.stringify(value);
  } finally {
    texts = null;
  }
  if (found.length === 0) return [written];
  return written.split(place).flatMap((part, at) => (at === 0 ? part : [found[at - 1]!, part]));
}
