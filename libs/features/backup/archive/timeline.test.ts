import { expect, test } from '@jest/globals';
import { Timeline } from './timeline.ts';

/** In seconds: the time in the WAL. For a heartbeat also when it was sent, and the known error of the clock. */
type Commit = readonly [shown: number, sent?: number, error?: number];

function dated(readAt: number, ...commits: Commit[]): number[] {
  const timeline = new Timeline(5_000_000, null);
  return commits.map(([shown, sent, error = 0]) => {
    const beat = sent === undefined ? null : { sentMs: 1000 * sent, clockErrorMs: 1000 * error };
    return timeline.date(1000 * shown, beat, 1000 * readAt) / 1000;
  });
}

test('a clock that was ahead for a moment does not date the later commits', () => {
  expect(dated(5100, [5001], [9002], [5003, 5003], [5004])).toEqual([5001, 5100, 5003, 5004]);
});

test('a clock that stays wrong is corrected by what the heartbeats say', () => {
  expect(dated(5100, [9001, 5001, 4000], [9002])).toEqual([5001, 5002]);
  expect(dated(5100, [1001, 5001], [1002, 5002, -4000], [1003])).toEqual([5001, 5002, 5003]);
});

test('a heartbeat that was delayed on its way moves no commit', () => {
  expect(dated(5100, [5050], [5051, 5001], [5052])).toEqual([5050, 5051, 5052]);
});

test('if all clocks jump, the times go back only to take back that jump', () => {
  expect(dated(5100, [9001, 9001], [9002, 9002], [5003, 5003])).toEqual([9001, 9002, 5003]);
  expect(dated(5100, [1001, 1001], [5002, 5002])).toEqual([5000, 5002]);
});

test('a jump shows when the clock goes back, or when a heartbeat reports another error', () => {
  const timeline = new Timeline(5_000_000, null);
  expect(timeline.detectJump(9_000_000, { sentMs: 8_000_000, clockErrorMs: 0 })).toBe(false);
  expect(timeline.detectJump(5_001_000, null)).toBe(true);
  expect(timeline.detectJump(5_000_000, null)).toBe(false);
  expect(timeline.detectJump(5_062_000, { sentMs: 5_002_000, clockErrorMs: 60_000 })).toBe(true);
});
