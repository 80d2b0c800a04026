import { expect, test } from '@jest/globals';
import { block, onlyIf } from './sql-block.ts';

const nested = (statements: string): string => block`
  begin
    ${onlyIf(false, 'left out;')}
    ${statements}
  end`;

test('a value is indented like its line, and an empty value leaves no line', () => {
  expect(nested('first;\n\nsecond;')).toBe('begin\n  first;\n\n  second;\nend');
});

test('line breaks in strings and quoted names stay as they are, also after a comment with a quote', () => {
  const statement = `perform 'it''s -- a\nb', "c\nd", '$&';`;
  expect(nested(`-- the key's text\n${statement}`)).toBe(`begin\n  -- the key's text\n  ${statement}\nend`);
});
