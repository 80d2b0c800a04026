/**
 * The law of the readers and the splitter: the passages have each visible character of a document, in order.
 * Other programs judge what is visible: parse5 reads HTML as browsers do, and commonmark.js reads Markdown.
 * docs/guides/embedding.md#documents lists the parts that are left out on purpose.
 */
import { expect, test } from '@jest/globals';
import { HtmlRenderer, Parser } from 'commonmark';
import * as fc from 'fast-check';
import { parse, type DefaultTreeAdapterTypes } from 'parse5';
import { splitText } from '#features/embedding/documents/split.ts';
import { readDocument } from '../../../libs/files/document.ts';
import { fileOfBlob } from '../../../libs/files/table.ts';
import { pdfOf, type PdfLine } from './pdf-sample.ts';

function textOf(node: DefaultTreeAdapterTypes.Node): string {
  if ('value' in node) return node.value;
  const isShown = 'childNodes' in node && !['head', 'script', 'style'].includes(node.nodeName);
  return isShown ? node.childNodes.map(textOf).join('') : '';
}

const visibleInHtml = (html: string): string => textOf(parse(html));
const visibleInMarkdown = (text: string): string =>
  visibleInHtml(`<body>${new HtmlRenderer().render(new Parser().parse(text))}`);

/** Passages may have more than is visible, such as their headings and the markers of lists. */
async function expectKept(name: string, content: string, visible: string, tokensMax = 256): Promise<void> {
  const { text, format } = await readDocument(fileOfBlob(name, new Blob([content])));
  const { passages } = await splitText(text, { format, tokensMax, yieldTime: async () => undefined });
  const kept = passages.map((passage) => passage.text).join('\n');
  const wanted = visible.match(/\S/gu) ?? [];
  let found = 0;
  for (const character of kept) if (character === wanted[found]) found += 1;
  expect({ kept, lostFrom: wanted.slice(found, found + 40).join('') }).toEqual({ kept, lostFrom: '' });
}

const runs = { numRuns: 500 };
const limits = fc.constantFrom(32, 256);
const joined = (parts: fc.Arbitrary<string>, maxLength: number, between = ''): fc.Arbitrary<string> =>
  fc.array(parts, { minLength: 1, maxLength, size: 'max' }).map((some) => some.join(between));

/** Texts that look like markup. */
const ascii = fc.constantFrom(
  ...String.raw`! " # $ % & ' ( ) * + , - . / : ; < = > ? @ [ \ ] ^ _ { | } ~ 1 a`.split(' '),
  ...'` ``` ** __ --- === +++ ~~~ 1. 2) [1]: [a](b) ![a](b) {#a} &amp; &#65; <b> <table> <!-- -->'.split(' '),
  ...' , , ,# ,- ,> ,word,Some longer words. '.split(','),
);
const anyText = joined(
  fc.oneof({ weight: 9, arbitrary: ascii }, fc.constantFrom('\n', '\n\n', 'é', '😀', '数')),
  12,
);

const escaped = (text: string): string => text.replaceAll('&', '&amp;').replaceAll('<', '&lt;');
const within = (names: string, content: fc.Arbitrary<string>): fc.Arbitrary<string> =>
  fc.tuple(fc.constantFrom(...names.split(' ')), content).map(([name, text]) => `<${name}>${text}</${name}>`);

const words = anyText.map(escaped);
const phrase = joined(fc.oneof(words, within('code b a span sup button', words), fc.constant('<br>')), 3);
const { block } = fc.letrec<{ block: string; blocks: string }>((tie) => ({
  blocks: joined(tie('block'), 2),
  block: fc.oneof(
    { maxDepth: 2 },
    phrase,
    within('p h1 h2 h3 pre', phrase),
    within('div blockquote section details', tie('blocks')),
    within('ul ol', joined(within('li', tie('blocks')), 2)),
    within('table', joined(within('tr', joined(within('td th', tie('block')), 2)), 3)),
  ),
}));

test('HTML loses no visible character', async () => {
  await fc.assert(
    fc.asyncProperty(joined(block, 4), limits, (html, tokensMax) =>
      expectKept('a.html', html, visibleInHtml(html), tokensMax),
    ),
    runs,
  );
});

test.each([
  '<p>The box is 5*3*2 cm, and Python calls __init__ first.',
  '<p>Wrap the rows in a <code>&lt;table&gt;</code> element.',
  '<p>&lt;script&gt; tags block rendering.<h2>Refunds</h2><p>They take ten days.',
  '<p>[1]: Smith2020<p>end',
  '<pre>&lt;img src="data:image/gif;base64,R0lGODlh"&gt;</pre>',
  '<h2 id="navigation">Navigation</h2><p>Ships use the stars.',
  '<table><tr><td><a href="a.html">Apples</a><td>12<tr><td><a href="b.html">Pears</a><td>7</table>',
  '<table>Prices<tr><td>a<td>1<tr><td>b<td>2</table>',
  '<select><option>Small<option>Large</select><textarea>Note</textarea><svg><text>Gateway</text></svg>',
  '<dialog open>Closed on Sundays</dialog>',
])('HTML loses no visible character: %s', (html) => expectKept('a.html', html, visibleInHtml(html)));

test('Markdown loses no visible character', async () => {
  const elements = fc.constantFrom('\n<div>', '</div>', '\n<script>x</script>', '\n    ', '\n\n## ');
  const texts = joined(fc.oneof({ weight: 3, arbitrary: anyText }, elements), 5)
    // The first line rules out front matter. The judge knows neither tables nor the anchors of headings, and it takes
    // an emoji beside `_` for a letter.
    .map((text) => `Text\n\n${text.replaceAll(/[|😀]/gu, '').replaceAll('{#', '{')}`)
    // After a broken tag, a browser shows the code of the next script.
    .map((text) => text.replaceAll(/<(?!(\/?(b|table|div|script)>|!--))/g, '< '));
  await fc.assert(
    fc.asyncProperty(texts, limits, (text, tokensMax) =>
      expectKept('a.md', text, visibleInMarkdown(text), tokensMax),
    ),
    runs,
  );
});

test('a table in Markdown loses no visible character of any cell', async () => {
  // GitHub's rule: the cells are separated first, and each is then read like a line of a paragraph.
  const cell = joined(ascii, 3).filter((text) => !/[\\<]/.test(text));
  const rows = fc.array(fc.tuple(cell, cell), { minLength: 2, maxLength: 4 });
  await fc.assert(
    fc.asyncProperty(rows, async (cells) => {
      const lines = cells.map((row) => `| ${row.map((text) => text.replaceAll('|', '\\|')).join(' | ')} |`);
      const visible = cells.flat().map((text) => visibleInMarkdown(`§ ${text}`).slice(1));
      await expectKept('a.md', lines.toSpliced(1, 0, '| --- | --: |').join('\n'), visible.join(''));
    }),
    runs,
  );
});

test('a footnote in Markdown is not taken for the target of a link', () =>
  expectKept('a.md', 'It is so.[^1]\n\n[^1]: Smith2020', 'It is so. 1 Smith2020'));

test('a plain text loses no visible character', async () => {
  await fc.assert(
    fc.asyncProperty(joined(anyText, 6, '\f'), limits, (text, tokensMax) =>
      expectKept('a.txt', text, text, tokensMax),
    ),
    runs,
  );
});

const expectKeptInPdf = (pages: readonly (readonly PdfLine[])[]): Promise<void> =>
  expectKept('a.pdf', pdfOf(pages), pages.flatMap((lines) => lines.map(([, text]) => text)).join(''));

test('a PDF loses no character that it draws', async () => {
  // A hyphen at the end of a line is left out on purpose. The font draws other signs for the two quotes.
  const text = joined(ascii, 4).map((drawn) => drawn.replaceAll(/['`]|-(?= *$)/g, ''));
  const line = fc.tuple(text, fc.constantFrom(10, 10, 10, 14), fc.constantFrom(0, 12));
  const page = fc
    .array(line, { maxLength: 6 })
    .map((lines) => lines.map(([drawn, size, up], at): PdfLine => [700 - 24 * at + up, drawn, size]));
  await fc.assert(
    fc.asyncProperty(page, page, (first, second) => expectKeptInPdf([[[750, 'Text'], ...first], second])),
    { numRuns: 100 },
  );
});

test('a PDF keeps sums at the foot of its pages, and the words and numbers of lines with a row of dots', async () => {
  const invoice = (sum: number): PdfLine[] => [
    [700, 'An invoice'],
    [688, 'for some goods'],
    [30, `Total ${sum}`],
  ];
  await expectKeptInPdf([120, 75, 300].map(invoice));
  await expectKept('a.pdf', pdfOf([[[700, 'Coffee .......... 12']]]), 'Coffee 12');
});
