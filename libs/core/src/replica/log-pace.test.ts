import { expect, test } from '@jest/globals';
import { LogPace } from './log-pace.ts';

test('a write waits for the log as long as the log is about as fast as sending', () => {
  const pace = new LogPace(() => 0);
  for (let atMs = 0; atMs < 1000; atMs += 10) {
    expect(pace.isFast(atMs)).toBe(true);
    pace.arrived({ atMs, tookMs: 4 });
  }
  expect(pace.usualMs).toBeCloseTo(4, 1);
});

test('on a machine where everything is slow, writes still wait for the log', () => {
  const pace = new LogPace(() => 0);
  for (let atMs = 0; atMs < 20_000; atMs += 500) {
    if (pace.isFast(atMs)) pace.arrived({ atMs, tookMs: 150 });
    else pace.sent(150);
  }
  expect(pace.isFast(20_000)).toBe(true);
  expect(pace.patienceMs).toBeGreaterThan(300);
});

test('a log that stands still is asked ever more rarely, and used again when it goes on', () => {
  const pace = new LogPace(() => 0);
  let waited = 0;
  for (let atMs = 0; atMs < 60_000; atMs += 10) {
    if (!pace.isFast(atMs)) continue;
    waited += 1;
    pace.timedOut({ atMs, tookMs: pace.patienceMs });
  }
  expect(waited).toBeGreaterThan(3);
  expect(waited).toBeLessThan(10);
  pace.arrived({ atMs: 80_000, tookMs: 3 });
  expect(pace.isFast(80_000)).toBe(true);
  expect(pace.usualMs).toBe(3);
});

test('a log that takes much longer than sending is not waited for', () => {
  const pace = new LogPace(() => 0);
  let waited = 0;
  for (let atMs = 0; atMs < 60_000; atMs += 100) {
    if (pace.isFast(atMs)) {
      waited += 1;
      pace.arrived({ atMs, tookMs: 80 });
    } else pace.sent(5);
  }
  expect(waited).toBeLessThan(30);
});

test('one write that is held up says nothing about the log', () => {
  const pace = new LogPace(() => 0);
  pace.arrived({ atMs: 1000, tookMs: 4 });
  pace.timedOut({ atMs: 1010, tookMs: 20 });
  expect(pace.isFast(1010)).toBe(true);
  pace.timedOut({ atMs: 1100, tookMs: 20 });
  expect(pace.isFast(1100)).toBe(false);
});

test('distance alone does not make the log slow', () => {
  const pace = new LogPace(() => 300);
  for (let atMs = 0; atMs < 60_000; atMs += 500) {
    expect(pace.isFast(atMs)).toBe(true);
    pace.arrived({ atMs, tookMs: atMs % 1000 === 0 ? 305 : 605 });
  }
  expect(pace.patienceMs).toBeGreaterThan(600);
});
