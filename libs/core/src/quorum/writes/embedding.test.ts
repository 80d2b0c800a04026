import { expect, test } from '@jest/globals';
import * as fc from 'fast-check';
import {
  embeddingBytes,
  embeddingOfText,
  encodeBits,
  hasDirection,
  parseBits,
  parseEmbedding,
  textOfEmbedding,
  VectorArena,
} from './embedding.ts';

const floats = (dimension: number) =>
  fc.array(fc.float({ noNaN: true, min: -Math.fround(9e15), max: Math.fround(9e15) }), {
    minLength: dimension,
    maxLength: dimension,
  });
const base64 = (numbers: readonly number[]) => ({
  base64: Buffer.from(new Float32Array(numbers).buffer).toString('base64'),
});

test('numbers, floats, base64 and bytes of one vector are the same vector', async () => {
  await fc.assert(
    fc.property(floats(5), (numbers) => {
      const shape = { dimension: 5, vectorType: 'vector' as const };
      const expected = Float32Array.from(numbers);
      expect(parseEmbedding(numbers, shape)).toEqual(expected);
      expect(parseEmbedding(expected, shape)).toEqual(expected);
      expect(parseEmbedding(base64(numbers), shape)).toEqual(expected);
      expect(parseEmbedding(Buffer.from(expected.buffer), shape)).toEqual(expected);
    }),
  );
});

test('the binary format is a dimension, a zero and big-endian floats', () => {
  const shape = { dimension: 2, vectorType: 'vector' as const };
  expect(embeddingBytes([1, -2], shape).toString('hex')).toBe('00020000' + '3f800000' + 'c0000000');
});

test('the vectors of a batch share memory and keep their values, however many there are', () => {
  const shape = { dimension: 700, vectorType: 'vector' as const };
  const vectors = Array.from({ length: 500 }, () =>
    Array.from({ length: 700 }, () => Math.fround(Math.random())),
  );
  const room = new VectorArena(400);
  const kept = vectors.map((vector) => embeddingBytes(vector, shape, room));
  expect(kept.map((bytes) => bytes.toString('hex'))).toEqual(
    vectors.map((vector) => embeddingBytes(vector, shape).toString('hex')),
  );
  expect(new Set(kept.map(({ buffer }) => buffer)).size).toBeLessThan(5);
});

test.each([
  ['a letter that is none of base64', 'AAA!'],
  ['the letters of URLs', 'AA-_AAA='],
  ['white space', 'AAAA AA='],
  ['padding in the middle', 'AA==AAA='],
  ['too much padding', 'A==='],
  ['letters whose lowest byte is one of base64', 'AAA\u0141AAA='],
  ['a length that base64 has not', 'AAAAA'],
])('base64 with %s is refused', (_what, base64) => {
  const shape = { dimension: 1, vectorType: 'vector' as const };
  expect(() => parseEmbedding({ base64 }, shape)).toThrow('must be valid base64');
  expect(() => parseEmbedding({ base64 }, { ...shape, dimension: 2 })).toThrow('must be valid base64');
});

test('base64 of another dimension, or of a part of a float, is told from what is no base64', () => {
  const shape = { dimension: 1, vectorType: 'vector' as const };
  expect(() => parseEmbedding({ base64: 'AAAAAAAAAAA=' }, shape)).toThrow('has 2 dimensions');
  expect(() => parseEmbedding({ base64: 'AAAA' }, shape)).toThrow('not a multiple of 4');
  expect(parseEmbedding({ base64: 'AAAAAA==' }, shape)).toEqual(Float32Array.of(0));
});

test('values whose squares do not fit in single precision are refused', () => {
  const shape = { dimension: 1, vectorType: 'vector' as const };
  expect(parseEmbedding([-9.9e15], shape)).toEqual(Float32Array.of(-9.9e15));
  for (const value of [1e16, -3.4e38, 1e39])
    expect(() => parseEmbedding([value], shape)).toThrow('must be a number below');
});

test.each([
  [[0, 0], 'vector', false],
  [[1e-25, 0], 'vector', false],
  [[0, -1e-9], 'vector', true],
  [[0, 1e-9], 'halfvec', false],
  [[0, 1e-7], 'halfvec', true],
  ['000', 'bit', false],
  ['010', 'bit', true],
] as const)('whether %j has a direction as %s', (embedding, vectorType, expected) => {
  expect(hasDirection(embedding, { vectorType })).toBe(expected);
});

test('a half takes up to 65504, and what rounds to it', () => {
  const shape = { dimension: 1, vectorType: 'halfvec' as const };
  expect(parseEmbedding([65_519], shape)).toHaveLength(1);
  expect(() => parseEmbedding([65_520], shape)).toThrow('half precision');
});

test('an embedding of any type comes back from its text', async () => {
  await fc.assert(
    fc.property(floats(3), (numbers) => {
      // JSON.stringify drops the sign of zero.
      const floats = Float32Array.from(numbers, (number) => number + 0);
      expect(embeddingOfText(textOfEmbedding(floats))).toEqual([...floats]);
    }),
  );
  for (const view of ['0101', '1', { indices: [0, 2], values: [1e-38, -2], dimension: 3 }])
    expect(embeddingOfText(textOfEmbedding(view))).toEqual(view);
});

test.each([
  ['vector', { indices: [0], values: [1] }],
  ['vector', '101'],
  ['sparsevec', [1, 0, 1]],
  ['sparsevec', { base64: 'AAAA' }],
  ['sparsevec', '101'],
  ['bit', [1, 0, 1]],
  ['bit', { indices: [0], values: [1] }],
] as const)('a %s is not taken from the form of another type', (vectorType, embedding) => {
  expect(() => parseEmbedding(embedding, { dimension: 3, vectorType })).toThrow('invalid_vector');
});

test('the binary format is the number of bits and their bytes, the rest of the last one zero', () => {
  expect(encodeBits('1').toString('hex')).toBe('00000001' + '80');
  expect(encodeBits('10000001').toString('hex')).toBe('00000008' + '81');
  expect(encodeBits('0000111110').toString('hex')).toBe('0000000a' + '0f80');
});

test.each([
  ['too few bits', '10', 'dimension_mismatch'],
  ['too many bits', '1010', 'dimension_mismatch'],
  ['other digits', '102', 'invalid_vector'],
  ['white space', '10\n', 'invalid_vector'],
  ['numbers', [1, 0, 1], 'invalid_vector'],
])('%s are refused', (_name, input, message) => {
  expect(() => parseBits(input, 3)).toThrow(message);
});
