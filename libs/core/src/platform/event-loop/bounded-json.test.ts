import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { readJsonBytes, ValueBudget, type JsonOptions } from './bounded-json.ts';
import { parseLossless } from '../requests/lossless-json.ts';

const read = (text: string, options: Partial<JsonOptions> = {}) =>
  readJsonBytes(Buffer.from(text), { name: 'the body', budget: new ValueBudget(), ...options });
const codeOf = (text: string, options?: Partial<JsonOptions>) =>
  read(text, options).then(
    () => 'ok',
    ({ code }: { code: string }) => code,
  );

/** `space` and `long` are so large that the parser splits the text into pieces there. */
const space = ' '.repeat(70_000);
const long = `"${'é\\"['.repeat(15_000)}"`;

test('a text that is parsed in pieces has the same value, or the same refusal, as a whole one', async () => {
  const lexemes = fc
    .json({ maxDepth: 4, stringUnit: fc.constantFrom('a', 'b') })
    .map((text) => text.match(/[[\]{},:]|[^[\]{},:]+/g)!);
  const inserted = fc.constantFrom(
    space,
    space,
    space,
    ',',
    ']',
    '}',
    '[',
    '{',
    ':',
    '1',
    '[]',
    '\uFEFF1',
    '"',
  );
  const replaced = fc.constantFrom(long, '"__proto__"', '"embedding"', '1e400', '[1,2]', '');
  const edits = (what: fc.Arbitrary<string>) => fc.array(fc.tuple(fc.nat(), what), { maxLength: 3 });
  await fc.assert(
    fc.property(lexemes, edits(inserted), edits(replaced), async (original, inserts, replaces) => {
      const parts = [...original];
      for (const [at, part] of replaces)
        if (/\w/.test(parts[at % parts.length]!)) parts[at % parts.length] = part;
      for (const [at, part] of inserts) parts.splice(at % (parts.length + 1), 0, part);
      const text = ` ${parts.join('')}`;
      const whole = await Promise.resolve(text)
        .then(parseLossless)
        .then(JSON.stringify, () => 'refused');
      const isTooLarge = (await codeOf(text)) === 'request_too_large'; // a field name was too long
      fc.pre(!isTooLarge);
      expect((await read(text).then(JSON.stringify, () => 'refused')) === whole).toBe(true);
    }),
    { numRuns: 1500 },
  );
});

test('a long string is the same wherever its pieces end', async () => {
  const unit = '€😀\\ud83d\\ude00\\\\u\\"';
  for (let shift = 0; shift < Buffer.byteLength(unit); shift += 1) {
    const string = `"${'a'.repeat(shift)}${unit.repeat(8000)}`;
    expect(await read(`{"a":${string}"}`)).toEqual({ a: JSON.parse(`${string}"`) as string });
    for (const text of [string, `${string}\\u"`, `[${string}\n"]`])
      expect(await codeOf(text)).toBe('invalid_request');
  }
});

test('a number keeps its digits also if it is the whole text', async () => {
  for (const parsed of [parseLossless(' 5e-3241'), await read(' 5e-3241')])
    expect(JSON.stringify(parsed)).toBe('5e-3241');
});

test('the numbers of embeddings count little, but only where a request has embeddings', async () => {
  const within = (text: string, isData = false) =>
    codeOf(text + space, { budget: new ValueBudget(20), isData });
  const list = `[${'1,'.repeat(100)}1]`;
  expect(await within(`{"vectors":[{"embedding":${list}}]}`)).toBe('ok');
  expect(await within(`{"embedding":{"indices":${list},"values":${list}}}`)).toBe('ok');
  expect(await within(`{"vectors":[{"metadata":{"embedding":${list}}}]}`)).toBe('request_too_large');
  expect(await within(`{"embedding":${list}}`, true)).toBe('request_too_large');
  expect(await within(`{"embedding":${list.replaceAll('1', '{}')}}`)).toBe('request_too_large');
  expect(await within(`{"embedding":[${'1,'.repeat(16_000)}1]}`)).toBe('request_too_large');
});

test('a large text may have 100 levels, and brackets in strings are none', async () => {
  const nested = (levels: number) => `${'['.repeat(levels)}${long}${']'.repeat(levels)}`;
  expect([await codeOf(nested(100)), await codeOf(nested(101))]).toEqual(['ok', 'invalid_request']);
});

test('a name that is repeated in another piece is found', async () => {
  expect(await codeOf(`{"a":1${space},"b":${long},"a":2}`, { hasUniqueNames: true })).toBe('invalid_request');
  expect(await codeOf(`{"a":1${space},"b":${long},"c":2}`, { hasUniqueNames: true })).toBe('ok');
});
