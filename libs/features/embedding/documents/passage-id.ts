/**
 * The id of a passage: `<source>#<check><hash>`. Pure.
 *
 * The check is a hash of the source. So the id alone shows that a row is a passage, and no other row is taken for one
 * by accident. The passages of a source are a range of keys. The last part is a hash of the passage's text, so a
 * passage keeps its id when it moves, and concurrent puts never write different texts to one row.
 */
import { tenantLengthMax } from '#core/platform/access/rights.ts';
import { hashOf, keyBytesMax } from '#core/quorum/index.ts';

const checkLength = 8;
const hashLength = 12;
const suffixLength = '#'.length + checkLength + hashLength;

/** Leaves room in the key for the longest tenant. */
export const sourceBytesMax = keyBytesMax - tenantLengthMax - '/'.length - suffixLength;

const hex = (first: string, second: string, length: number): string =>
  hashOf(first, second).toString('hex').slice(0, length);

/** The ids of all passages of the source begin with this text. */
export const idPrefixOf = (source: string): string => `${source}#${hex('passages', source, checkLength)}`;

/** Returns a function that gives each passage of the source its id. Equal texts get different ids. */
export function passageIds(source: string): (text: string) => string {
  const prefix = idPrefixOf(source);
  const repeats = new Map<string, number>();
  return (text) => {
    const first = hex('0', text, hashLength);
    const before = repeats.get(first) ?? 0;
    repeats.set(first, before + 1);
    return prefix + (before === 0 ? first : hex(String(before), text, hashLength));
  };
}

/** Null if this is not the id of a passage. */
export function sourceOfId(id: string): string | null {
  const source = id.slice(0, -suffixLength);
  const isPassage = /#[\da-f]+$/.test(id.slice(-suffixLength)) && id.startsWith(idPrefixOf(source));
  return source !== '' && isPassage ? source : null;
}
