import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { afterEach, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import {
  judge,
  keptFigures,
  lineOf,
  misses,
  type Figure,
  type Result,
  type Threshold,
} from '../../bench/setup/figures.ts';

const figure = (ratio: number, limit?: Threshold): Figure => ({
  name: 'writes',
  value: '5/s',
  ratio,
  against: 'native',
  limit,
});

afterEach(() => {
  process.exitCode = 0;
});

test('a benchmark passes if its ratios are within their limits', () => {
  expect(judge([figure(0.5, { atLeast: 0.5 }), figure(2, { atMost: 2 }), figure(9)])).toEqual([]);
  expect(process.exitCode).toBeFalsy();
});

test.each<[number, Threshold]>([
  [0.49, { atLeast: 0.5 }],
  [2.01, { atMost: 2 }],
  [NaN, { atMost: 2 }],
  [Infinity, { atLeast: 0.5 }],
])('the ratio %d misses the limit %j, which sets the exit code', (ratio, limit) => {
  expect(judge([figure(ratio, limit), figure(1, limit)])).toEqual([expect.stringContaining('writes')]);
  expect(process.exitCode).toBe(1);
});

test('a benchmark fails if it has judged no limit', () => {
  expect(judge([figure(1)])).toEqual([expect.stringContaining('no limit was judged')]);
  expect(process.exitCode).toBe(1);
});

test('a missed goal is shown as missed, and the benchmark passes', () => {
  const short = { ...figure(0.8, { atLeast: 0.5 }), goal: { atLeast: 1 } };
  expect(lineOf(short)).toContain('limit met: at least 0.5; goal MISSED: at least 1');
  expect(judge([short])).toEqual([]);
  expect(process.exitCode).toBeFalsy();
});

test('the figures of a part that did not run keep the commit at which they were measured', () => {
  const older = { ...figure(1), title: 'a join', commit: 'aaaa', day: '2026-01-01' };
  const figures = [older, { ...figure(2), title: 'a backup' }, { ...figure(3), title: 'searches' }];
  const earlier = { version: '1.0.0', commit: 'bbbb', day: '2026-02-02', figures };
  expect(keptFigures(earlier, ['a join', 'a backup'])).toEqual([
    older,
    { ...figure(2), title: 'a backup', commit: 'bbbb', day: '2026-02-02' },
  ]);
});

const resultsFolder = join(projectRoot, 'bench/results');

test.each(readdirSync(resultsFolder))('no figure of bench/results/%s misses its limit', (file) => {
  const { figures } = JSON.parse(readFileSync(join(resultsFolder, file), 'utf8')) as Result;
  expect(figures.filter((recorded) => misses(recorded, 'limit'))).toEqual([]);
});
