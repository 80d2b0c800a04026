import { expect, test } from '@jest/globals';
import {
  beginsAt,
  failedRunsOf,
  nextRunAtMs,
  noBackupRuns,
  overdueAtMs,
  type BackupFailure,
  type BackupRuns,
  type BackupSchedule,
} from './schedule.ts';

const minuteMs = 60_000;
const dayMs = 1440 * minuteMs;
const at = (ms: number): string => new Date(ms).toISOString();
const daily: BackupSchedule = {
  everyMs: dayMs,
  keep: { count: 1 },
  target: '/a',
  verify: 'files',
  since: at(5),
};
const made: BackupRuns = {
  ...noBackupRuns,
  last: { backup: 'b', target: '/a', startedAt: at(minuteMs), finishedAt: at(11 * minuteMs) },
};
const failed = (failure: Partial<BackupFailure>): BackupRuns => ({
  ...made,
  failure: {
    step: 'backup',
    code: 'internal',
    detail: '',
    since: at(dayMs),
    at: at(dayMs),
    schedule: daily.since,
    runs: 1,
    ...failure,
  },
});

test('a backup is due an interval after the last one began, and at once in a new target or for the archive', () => {
  expect(nextRunAtMs(daily, noBackupRuns)).toBe(5);
  expect(nextRunAtMs(daily, made)).toBe(minuteMs + dayMs);
  expect(nextRunAtMs({ ...daily, target: '/b' }, made)).toBe(5);
  expect(nextRunAtMs(daily, made, true)).toBe(0);
});

test.each<[Partial<BackupFailure>, boolean, number]>([
  [{}, false, 10_000],
  [{ code: 'node_unreachable' }, false, 0],
  [{ runs: 2 }, true, 40_000],
  [{ runs: 50 }, false, 60 * minuteMs],
  [{ code: 'job_cancelled' }, false, dayMs],
  [{ step: 'verify', code: 'backup_damaged' }, false, 10_000],
  [{ step: 'verify', code: 'backup_damaged', runs: 50 }, false, dayMs],
  [{ step: 'verify', code: 'backup_key_missing' }, false, dayMs],
  [{ step: 'verify', code: 'backup_key_missing' }, true, 10_000],
])(
  'after the failure %j (the archive needs a backup: %s) the pause is %d ms',
  (failure, isNeeded, pauseMs) => {
    expect(nextRunAtMs(daily, failed(failure), isNeeded)).toBe(dayMs + pauseMs);
  },
);

test('a run that is dated in the future does not stop the schedule', () => {
  const nowMs = -365 * dayMs;
  for (const runs of [noBackupRuns, made, failed({})]) expect(beginsAt(nowMs, daily, runs, false)).toBe(true);
  expect(beginsAt(minuteMs, daily, made, false)).toBe(false);
});

test('setting the schedule again ends the pause after a failure', () => {
  expect(nextRunAtMs({ ...daily, since: at(dayMs + 1) }, failed({ runs: 50 }))).toBe(dayMs + 1);
});

test('a new schedule does not inherit the failed runs of the previous one', () => {
  expect(failedRunsOf(daily, made)).toBe(0);
  expect(failedRunsOf(daily, failed({ runs: 50 }))).toBe(50);
  expect(failedRunsOf({ ...daily, since: at(dayMs + 1) }, failed({ runs: 50 }))).toBe(0);
});

test('a backup is not overdue while it takes about as long as the last one', () => {
  expect(overdueAtMs(daily, made) - nextRunAtMs(daily, made)).toBe(80 * minuteMs);
  expect(overdueAtMs({ ...daily, everyMs: 1000 }, noBackupRuns)).toBe(5 + minuteMs);
});

test('the archive interrupts a verification, unless health already misses a good backup', () => {
  const running = {
    step: 'verify',
    job: 'j',
    node: 'n1',
    target: '/a',
    startedAt: at(dayMs),
    isRegular: true,
  } as const;
  const overdueMs = overdueAtMs(daily, made);
  expect(beginsAt(overdueMs, daily, { ...made, running }, true)).toBe(true);
  expect(beginsAt(overdueMs, daily, { ...made, running }, false)).toBe(false);
  expect(beginsAt(overdueMs, daily, { ...made, running: { ...running, step: 'backup' } }, true)).toBe(false);
  expect(beginsAt(overdueMs + 1, daily, { ...made, running }, true)).toBe(false);
  expect(beginsAt(overdueMs, daily, { ...failed({}), running }, true)).toBe(false);
  expect(beginsAt(overdueMs + 1, daily, failed({}), true)).toBe(true);
});
