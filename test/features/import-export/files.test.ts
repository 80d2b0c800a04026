/** Tests the readers of import files. samples/make.py wrote the samples, with NumPy, pandas, PyArrow and Polars. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { gzipSync } from 'node:zlib';
import { describe, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { embeddingOf, fitted, type Shape } from '../../../libs/files/embedding.ts';
import { definitionFor } from '../../../libs/files/import.ts';
import { openSource, type Choice } from '../../../libs/files/source.ts';
import { fileOfBlob, sampleRows, type DataFile } from '../../../libs/files/table.ts';

/** Returns a file that is read in chunks of 7 bytes, so that chunks end inside characters, numbers and quotes. */
function fileWith(name: string, content: string | Buffer): DataFile {
  const bytes = Buffer.from(content);
  const chunks = Array.from({ length: Math.ceil(bytes.length / 7) }, (_, at) =>
    bytes.subarray(at * 7, at * 7 + 7),
  );
  return { ...fileOfBlob(name, new Blob([bytes])), stream: () => ReadableStream.from(chunks) };
}
const sample = (name: string): DataFile =>
  fileWith(name, readFileSync(join(projectRoot, 'test/features/import-export/samples', name)));

/** Reads a file. Returns each item as JSON, or the problem that the reader reports for it. */
async function linesOf(
  file: DataFile,
  choice?: Choice,
  shape: Shape = { vectorType: 'vector', dimension: 3 },
) {
  const lines: string[] = [];
  const plain = (_: string, value: unknown) => (value instanceof Float32Array ? [...value] : value);
  for await (const entry of (await openSource(file, choice)).entries(shape, 0))
    lines.push(
      entry.problem === undefined ? JSON.stringify(entry.item, plain) : `${entry.place}: ${entry.problem}`,
    );
  return lines;
}

const refusal = (file: DataFile, choice?: Choice): Promise<string> =>
  linesOf(file, choice).then(String, ({ message, hint }: Error & { hint: string }) => `${message} | ${hint}`);

test.each(['pandas.parquet', 'polars.parquet', 'pandas.csv', 'scalars.tsv', 'wide.csv', 'pandas.ndjson.gz'])(
  'the id and the embedding of %s are guessed, and the other columns become metadata',
  async (name) => {
    expect(await linesOf(sample(name))).toEqual([
      '{"id":"a","embedding":[0.5,-1,2],"metadata":{"year":1999}}',
      '{"id":"b","embedding":[1.5,0,0.25],"metadata":{"year":2024}}',
    ]);
  },
);

describe('Parquet', () => {
  test('keeps every digit of integers, decimals and times, and has structs, lists and maps as JSON', async () => {
    expect(await linesOf(sample('types.parquet'))).toEqual([
      '{"id":"9223372036854775807","embedding":[0.5,-1,2],"metadata":{"large":18446744073709551615,' +
        '"at":"1969-12-31T23:59:59.123456Z","day":"2024-02-29","price":12345678901234567890.12,' +
        '"author":{"name":"Ada","ids":[1152921504606846977],"home":{"city":null}},"tags":["x","y"],' +
        '"counts":{"x":1},"kind":"one","bytes":"AP8=","score":null}}',
      '{"id":"2","embedding":null,"metadata":{"large":null,"at":null,"day":null,"price":-0.05,"author":null,' +
        '"tags":[],"counts":{},"kind":"one","bytes":null,"score":0.5}}',
    ]);
  });

  test.each(['pages.parquet', 'groups.parquet'])(
    'the columns of %s stay in step from page to page',
    async (name) => {
      const expected = Array.from({ length: 1200 }, (_, n) => ({
        id: String(n),
        embedding: [n, 1, 2, 3],
        metadata: {
          note: n % 3 === 0 ? null : `n${n % 7}`,
          parts: n % 5 === 0 ? null : Array.from({ length: n % 4 }, () => ({ n: n % 9 })),
        },
      }));
      expect(await linesOf(sample(name))).toEqual(expected.map((item) => JSON.stringify(item)));
    },
  );

  test('the first rows of a row group are there before its later pages are read', async () => {
    const file = sample('pages.parquet');
    let reads = 0;
    const source = await openSource({ ...file, slice: (start, end) => (reads++, file.slice!(start, end)) });
    const atFirst = reads;
    for await (const _ of source.entries({ vectorType: 'vector', dimension: 4 }, 0));
    expect(atFirst).toBeLessThan(reads / 3);
  });
});

describe('.npy', () => {
  test.each(['f2', 'f4', 'f8', 'big-f2', 'big-f4'])('%s has row numbers as ids', async (name) => {
    expect(await linesOf(sample(`${name}.npy`))).toEqual([
      '{"id":"0","embedding":[0.5,-1,2]}',
      '{"id":"1","embedding":[1.5,0,0.25]}',
    ]);
  });

  test.each([
    [sample('ids.npy'), '"id":"bé😀"'],
    [fileWith('ids.txt', 'x\r\ny\r\n'), '"id":"y"'],
    [
      fileWith('rows.csv', 'ID,title\n7,one\n8,two'),
      '"id":"8","embedding":[1.5,0,0.25],"metadata":{"title":"two"}',
    ],
  ])('a side file gives ids and metadata (%#)', async (side, second) => {
    expect((await linesOf(sample('f4.npy'), { side }))[1]).toContain(second);
  });

  test.each([
    [sample('long-ids.npy'), 'they have 2 and 3 rows'],
    [fileWith('ids.txt', 'x\n'), 'the second ends after 1 rows'],
    [fileWith('ids.txt', 'x\ny\nz'), 'the first ends after 2 rows'],
  ])('a side file with other rows is refused (%#)', async (side, message) => {
    expect(await refusal(sample('f4.npy'), { side })).toContain(message);
  });

  test('a side file with one row too many is refused before a row gets the id of its neighbour', async () => {
    const rows = Array.from({ length: 2 * sampleRows }, (_, n) => n);
    const main = fileWith('a.ndjson', rows.map((n) => `{"embedding":[${n},1,2]}`).join('\n'));
    const source = await openSource(main, { side: fileWith('ids.txt', ['id', ...rows].join('\n')) });
    await expect(source.entries({ vectorType: 'vector', dimension: 3 }, 0).next()).rejects.toThrow(
      'they have 400 and 401 rows',
    );
  });
});

describe('text', () => {
  const csv =
    'id;zip;n;ok;text;vec\r\n1.10;10115;9007199254740993;True;"a;""b""\nü";[1. 2. 3.]\r\n2;01067;;False;;\r\n';
  test.each([
    ['UTF-8', Buffer.from(`\uFEFF${csv}`)],
    ['UTF-16', Buffer.from(`\uFEFF${csv}`, 'utf16le')],
    ['gzip', gzipSync(csv)],
  ])('CSV in %s has quotes, and a type for each column', async (_, bytes) => {
    expect(await linesOf(fileWith('a.csv', bytes))).toEqual([
      '{"id":"1.10","embedding":[1,2,3],"metadata":{"zip":"10115","n":9007199254740993,"ok":true,' +
        '"text":"a;\\"b\\"\\nü"}}',
      '{"id":"2","embedding":null,"metadata":{"zip":"01067","ok":false}}',
    ]);
  });

  test('columns can be named', async () => {
    const file = fileWith('a.csv', 'id,sku,a,b,c\n1,x,"[1,2]","[3,4]",5\n');
    expect(await refusal(file)).toMatch(
      /^a.csv: a and b look like embeddings.*The columns are: id, sku, a, b, c/,
    );
    expect(await linesOf(file, { id: 'sku', embedding: 'b', metadata: ['c'], idPrefix: 'p-' })).toEqual([
      '{"id":"p-x","embedding":[3,4],"metadata":{"c":5}}',
    ]);
    expect(await refusal(file, { embedding: 'a', id: 'nope' })).toContain('a.csv: has no column nope');
  });

  test('an export passes unchanged, and a row that cannot be read does not stop the others', async () => {
    const exported = '{"id":"a","embedding":[1],"metadata":{"n":12345678901234567890},"crdt":{"c":1}}';
    const lines = [
      exported,
      '',
      '{"id":"b","embedding":[NaN]}',
      '{"embedding":[1]}',
      '{"id":"c"}',
      '{"id":["t",7],"embedding":null,"model":"mine"}',
      '{"export":{"complete":true,"rows":1}}',
      '{"export":{"complete":false,"rows":1}}',
    ];
    expect(await linesOf(fileWith('a', lines.join('\n')))).toEqual([
      exported,
      'a, line 3: is not valid JSON, which has no NaN or Infinity; write null instead',
      'a, line 4: id: is empty; give the row an id, or use another column',
      'a, line 5: embedding: is missing; for a row without an embedding, write null',
      '{"id":"[\\"t\\",\\"7\\"]","embedding":null,"metadata":{"model":"mine"}}',
      'a, line 8: the export failed at this point; export again',
    ]);
  });

  test.each([
    ['NDJSON', '', '{"embedding":[1,2,3]}\n', false],
    ['CSV', 'embedding\n', '[1 2 3]\n', false],
    ['gzip', '', '{"embedding":[1,2,3]}\n', true],
  ])('of an endless file in %s, only the beginning is read', async (_, head, line, isPacked) => {
    const pack = (text: string) => (isPacked ? gzipSync(text, { level: 0 }) : Buffer.from(text));
    let chunks = 0;
    function* endless() {
      for (;;) yield pack((chunks++ === 0 ? head : '') + line.repeat(3000));
    }
    const stream = () => ReadableStream.from(endless());
    const source = await openSource({ name: 'a', size: null, isCsv: head !== '', stream });
    await source.close();
    expect(source.shape).toEqual({ vectorType: 'vector', dimension: 3 });
    expect(chunks).toBeLessThan(10);
  });
});

test.each([
  [sample('fortran.npy'), /^fortran.npy: is in Fortran order.*np.ascontiguousarray/],
  [sample('pickled.npy'), /^pickled.npy: contains pickled Python objects.*np.stack/],
  [sample('flat.npy'), /^flat.npy: has the shape \(6\).*reshape/],
  [sample('arrays.npz'), /^arrays.npz: is a zip archive.*np.save/],
  [sample('shortened.csv'), /^shortened.csv, row 1: embedding: was shortened.*tolist/],
  [{ ...sample('pandas.parquet'), slice: undefined }, /is Parquet, which cannot be read from a pipe/],
  [fileWith('cut.parquet', 'PAR1 and nothing else'), /^cut.parquet: cannot be read.*complete/],
  [
    fileWith('cut.csv.gz', gzipSync('embedding\n[1 2]\n').subarray(0, -9)),
    /^cut.csv.gz: cannot be read.*complete/,
  ],
  [fileWith('a.json', '[\n {"id": 1}]'), /^a.json: is one JSON array.*jq/],
  [fileWith('a.csv', Buffer.from('id,vec\né,[1]', 'latin1')), /^a.csv: is not text in UTF-8/],
  [fileWith('a.csv', 'id,vec\n1,[1]\n2,"[1\n'), /^a.csv: row 2 has a quote that does not end/],
  [fileWith('a.csv', 'id,vec\n1,[1]\n2,[1,2]\n'), /a.csv, row 2: has 3 cells, but the header has 2; put/],
  [fileWith('a.csv', '0.5,0.25\n'), /^a.csv: has no header/],
  [fileWith('a.dat', 'id,vec\n1,[1]\n'), /^a.dat: is of no known kind.*--csv/],
  [fileWith('a.txt.gz', gzipSync('Some words in a line\n')), /^a.txt.gz: is of no known kind/],
  [fileWith('a.csv', ''), /^a.csv: is empty/],
])('an error names the file and the remedy (%#)', async (file, message) => {
  expect(await refusal(file)).toMatch(message);
});

describe('embeddings', () => {
  test.each([
    '[1, 2.5, -3e0]',
    '[ 1.   2.5\n -3. ]',
    '1 2.5 -3',
    '{1,2.5,-3}',
    'array([1., 2.5, -3.], dtype=float32)',
    "tensor([[1.0, 2.5, -3.0]], device='cuda:0')",
    '{"base64": "AACAPwAAIEAAAEDA"}',
  ])('%j is read', (text) => {
    expect([...(embeddingOf(text) as Float32Array)]).toEqual([1, 2.5, -3]);
  });

  test.each(['hello', '[1, nan]', '[1, 2x]', '[[1], [2]]', '[1e39]', '{"a": 1}'])('%j is refused', (text) => {
    expect(() => embeddingOf(text)).toThrow(/is not an embedding|no finite number/);
  });

  test('lists of numbers become sparse vectors or bits, if the collection has those', () => {
    const sparse = { indices: [1], values: [2], dimension: 3 };
    expect(embeddingOf('{2:2}/3')).toEqual(sparse);
    expect(fitted(Float32Array.of(0, 2, 0), { vectorType: 'sparsevec', dimension: 3 })).toEqual(sparse);
    expect(fitted(Float32Array.of(1, 0), { vectorType: 'bit', dimension: 2 })).toBe('10');
    expect(fitted(Float32Array.of(129, 1), { vectorType: 'bit', dimension: 16 })).toBe('1000000100000001');
    expect(() => fitted(Float32Array.of(0.5), { vectorType: 'bit', dimension: 1 })).toThrow(
      'not made of bits',
    );
  });

  test.each([
    ['1010', { vectorType: 'bit', dimension: 4 }],
    [`[${'1 '.repeat(3072)}]`, { vectorType: 'vector', dimension: 3072 }],
  ])('a new collection gets a type that fits (%#)', async (cell, definition) => {
    const file = fileOfBlob('a.csv', new Blob([`embedding\n${cell}\n`]));
    expect(definitionFor(await openSource(file))).toEqual(definition);
  });
});

describe('a file without embeddings', () => {
  const file = () =>
    fileWith(
      'texts.csv',
      'id,text,summary\na,short,"one, two and three words"\nb,,\nc,x,four more words here',
    );

  test('has its texts in the column with the most words, and an empty cell is no mistake', async () => {
    expect(definitionFor(await openSource(file()))).toEqual({ embedder: { field: 'summary' } });
    expect((await linesOf(file())).slice(0, 2)).toEqual([
      '{"id":"a","metadata":{"text":"short","summary":"one, two and three words"}}',
      '{"id":"b","metadata":{"summary":null}}',
    ]);
  });

  test('gives them to the field of the collection, but replaces no other column by that', async () => {
    expect((await linesOf(file(), { text: 'summary', field: 'page.body', metadata: [] }))[2]).toBe(
      '{"id":"c","metadata":{"page":{"body":"four more words here"}}}',
    );
    expect(await refusal(file(), { text: 'summary', field: 'text' })).toMatch(
      /would replace its column text/,
    );
  });
});
