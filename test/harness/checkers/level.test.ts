import { expect, test } from '@jest/globals';
import { trendOf, withoutSteps } from './level.ts';

type ValueAt = (minute: number) => number;

const samplesOf = (valueAt: ValueAt, length = 60) =>
  Array.from({ length }, (_, at) => ({ minute: at + 1, value: valueAt(at + 1) }));

const isLevel = (valueAt: ValueAt, sampledMinutes?: number): boolean =>
  trendOf(samplesOf(valueAt, sampledMinutes), 60, 5).isLevel;

test('a figure that fills at first, or has peaks, is level', () => {
  expect(isLevel((minute) => 100 * Math.min(minute, 15))).toBe(true);
  expect(isLevel((minute) => (minute > 45 && minute % 4 === 0 ? 900 : 40))).toBe(true);
});

test('a figure that keeps growing is not level', () => {
  expect(isLevel((minute) => 40 + minute)).toBe(false);
});

test('without its steps, a figure is level unless it also grows between them', () => {
  const stepping: ValueAt = (minute) => (minute < 40 ? 40 : 90);
  const isSteady = (valueAt: ValueAt) => trendOf(withoutSteps(samplesOf(valueAt)), 60, 5).isLevel;
  expect(isLevel(stepping)).toBe(false);
  expect(isSteady(stepping)).toBe(true);
  expect(isSteady((minute) => stepping(minute) + minute)).toBe(false);
});

test('a figure whose samples have stopped is not level', () => {
  expect(isLevel(() => 40, 40)).toBe(false);
});
