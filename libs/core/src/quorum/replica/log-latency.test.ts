import { expect, test } from '@jest/globals';
import { LogLatency } from './log-latency.ts';

test('a write waits for the log as long as the log is about as fast as sending', () => {
  const latency = new LogLatency(() => 0);
  for (let atMs = 0; atMs < 1000; atMs += 10) {
    expect(latency.isFast(atMs)).toBe(true);
    latency.arrived({ atMs, tookMs: 4 });
  }
  expect(latency.usualMs).toBeCloseTo(4, 1);
});

test('on a machine where everything is slow, writes still wait for the log', () => {
  const latency = new LogLatency(() => 0);
  for (let atMs = 0; atMs < 20_000; atMs += 500) {
    if (latency.isFast(atMs)) latency.arrived({ atMs, tookMs: 150 });
    else latency.sent(150);
  }
  expect(latency.isFast(20_000)).toBe(true);
  expect(latency.patienceMs).toBeGreaterThan(300);
});

test('a log that stands still is asked ever more rarely, and used again when it goes on', () => {
  const latency = new LogLatency(() => 0);
  let waited = 0;
  for (let atMs = 0; atMs < 60_000; atMs += 10) {
    if (!latency.isFast(atMs)) continue;
    waited += 1;
    latency.timedOut({ atMs, tookMs: latency.patienceMs });
  }
  expect(waited).toBeGreaterThan(3);
  expect(waited).toBeLessThan(10);
  latency.arrived({ atMs: 80_000, tookMs: 3 });
  expect(latency.isFast(80_000)).toBe(true);
  expect(latency.usualMs).toBe(3);
});

test('a log that takes much longer than sending is not waited for', () => {
  const latency = new LogLatency(() => 0);
  let waited = 0;
  for (let atMs = 0; atMs < 60_000; atMs += 100) {
    if (latency.isFast(atMs)) {
      waited += 1;
      latency.arrived({ atMs, tookMs: 80 });
    } else latency.sent(5);
  }
  expect(waited).toBeLessThan(30);
});

test('one write that is held up says nothing about the log', () => {
  const latency = new LogLatency(() => 0);
  latency.arrived({ atMs: 1000, tookMs: 4 });
  latency.timedOut({ atMs: 1010, tookMs: 20 });
  expect(latency.isFast(1010)).toBe(true);
  latency.timedOut({ atMs: 1100, tookMs: 20 });
  expect(latency.isFast(1100)).toBe(false);
});

test('distance alone does not make the log slow', () => {
  const latency = new LogLatency(() => 300);
  for (let atMs = 0; atMs < 60_000; atMs += 500) {
    expect(latency.isFast(atMs)).toBe(true);
    latency.arrived({ atMs, tookMs: atMs % 1000 === 0 ? 305 : 605 });
  }
  expect(latency.patienceMs).toBeGreaterThan(600);
});
