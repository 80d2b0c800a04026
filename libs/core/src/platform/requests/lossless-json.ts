/**
 * Parses JSON without changing its numbers. JavaScript would write some numbers back with other digits: long integers
 * and decimals, and huge exponents. Such a number is kept as its text (`JSON.rawJSON`), and `JSON.stringify` writes
 * that text unchanged. A text without such numbers takes little more time than with JSON.parse. Pure.
 *
 * Long decimals in embeddings may be rounded. Embeddings contain many of them, and have single precision anyway.
 */
interface RawJson {
  readonly rawJSON: string;
}
interface WithRawJson {
  rawJSON(text: string): RawJson;
  isRawJSON(value: unknown): value is RawJson;
  parse(
    text: string,
    reviver: (key: string, value: unknown, context: { source?: string }) => unknown,
  ): unknown;
}
const json = JSON as unknown as WithRawJson;

export function parseLossless(text: string): unknown {
  const parsed = JSON.parse(text) as unknown;
  if (!mayHaveLost(parsed) && !namesLongDecimal(text)) return parsed;
  return json.parse(text, (_key, value, { source }) =>
    typeof value === 'number' && source !== undefined && losesDigits(value, source)
      ? json.rawJSON(source)
      : value,
  );
}

/**
 * Whether the result contains an infinite number, or an integer too large to be exact. Only then is the text parsed
 * again, which is slow.
 */
function mayHaveLost(parsed: unknown): boolean {
  const open = [[parsed]];
  for (let values = open.pop(); values !== undefined; values = open.pop())
    for (const value of values) {
      if (typeof value === 'number' && !isSafe(value)) return true;
      if (typeof value !== 'object' || value === null) continue;
      if (!Array.isArray(value)) open.push(Object.values(value));
      else if (value.length < vectorLengthMin || !areSafeNumbers(value)) open.push(value);
    }
  return false;
}

const isSafe = (value: number): boolean => Math.abs(value) <= Number.MAX_SAFE_INTEGER;
const vectorLengthMin = 64;

/**
 * A separate loop for long arrays of numbers, such as embeddings. If one loop reads all kinds of arrays, V8 turns each
 * number of an embedding into an object, which takes as long as parsing it.
 */
function areSafeNumbers(values: readonly unknown[]): boolean {
  for (let at = 0; at < values.length; at += 1) {
    const value = values[at];
    if (typeof value !== 'number' || !isSafe(value)) return false;
  }
  return true;
}

/** Numbers with more digits than every double can keep, or possibly too small for a double. */
const longDecimal = /(?:^|[:,[])\s*(-?(?:\d[\d.]{15,}(?:[eE][+-]?\d+)?|[\d.]+[eE]-\d{3,}))/g;
const embedding = /"embedding"\s*:\s*([[{])/g;

/**
 * Whether a long decimal outside of embeddings would lose digits. Doubles print up to 17 digits, so each candidate is
 * checked. This scan avoids a second parse, which is slow if the text contains embeddings.
 */
function namesLongDecimal(text: string): boolean {
  for (let at = 0; at < text.length;) {
    embedding.lastIndex = at;
    const found = embedding.exec(text);
    for (const [, source] of text.slice(at, found?.index).matchAll(longDecimal))
      // The match may be inside a string. Then the text is parsed again without need, which does no harm.
      if (losesDigits(Number(source), source!)) return true;
    if (found === null) return false;
    // The first matching bracket ends the embedding: a list contains no list, and an object contains no object.
    at = text.indexOf(found[1] === '[' ? ']' : '}', embedding.lastIndex) + 1;
    if (at === 0) return false;
  }
  return false;
}

/** A decimal with up to 17 digits is treated as a double that was printed with more digits than necessary. */
const doubleDigits = 17;

function losesDigits(value: number, source: string): boolean {
  if (!Number.isFinite(value)) return true;
  if (String(value) === source) return false;
  const written = digitsOf(source);
  const kept = digitsOf(String(value));
  if (written.digits === kept.digits && written.exponent === kept.exponent) return false;
  return value === 0 || written.digits.length > doubleDigits || /^-?\d+$/.test(source);
}

/** The digits of a number, from the first to the last that is not zero, and their position. */
function digitsOf(number: string): { readonly digits: string; readonly exponent: number } {
  const [, whole = '', fraction = '', exponent = '0'] =
    /^-?(\d+)(?:\.(\d+))?(?:[eE]([+-]?\d+))?$/.exec(number) ?? [];
  const digits = (whole + fraction).replace(/^0+/, '');
  // Strips trailing zeros with a loop, because a regular expression would take quadratic time for many zeros in the
  // middle.
  let end = digits.length;
  while (end > 0 && digits[end - 1] === '0') end -= 1;
  if (end === 0) return { digits: '', exponent: 0 };
  return { digits: digits.slice(0, end), exponent: Number(exponent) + digits.length - end - fraction.length };
}

/**
 * Finds a field name that occurs twice in one object, and returns an error text, or null. `JSON.parse` keeps only the
 * last value, so a filter would lose a condition and match more rows. The text must be valid JSON.
 */
export function repetitionIn(text: string): string | null {
  const open: Set<string>[] = [];
  let last = '';
  // The regular expression skips the numbers of embeddings much faster than a loop would.
  for (const punctuation = /[{}":]/g; punctuation.test(text);) {
    const at = punctuation.lastIndex - 1;
    if (text[at] === '{') open.push(new Set());
    else if (text[at] === '}') open.pop();
    else if (text[at] === '"') {
      punctuation.lastIndex = endOfString(text, at);
      last = text.slice(at, punctuation.lastIndex);
    } else {
      const name = JSON.parse(last) as string;
      if (open.at(-1)!.has(name)) return twice(name);
      open.at(-1)!.add(name);
    }
  }
  return null;
}

export const twice = (name: string): string =>
  `an object has ${JSON.stringify(name.slice(0, 100))} twice; write it once, or use $and`;

/** The position after the string that begins at `start`. */
function endOfString(text: string, start: number): number {
  for (let at = text.indexOf('"', start + 1); at >= 0; at = text.indexOf('"', at + 1)) {
    let backslashes = 0;
    while (text[at - 1 - backslashes] === '\\') backslashes += 1;
    if (backslashes % 2 === 0) return at + 1;
  }
  return text.length;
}

/** Whether the value is a number that was kept as its text. */
export const isRawNumber = (value: unknown): value is RawJson => json.isRawJSON(value);

export const rawNumber = (value: RawJson): number => Number(value.rawJSON);
