import { expect, test } from '@jest/globals';
import { parseMoment } from './moment.ts';

const nowMs = Date.parse('2026-12-21T12:00:00Z');

test.each([
  ['10 minutes ago', '2026-12-21T11:50:00.000Z'],
  ['1 day ago', '2026-12-20T12:00:00.000Z'],
  ['2026-12-20 14:05', '2026-12-20T19:05:00.000Z'],
  ['2026-12-20 14:05 UTC', '2026-12-20T14:05:00.000Z'],
  ['2026-12-20T14:05:07.123456Z', '2026-12-20T14:05:07.123Z'],
  ['2026-12-20 14:05:07.5+01', '2026-12-20T13:05:07.500Z'],
  ['2026-12-20 14:05 -03:30', '2026-12-20T17:35:00.000Z'],
  ['2026-12-20 14:05 Europe/Berlin', '2026-12-20T13:05:00.000Z'],
  ['2026-10-25 01:30 Europe/Berlin', '2026-10-24T23:30:00.000Z'],
])('%s is %s for a caller in New York', (text, expected) => {
  expect(parseMoment(text, { nowMs, zone: 'America/New_York' })).toBe(expected);
});

test.each([
  ['2026-12-20 14:05', /names no time zone/],
  ['2026-12-20', /must be a time such as/],
  ['2026-02-30 10:00 UTC', /must be a time such as/],
  ['2026-12-20 14:05 CST', /CST is not a time zone/],
  ['2026-12-20 14:05 Europe/Atlantis', /is not a time zone/],
  ['2026-10-25 02:30 Europe/Berlin', /showed this time twice/],
  ['2026-03-29 02:30 Europe/Berlin', /skipped this time/],
  ['2026-12-21 13:00 UTC', /lies in the future/],
])('%s is refused', (text, why) => {
  expect(() => parseMoment(text, { nowMs })).toThrow(why);
});
