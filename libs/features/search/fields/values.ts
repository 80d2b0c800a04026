/**
 * How a gateway keeps the value of a field in 32 bits, as a **tag**, and which tags a comparison may hold for. Pure.
 *
 * A tag is too short for most values. So it names a bucket: numbers are rounded, in their order, and texts are hashed.
 * The even tag of a bucket stands for one known value, such as a small integer. The odd tag stands for any value in it.
 */

/** The value may pass every filter. It is an array or an object, or it was not read yet. */
export const unknownTag = 0;
const tagOfWord = { missing: 1, null: 2, false: 3, true: 4 };
const firstTextTag = 8;
/** The tag of minus infinity. */
const firstNumberTag = 0x7f_ff_fe;
/** No value has this tag, or a higher one. */
const endTag = 0xff_ff_ff_ff;
/** For the record of a row that is gone. It is in no set of tags. */
export const noRowTag = endTag;

/** A field tells at most so many short texts from all others. Only negations need that, and only of frequent texts. */
const knownTexts = { count: 1024, length: 64 };

/** A set of tags, as ascending pairs of a first tag and of the tag after the last. */
export type Tags = readonly number[];

export function union(sets: readonly Tags[]): Tags {
  const ranges: [number, number][] = [];
  for (const tags of sets)
    for (let at = 0; at < tags.length; at += 2) ranges.push([tags[at]!, tags[at + 1]!]);
  const united: number[] = [];
  for (const [from, to] of ranges.sort(([a], [b]) => a - b)) {
    if (from >= to) continue;
    if (from <= (united.at(-1) ?? -1)) united[united.length - 1] = Math.max(to, united.at(-1)!);
    else united.push(from, to);
  }
  return united;
}

export const complement = (tags: Tags): Tags => union([[0, ...tags, endTag]]);
export const intersection = (sets: readonly Tags[]): Tags => complement(union(sets.map(complement)));

/** The tags of the values for which a comparison certainly holds, and of those for which it may hold. */
export interface Holds {
  readonly surely: Tags;
  readonly perhaps: Tags;
}

const only = (tag: number): Holds => ({ surely: [tag, tag + 1], perhaps: [tag, tag + 1] });

export const never: Holds = { surely: [], perhaps: [] };
export const equalsWord = (word: keyof typeof tagOfWord): Holds => only(tagOfWord[word]);
export const exists: Holds = { surely: [tagOfWord.null, endTag], perhaps: [tagOfWord.null, endTag] };
/** Hashes have no order. */
export const isSomeText: Holds = { surely: [], perhaps: [firstTextTag, firstNumberTag] };

// Numbers
// ---------------------------------------------------------------------------

const float = new Float32Array(1);
const floatBits = new Uint32Array(float.buffer);

/** The even tag of a number's bucket. It never falls when the number rises. */
function bucketOf(value: number): number {
  // The sum makes 0 of -0.
  float[0] = Math.fround(value) + 0;
  const bits = floatBits[0]!;
  return ((bits >>> 31 === 1 ? ~bits : bits | 0x80_00_00_00) & ~1) >>> 0;
}

/** Judges by the text, because the double of 1.00000000000000000001 is an integer too. */
const isAloneInBucket = (text: string): boolean =>
  /^-?\d{1,7}(\.0+)?$/.test(text) && Math.abs(Number(text)) < 2 ** 23;

/** The buckets in which a value of a filter may lie. If it is exact, it is the known value of its only bucket. */
export interface Operand {
  readonly first: number;
  readonly last: number;
  readonly isExact: boolean;
}

/** Postgres may round the text to `real` in another way than JavaScript, so the neighbouring buckets count too. */
export function numberOperand(text: string): Operand {
  const bucket = bucketOf(Number(text));
  return isAloneInBucket(text)
    ? { first: bucket, last: bucket, isExact: true }
    : { first: Math.max(firstNumberTag, bucket - 2), last: bucket + 2, isExact: false };
}

/** A time is kept as its seconds since 1970. JavaScript knows it only to a millisecond. */
export const timeOperand = (ms: number): Operand => ({
  first: bucketOf((ms - 2) / 1000),
  last: bucketOf((ms + 2) / 1000),
  isExact: false,
});

export function compares(order: '=' | '>' | '>=' | '<' | '<=', { first, last, isExact }: Operand): Holds {
  const above = order.includes('>') ? [last + 2, endTag] : [];
  const below = order.includes('<') ? [firstNumberTag, first] : [];
  const equal = isExact && order.includes('=') ? [first, first + 1] : [];
  const surely = union([above, below, equal]);
  return { surely, perhaps: union([surely, [isExact ? first + 1 : first, last + 2]]) };
}

// Texts
// ---------------------------------------------------------------------------

function textBucketOf(text: string): number {
  let hash = 0x81_1c_9d_c5;
  for (let at = 0; at < text.length; at += 1) hash = Math.imul(hash ^ text.charCodeAt(at), 0x01_00_01_93);
  return firstTextTag + 2 * ((hash >>> 0) % ((firstNumberTag - firstTextTag) / 2));
}

/** Makes the tags of one field. */
export class Tagger {
  /** The known text of a bucket. It never changes. */
  readonly #texts = new Map<number, string>();

  /** `value` is empty if it is missing, a text after a quotation mark, or a number or a word of JSON. */
  tagOf(value: string): number {
    if (value === '') return tagOfWord.missing;
    if (value.startsWith('"')) return this.#tagOfText(value.slice(1));
    if (value === 'null' || value === 'false' || value === 'true') return tagOfWord[value];
    const number = Number(value);
    return Number.isNaN(number) ? unknownTag : bucketOf(number) + (isAloneInBucket(value) ? 0 : 1);
  }

  equalsText(text: string): Holds {
    const bucket = textBucketOf(text);
    return {
      surely: this.#texts.get(bucket) === text ? [bucket, bucket + 1] : [],
      perhaps: [bucket, bucket + 2],
    };
  }

  #tagOfText(text: string): number {
    const bucket = textBucketOf(text);
    if (!this.#texts.has(bucket) && this.#texts.size < knownTexts.count && text.length <= knownTexts.length)
      this.#texts.set(bucket, text);
    return this.#texts.get(bucket) === text ? bucket : bucket + 1;
  }
}
