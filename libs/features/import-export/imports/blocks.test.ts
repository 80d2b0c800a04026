import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import { BlockCutter, blockDigest, lineBytesMax, type Block } from './blocks.ts';

function cut(body: Buffer, sizes: readonly number[]): Block[] {
  const cutter = new BlockCutter();
  const blocks: Block[] = [];
  for (let start = 0, at = 0; start < body.length; at += 1) {
    const end = start + sizes[at % sizes.length]!;
    blocks.push(...cutter.push(body.subarray(start, end)));
    start = end;
  }
  const last = cutter.end();
  return last === null ? blocks : [...blocks, last];
}
const textsOf = (blocks: readonly Block[]): (string | null)[] =>
  blocks.flatMap(({ lines }) => lines.map((line) => line && line.toString()));

test('a body has the same lines in the same blocks, however it comes in parts', async () => {
  const sizes = fc.array(fc.integer({ min: 1, max: 5000 }), { minLength: 1, maxLength: 5 });
  const lines = fc.array(fc.string({ unit: fc.constantFrom('a', 'é', ' '), maxLength: 20 }), {
    maxLength: 1200,
  });
  await fc.assert(
    fc.property(lines, sizes, fc.boolean(), (texts, parts, ends) => {
      const body = Buffer.from(texts.join('\n') + (ends ? '\n' : ''));
      const blocks = cut(body, parts);
      const whole = cut(body, [body.length + 1]);
      expect(blocks.map(blockDigest)).toEqual(whole.map(blockDigest));
      const expected = body.toString().split('\n');
      if (expected.at(-1) === '') expected.pop();
      expect(textsOf(blocks)).toEqual(expected);
      let before = 0;
      for (const block of blocks) {
        expect(block.before).toBe(before);
        before += block.lines.length;
      }
    }),
    { numRuns: 50 },
  );
});

test('blocks end by their lines and by their bytes, and of a line that is too long nothing is kept', () => {
  expect(cut(Buffer.from('a\n'.repeat(1001)), [7]).map(({ lines }) => lines.length)).toEqual([500, 500, 1]);
  const large = Buffer.from(`${'x'.repeat(1024 * 1024)}\n`.repeat(5));
  expect(cut(large, [65_536]).map(({ lines }) => lines.length)).toEqual([2, 2, 1]);
  const long = Buffer.concat([Buffer.from('a\n'), Buffer.alloc(lineBytesMax + 1, 'x'), Buffer.from('\nb')]);
  expect(textsOf(cut(long, [65_536]))).toEqual(['a', null, 'b']);
  expect(textsOf(cut(long.subarray(0, -2), [65_536]))).toEqual(['a', null]);
});

test('lines that come whole may have anything in them, and are cut into the same blocks', () => {
  const lines = Array.from({ length: 1001 }, (_, at) => Buffer.from(at % 3 === 0 ? '\n' : `${at}\n\n`));
  lines[7] = Buffer.alloc(0);
  lines[8] = Buffer.alloc(lineBytesMax + 1);
  const cutter = new BlockCutter();
  const blocks = [lines.slice(0, 3), [], lines.slice(3, 900), lines.slice(900)].flatMap((part) => [
    ...cutter.push(part),
  ]);
  blocks.push(cutter.end()!);
  expect(blocks.map((block) => [block.before, block.lines.length])).toEqual([
    [0, 500],
    [500, 500],
    [1000, 1],
  ]);
  expect(blocks.flatMap((block) => block.lines)).toEqual(lines.map((line, at) => (at === 8 ? null : line)));
});
