import { expect, test } from '@jest/globals';
import { pageOf } from './list-query.ts';

const same = (item: string): string => item;

test('without a limit all are given, with one page after page', () => {
  const items = ['a', 'b', 'c', 'd', 'e'];
  expect(pageOf(items, {}, same)).toEqual({ items });
  const first = pageOf(items, { limit: 2 }, same);
  expect(first).toEqual({ items: ['a', 'b'], nextCursor: expect.any(String) });
  const second = pageOf(items, { limit: 3, cursor: first.nextCursor }, same);
  expect(second).toEqual({ items: ['c', 'd', 'e'] });
});

test('what came or went meanwhile makes none be given twice or left out', () => {
  const { nextCursor: cursor } = pageOf(['b', 'c', 'd'], { limit: 2 }, same);
  expect(pageOf(['a', 'b', 'c', 'd'], { cursor }, same).items).toEqual(['d']);
  expect(pageOf(['b', 'd'], { cursor }, same).items).toEqual(['d']);
});

test('a text that is no cursor is refused', () => {
  expect(() => pageOf(['a'], { cursor: 'x' }, same)).toThrow(
    expect.objectContaining({ code: 'invalid_request' }),
  );
});
