/**
 * scripts/jest/runtime.mjs uses private parts of Jest. If a new version of Jest changed them, failures might go
 * unnoticed. So this file runs Jest on tests that fail on purpose.
 */
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { beforeAll, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';

interface Result {
  readonly title: string;
  readonly status: string;
  readonly failureMessages: readonly string[];
}

interface Output {
  readonly testResults: readonly { readonly assertionResults: readonly Result[] }[];
  readonly coverageMap: Readonly<Record<string, { readonly f: Readonly<Record<string, number>> }>>;
}

const samples = join(import.meta.dirname, 'jest-samples');
const startByMs = {
  'test/tidy/jest-samples/second-sample.ts': Date.now() + 3_600_000,
  'test/tidy/jest-samples/late-sample.ts': Date.now(),
};
let code: number | null;
let stderr: string;
let output: Output;
let results: readonly Result[];

beforeAll(async () => {
  const answer = await run(process.execPath, [
    join(projectRoot, 'node_modules/jest/bin/jest.js'),
    `--config=${join(projectRoot, 'jest.config.mjs')}`,
    '--testMatch=**/*-sample.ts',
    '--testNamePattern=^chosen',
    '--runInBand',
    `--testEnvironmentOptions=${JSON.stringify({ startByMs })}`,
    `--reporters=${join(samples, 'reporter.mjs')}`,
    '--json',
    '--coverage',
    '--coverageReporters=none',
    '--coveragePathIgnorePatterns=/node_modules/',
  ]);
  ({ code, stderr } = answer);
  if (answer.stdout === '') throw new Error(answer.stderr);
  output = JSON.parse(answer.stdout) as Output;
  results = output.testResults.flatMap(({ assertionResults }) => assertionResults);
});

const failureOf = (title: string): string | undefined =>
  results.find((result) => result.title === title)?.failureMessages.join();

test('the runtime extends the exact version of Jest that runs', () => {
  const { devDependencies } = JSON.parse(readFileSync(join(projectRoot, 'package.json'), 'utf8')) as {
    devDependencies: Record<string, string>;
  };
  const require = createRequire(import.meta.url);
  const { version } = require('jest/package.json') as { version: string };
  expect(devDependencies).toMatchObject({ jest: version, 'jest-mock': version, 'jest-runtime': version });
});

test('each chosen test runs once, with the modules of its own file, and a failure fails the run', () => {
  expect(results.map(({ title, status }) => `${title}: ${status}`).toSorted()).toEqual([
    'chosen: has its own state too: passed',
    'chosen: has its own state: passed',
    'chosen: is wrong: failed',
    'chosen: never ends: failed',
    'chosen: throws outside of its promise: failed',
    'left out: pending',
    'not started before the deadline: pending',
  ]);
  expect(code).toBe(1);
});

test('the handlers of one file do not report the tests of the next', () => {
  const reported = stderr.match(/^reported .*/gm)!;
  expect(reported).toEqual([...new Set(reported)]);
  expect(reported).toHaveLength(5);
});

test('a failure names its cause, and the line in the source', () => {
  const lines = readFileSync(join(samples, 'first-sample.ts'), 'utf8').split('\n');
  const line = lines.findIndex((text) => text.includes('expect(found.count)')) + 1;
  expect(failureOf('chosen: is wrong')).toContain(`first-sample.ts:${line}:`);
  expect(failureOf('chosen: never ends')).toContain('Exceeded timeout of 50 ms');
  expect(failureOf('chosen: throws outside of its promise')).toContain('nobody catches this');
});

test('coverage counts the functions that have run', () => {
  expect(output.coverageMap[join(projectRoot, 'libs/testing/variables.ts')]?.f[0]).toBeGreaterThan(0);
});
