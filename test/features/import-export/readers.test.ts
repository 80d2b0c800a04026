/** Tests the readers of documents. */
import { describe, expect, test } from '@jest/globals';
import { readDocument } from '../../../libs/files/document.ts';
import { languageOf } from '../../../libs/files/language.ts';
import { fileOfBlob } from '../../../libs/files/table.ts';
import { pdfOf, type PdfLine } from './pdf-sample.ts';

const read = (name: string, content: string | Buffer<ArrayBuffer>) =>
  readDocument(fileOfBlob(name, new Blob([content])));
const blocksOf = async (name: string, content: string | Buffer<ArrayBuffer>): Promise<string[]> =>
  (await read(name, content)).text.split('\n\n');

describe('HTML', () => {
  test('keeps title, headings, lists, tables and code, and drops navigation and the targets of links', async () => {
    const page = `<title>Backup &amp; restore</title><style>p { color: red }</style><script>alert(1)</script>
      <header>The site</header><nav>Home</nav>
      <div class="navheader"><table><tr><th>Chapter 1<td><a href="a.html">Prev</a></table></div>
      <h2>Backup &amp; restore</h2>
      <div class="toc"><p>Table of Contents</div>
      <ul><li><a href="#a">Dumps</a><li><a href="b.html">Files</a></ul>
      <h2>Dumps<a class="headerlink" href="#a">¶</a></h2>
      <p>Run <a href="dump.html"><code>pg_dump</code></a>
         every<br>day.<p># is no heading
      <div class="note"><h3>Note</h3><p>It takes time.</div>
      <ol><li>Stop<li><p>Copy</ol>
      <pre>\n# as root\n  tar -c &lt;folder&gt;\n</pre>
      <table><tr><th>Name<th>Size<tr><td>a|b<td>2</table>
      <p hidden>Secret<footer>Imprint</footer>`;
    expect(await read('a.html', page)).toMatchObject({ title: 'Backup & restore', format: 'markdown' });
    expect(await blocksOf('a.html', page)).toEqual([
      '# Backup \\& restore',
      '## Dumps',
      'Run pg\\_dump every day.',
      '\\# is no heading',
      'Note',
      'It takes time.',
      '1. Stop',
      '2. Copy',
      '```\n# as root\n  tar -c <folder>\n```',
      '| Name | Size |\n| --- | --- |\n| a\\|b | 2 |',
    ]);
  });

  test('of a page with a main part, only that is read, also from a table that lays it out', async () => {
    const page = '<div>Menu</div><main><table><tr><td><h1>Cats</h1>purr<td>x<tr><td>y</table></main>';
    expect(await blocksOf('a.htm', page)).toEqual(['# Cats', 'purr', 'x', 'y']);
  });

  test.each([
    ['да', Buffer.from('<meta charset="koi8-r"><p>\xc4\xc1', 'latin1')],
    ['é', Buffer.from('<p>é', 'latin1')],
    ['é', Buffer.from('<meta charset="no-such-thing"><p>é')],
    ['é', Buffer.from('\uFEFF<meta charset="koi8-r"><p>é', 'utf16le')],
  ])('is read in its encoding (%#)', async (text, bytes) => {
    expect(await blocksOf('a.html', bytes)).toEqual([text]);
  });
});

describe('PDF', () => {
  const pageOf = (number: number, size: number): PdfLine[] => [
    [780, 'The running head'],
    [700, `${number} Part ${'ABCD'[number - 1]}`, size],
    [670, 'A paragraph with a hyphen-'],
    [658, 'ated word, which goes on'],
    [646, 'for three lines.'],
    [620, 'Another one.'],
    [30, `Page ${number}`],
  ];
  const body = ['A paragraph with a hyphenated word, which goes on for three lines.', 'Another one.'];

  test('has pages and paragraphs, headings in large fonts, and no running heads', async () => {
    expect(await blocksOf('a.pdf', pdfOf([pageOf(1, 20), pageOf(2, 14), [], pageOf(4, 20)]))).toEqual(
      [
        ['# 1 Part A', ...body, '\f'],
        ['## 2 Part B', ...body, '\f', '', '\f'],
        ['# 4 Part D', ...body],
      ].flat(),
    );
  });

  test('takes its headings from the outline, if it has one', async () => {
    const pdf = pdfOf([pageOf(1, 20), pageOf(2, 10), pageOf(3, 10)], { outline: [['Part B', 1]] });
    const { text, title } = await read('a.pdf', pdf);
    expect([title, text.match(/^#.*/gm)]).toEqual(['A sample', ['# 2 Part B']]);
  });
});

test.each([
  ['a.pdf', pdfOf([[[700, 'Secret']]], { isEncrypted: true }), 'is encrypted'],
  ['a.pdf', pdfOf([[], []]), 'has no text; it may be scanned'],
  ['a.pdf', '%PDF-1.4 and nothing else', 'is not a valid PDF'],
  ['a.md', 'PK\x03\x04\0\0', 'is binary'],
  ['a.html', 'PK\x03\x04\0\0', 'is binary'],
  ['a.txt', Buffer.from('é', 'latin1'), 'is not text in UTF-8'],
  ['a.docx', 'words', 'is not a document'],
])('an unreadable %s says why (%#)', async (name, content, reason) => {
  await expect(read(name, content)).rejects.toThrow(reason);
});

test('the language is that of most of the text, if Postgres can stem it', async () => {
  const english =
    'The server writes each change to its log before it answers, so that a crash loses nothing.';
  const german =
    'Der Server schreibt jede Änderung in sein Protokoll, bevor er antwortet, damit nichts verloren geht.';
  const polish =
    'Serwer zapisuje każdą zmianę w dzienniku, zanim odpowie, dzięki czemu awaria niczego nie niszczy.';
  const samples = [
    [english],
    [german, english, german],
    [polish],
    [english, german, polish],
    [],
    ['Alpha readme text'],
  ];
  expect(await Promise.all(samples.map(languageOf))).toEqual([
    'english',
    'german',
    'simple',
    'simple',
    'simple',
    'simple',
  ]);
});
