import { expect, test } from '@jest/globals';
import { placeOf } from '../../../../../libs/files/document.ts';
import { markedPieces, withoutHeadings } from './passage.ts';

const marksOf = (...args: Parameters<typeof markedPieces>): string[] =>
  markedPieces(...args).filter((_, at) => at % 2 === 1);

test('the words of the question are marked, also short ones and with other endings, but no stop words', () => {
  const text = 'Note that the WAL is archived, which a wall does not stop in version 15 or 150.';
  expect(marksOf(text, "Which WAL archives does 15 have that I don't?")).toEqual(['WAL', 'archived', '15']);
  expect(marksOf(text, 'that (.*')).toEqual([]);
  expect(marksOf('Die Sicherung der Daten', 'die Sicherungen', 'german')).toEqual(['Sicherung']);
});

test('the excerpt of a long passage is the part with the most words of the question', () => {
  const filler = 'and so on '.repeat(50);
  const text = `A backup. ${filler}Restore the backup from its archive. ${filler}`;
  expect(marksOf(text, 'restore a backup')).toEqual(['Restore', 'backup']);
  expect(markedPieces(text, 'restore a backup').join('')).toMatch(/^… (and|so|on) .* …$/);
  expect(markedPieces(text, 'backup').join('')).toMatch(/^A backup/);
});

test('a passage of a document has its page or else its line, and its text does not repeat its headings', () => {
  const metadata = { source: 'a.pdf', headings: ['One', 'Two'], position: 0, line: 7 };
  expect(placeOf(metadata)).toEqual({ label: 'a.pdf, line 7', headings: ['One', 'Two'] });
  expect(placeOf({ ...metadata, page: 3 })?.label).toBe('a.pdf, page 3');
  expect(placeOf({ source: 'a newspaper' })).toBeUndefined();
  expect(withoutHeadings('One > Two\n\nThe text.', metadata.headings)).toBe('The text.');
  expect(withoutHeadings('One > Two is false.', metadata.headings)).toBe('One > Two is false.');
});
