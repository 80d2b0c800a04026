/**
 * Each error code must occur in a test that causes it. This check only searches the tests for the name of the code. A
 * reviewer has to check that the test really causes the error.
 */
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { errorCodes } from '#core/platform/errors/codes.ts';
import { projectFiles } from '../tidy/tree.ts';

const isTest = (path: string): boolean =>
  /\.test\.ts$|^test\/.*\.ts$/.test(path) && !/^test\/(tidy|api\/error-codes\.test\.ts)/.test(path);

const unnamed = (codes: readonly string[], text: string): string[] => {
  const named = new Set(text.match(/\b[a-z]+(?:_[a-z]+)*\b/g));
  return codes.filter((code) => !named.has(code));
};

test('no code is without a test', () => {
  const tests = projectFiles(projectRoot).filter(({ path }) => isTest(path));
  expect(tests.length).toBeGreaterThan(100);
  const codes = Object.keys(errorCodes);
  expect(codes.length).toBeGreaterThan(80);
  expect(unnamed(codes, tests.map(({ text }) => text).join('\n'))).toEqual([]);
});

test('one that is named nowhere is seen', () => {
  expect(unnamed(['timeout', 'time'], `code: 'timeout'`)).toEqual(['time']);
});
