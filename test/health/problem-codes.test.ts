/**
 * The advice of health must help. So each problem code needs a test that causes the problem on real servers, does what
 * `next` says, and sees the problem end. followAdvice() in test/health/health-fixture.ts does the last two.
 */
import { expect, test } from '@jest/globals';
import { problemCodes } from '#core/health/problems/problem.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { projectFiles } from '../tidy/tree.ts';

function unfollowed(codes: readonly string[], text: string): string[] {
  const followed = [...text.matchAll(/followAdvice\(\s*[\w.()]+,\s*\{\s*code: '(\w+)'/g)].map(
    ([, code]) => code,
  );
  return codes.filter((code) => !followed.includes(code));
}

test('the advice of every problem code is followed by a test', () => {
  const tests = projectFiles(projectRoot).filter(({ path }) => /^test\/.+\/.+\.test\.ts$/.test(path));
  expect(unfollowed(problemCodes, tests.map(({ text }) => text).join('\n'))).toEqual([]);
});

test('a code that is only waited for is not enough', () => {
  const text = `followAdvice(gateway, { code: 'one' }, act); untilProblem(gateway, { code: 'other' })`;
  expect(unfollowed(['one', 'other'], text)).toEqual(['other']);
});
