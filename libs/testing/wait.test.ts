import { expect, test } from '@jest/globals';
import { run } from '#local-cluster/process.ts';
import { eventually, noteSeen } from './wait.ts';

const briefly = { withinMs: 20 };

test('a failing wait says what its last check has thrown', async () => {
  let checks = 0;
  const failure = await eventually(
    'all is well',
    () => Promise.reject(new Error(`check ${++checks}`)),
    briefly,
  ).catch(String);
  expect(failure).toBe(`Error: not within 20 ms: all is well. The last check failed: check ${checks}`);
});

test('a failing wait says what its own last statement has returned, and not that of another wait', async () => {
  const failureOf = (count: number) =>
    eventually(
      'there is no row',
      async () => {
        await Promise.resolve();
        noteSeen('select count(*)', [{ count }]);
        return false;
      },
      briefly,
    ).catch(String);
  expect(await Promise.all([failureOf(1), failureOf(2)])).toEqual([
    expect.stringContaining('saw [ { count: 1 } ] from select count(*)'),
    expect.stringContaining('saw [ { count: 2 } ] from select count(*)'),
  ]);
});

/** Runs code in a process with only these variables, and returns what it prints. */
async function outputOf(code: string, env: Record<string, string>): Promise<string> {
  const { stdout, stderr } = await run(process.execPath, ['--eval', code], { env, cwd: import.meta.dirname });
  return stdout + stderr;
}

test('a wait lasts 30 seconds, and longer in CI', async () => {
  const code = `process.stdout.write(String((await import('./variables.ts')).waitMs))`;
  expect([await outputOf(code, {}), await outputOf(code, { CI: 'true' })]).toEqual(['30000', '300000']);
});

test('a wait also ends if its check hangs', async () => {
  const code = `await (await import('./wait.ts')).eventually('it ends', () => new Promise(() => {}))`;
  expect(await outputOf(code, { PGQUORUM_TEST_WAIT_MS: '20' })).toContain(
    'it ends. The last check did not return',
  );
});
