import { expect, test } from '@jest/globals';
import { trendOf } from './level.ts';

const isLevel = (valueAt: (minute: number) => number, sampledMinutes = 60): boolean => {
  const samples = Array.from({ length: sampledMinutes }, (_, at) => ({
    minute: at + 1,
    value: valueAt(at + 1),
  }));
  return trendOf(samples, 60, 5).isLevel;
};

test('a figure that fills at first, or has peaks, is level', () => {
  expect(isLevel((minute) => 100 * Math.min(minute, 15))).toBe(true);
  expect(isLevel((minute) => (minute > 45 && minute % 4 === 0 ? 900 : 40))).toBe(true);
});

test('a figure that keeps growing is not level', () => {
  expect(isLevel((minute) => 40 + minute)).toBe(false);
});

test('a figure whose samples have stopped is not level', () => {
  expect(isLevel(() => 40, 40)).toBe(false);
});
