import { expect, test } from '@jest/globals';
import { isTooDeep } from './server.ts';

const filler = '0,'.repeat(40_000);
const nested = (levels: number, open = '[', close = ']'): Buffer =>
  Buffer.from(`[${filler}${open.repeat(levels - 1)}${close.repeat(levels - 1)}]`);

test('brackets count that are open at once, and none in texts', () => {
  expect([nested(100), nested(101)].map(isTooDeep)).toEqual([false, true]);
  expect(isTooDeep(nested(101, '{"a":', '}'))).toBe(true);
  expect(isTooDeep(Buffer.from(`[${filler}${'[[],{}],'.repeat(200)}0]`))).toBe(false);
  expect(isTooDeep(Buffer.from(`[${filler}"${'[\\"{'.repeat(200)}"]`))).toBe(false);
});
