import { expect, test } from '@jest/globals';
import {
  forTerminal,
  jsonLine,
  progressText,
  red,
  tableText,
  widthOf,
  withoutPasswords,
  type Columns,
} from './text.ts';

test('progress is shown with its rate and the time that is left, as far as they are known', () => {
  expect(progressText({ done: 5, total: null, unit: 'rows' })).toBe('5 rows');
  expect(
    progressText({ done: 250_000, total: 1e6, unit: 'rows', perSecond: 12_500.4, secondsLeft: 60 }),
  ).toBe('25 % of 1,000,000 rows, 12,500 rows/s, 60 s left');
  expect(progressText({ done: 5, total: null, unit: 'rows', perSecond: 0.4 })).toBe('5 rows, 24 rows/min');
  expect(progressText({ done: 0, total: 3.21e9, unit: 'bytes', perSecond: 999, secondsLeft: 600 })).toBe(
    '0 % of 3.2 GB, 999 B/s, 10 min left',
  );
});

const plain = (text: string): string => forTerminal(text, false);

test('a table fits its width, also with wide characters, and keeps the column that names the row', () => {
  const rows = [
    { id: '1dd8ef0b-9da2-4c00', count: 12_000, note: '長'.repeat(60) },
    { id: 'b', count: 7, note: red('x'.repeat(90)) },
  ];
  const columns: Columns<(typeof rows)[number]> = {
    ID: (row) => row.id,
    N: (row) => row.count,
    NOTE: (row) => row.note,
  };
  expect(plain(tableText(rows, columns, 40)).split('\n')).toEqual([
    'ID                       N  NOTE',
    '1dd8ef0b-9da2-4c00  12,000  長長長長長…',
    'b                        7  xxxxxxxxxxx…',
  ]);
  expect(plain(tableText(rows, columns))).toContain('x'.repeat(90));
  expect(Math.max(...tableText(rows, columns, 20).split('\n').map(widthOf))).toBe(20);
});

test('control characters are escaped, with or without colors, and in JSON', () => {
  const hostile = 'a\u001B]0;x\u0007\r\u009B2J\u202Eb';
  expect(forTerminal(red(hostile), true)).toBe(
    '\u001B[31ma\\u001b]0;x\\u0007\\u000d\\u009b2J\\u202eb\u001B[0m',
  );
  expect(plain(tableText(['a\nb'], { ID: (id) => id }))).toBe('ID\na\\nb');
  expect(jsonLine(hostile)).toMatch(/^[ -~]+\n$/);
  expect(JSON.parse(jsonLine(hostile))).toBe(hostile);
});

test('passwords are taken out of URLs, and ports stay', () => {
  expect(withoutPasswords('at postgres://u:p@ss/w@db:5432/x?password=s3&a=b or http://h:80/a@b')).toBe(
    'at postgres://u:***@db:5432/x?password=***&a=b or http://h:80/a@b',
  );
});
