/** How a text is split into passages. No server is needed. */
import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { splitText, type SplitOptions } from '#features/embedding/documents/split.ts';
import { estimateTokens } from '#features/embedding/embedders/tokens.ts';

const split = (text: string, options: Partial<SplitOptions> = {}) =>
  splitText(text, { format: 'markdown', tokensMax: 256, yieldTime: async () => undefined, ...options });
const textsOf = async (text: string, options?: Partial<SplitOptions>): Promise<string[]> =>
  (await split(text, options)).passages.map((passage) => passage.text);
const times = (count: number, make: (n: number) => string): string[] =>
  Array.from({ length: count }, (_, n) => make(n));

test('passages follow the headings, and have no markup, front matter or targets of links', async () => {
  const text = `---
title: "The manual: part 1"
tags: [secret]
---
Before *any* heading.

Backups
=======

See [the guide][guide] and ![a plot](data:image/png;base64,${'A'.repeat(40_000)}). <!-- secret -->

- a <b>List<String></b>
- \`b\` &amp; c

### Deep {#secret}

\`\`\`sh
# no heading
\`\`\`

## Tables

| name   | value |
| ------ | ----- |
| a      | 1     |

## Empty

[guide]: https://example.com/secret
`;
  expect(await split(`\ufeff${text.replaceAll('\n', '\r\n')}`)).toEqual({
    title: 'The manual: part 1',
    passages: [
      { headings: [], line: 5, text: 'Before any heading.' },
      {
        headings: ['Backups'],
        line: 10,
        text: 'Backups\n\nSee the guide and a plot.\n\n- a List<String>\n- b & c',
      },
      { headings: ['Backups', 'Deep'], line: 18, text: 'Backups > Deep\n\n# no heading' },
      { headings: ['Backups', 'Tables'], line: 23, text: 'Backups > Tables\n\nname | value\n\na | 1' },
      { headings: ['Backups', 'Empty'], line: 27, text: 'Backups > Empty\n\nEmpty' },
    ],
  });
});

test('a plain text has no markup, and its passages end with their pages', async () => {
  expect((await split('# one\n\n*two*\f\f\n\nthree\0\udc00\f...', { format: 'text' })).passages).toEqual([
    { headings: [], line: 1, page: 1, text: '# one\n\n*two*' },
    { headings: [], line: 5, page: 3, text: 'three\ufffd' },
    { headings: [], line: 5, page: 4, text: '...' },
  ]);
});

test('a long paragraph is cut between its sentences, not at its line ends', async () => {
  const texts = await textsOf(times(100, (n) => `Sentence ${n} goes on\nin the next line.`).join(' '));
  expect(texts.length).toBeGreaterThan(3);
  for (const text of texts) expect(text).toMatch(/^Sentence .*line\.$/s);
});

test.each([
  ['sections', times(1500, (n) => `## Heading\n\nword${n} stands here.\n`).join('\n')],
  ['code', `\`\`\`\n${times(3000, (n) => `# word${n}\n`).join('\n')}\`\`\``],
  ['a list with code', times(1500, (n) => `- word${n}\n  \`\`\`\n  # code\n\n  \`\`\``).join('\n')],
])('%s of more than a window: each passage has its line, and later headings count', async (_, long) => {
  const lines = `${long}\n\n# End\n\nword`.split('\n');
  const { passages } = await split(lines.join('\n'));
  const bodies = passages.map(({ text, headings }) =>
    headings.length > 0 ? text.replace(/^.*\n\n/, '') : text,
  );
  for (const [at, { line }] of passages.entries())
    expect(lines[line - 1]).toContain(bodies[at]!.split('\n')[0]);
  expect(bodies.join(' ').match(/word\d+/g)).toEqual(long.match(/word\d+/g));
  expect(passages.at(-1)).toMatchObject({ headings: ['End'], line: lines.length });
  expect(passages.filter(({ headings }) => /word|code/.test(headings.join()))).toEqual([]);
});

test.each([
  ['Chinese', '数据库复制'.repeat(5000)],
  ['one word', 'x'.repeat(40_000)],
  ['characters beyond 16 bits', `a${'𠀀'.repeat(20_000)}`],
  ['a table', `| a | b |\n|---|---|\n${'| cell | 12345 |\n'.repeat(2000)}`],
  [
    'huge headings',
    times(6, (n) => `${'#'.repeat(n + 1)} ${'长长 heading '.repeat(300)}\n\ntext`).join('\n\n'),
  ],
])('no passage is above the limit: %s', async (_, text) => {
  for (const tokensMax of [32, 256]) {
    const texts = await textsOf(text, { tokensMax });
    expect(texts.length).toBeGreaterThan(5);
    expect(texts.filter((one) => estimateTokens(one) > tokensMax || !one.isWellFormed())).toEqual([]);
  }
});

test('a plain text loses no letter, and no Markdown breaks the limit', async () => {
  const parts = fc.constantFrom(
    ...'word| |. |\n|\n\n|\f|\r|\0|𠀀|é|12|# |```|- |> |[|](|<b>|*|---'.split('|'),
  );
  const lettersOf = (text: string) => text.replaceAll(/[^\p{L}\p{N}]/gu, '');
  await fc.assert(
    fc.property(fc.string({ unit: parts, maxLength: 300, size: 'max' }), async (text) => {
      const plain = await textsOf(text, { format: 'text', tokensMax: 32 });
      expect(lettersOf(plain.join(''))).toBe(lettersOf(text));
      const all = [...plain, ...(await textsOf(text, { tokensMax: 32 }))];
      expect(all.filter((one) => estimateTokens(one) > 32 || one.includes('\0'))).toEqual([]);
    }),
  );
});

test('one more paragraph changes few passages, even if all paragraphs have the same size', async () => {
  const paragraphs = times(300, (n) => `Paragraph ${1000 + n} has ${'some more words '.repeat(12)}.`);
  const before = new Set(await textsOf(paragraphs.join('\n\n')));
  expect(before.size).toBeLessThan(paragraphs.length / 3);
  for (const at of [0, 1, 77, 150]) {
    const after = await textsOf(
      paragraphs.toSpliced(at, 0, `New ${'and more words '.repeat(12)}.`).join('\n\n'),
    );
    expect(after.filter((text) => !before.has(text)).length).toBeLessThanOrEqual(4);
  }
});

test.each(['[', '<!--', '*a ', '[a](', '- a\n'])('a text of many %j lets other work run', async (unit) => {
  let yields = 0;
  await split(unit.repeat(64_000 / unit.length), { yieldTime: async () => void (yields += 1) });
  // Each of the four windows is normalized, parsed for blocks, and parsed for links.
  expect(yields).toBeGreaterThanOrEqual(unit === '<!--' ? 8 : 12);
});

test('a text of too many passages is refused', async () => {
  await expect(split('a\f'.repeat(20_001), { format: 'text' })).rejects.toThrow('more than 20000 passages');
  await expect(split('a\n\n'.repeat(100_001), { format: 'text' })).rejects.toThrow(
    'more than 100000 paragraphs',
  );
});
