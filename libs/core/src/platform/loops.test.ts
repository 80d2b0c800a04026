import { expect, test } from '@jest/globals';
import { every, retry, until, type RetryPolicy } from './loops.ts';
import { monotonicMs } from './runtime.ts';

test('rounds follow one another until the signal aborts, and say that the work goes on', async () => {
  const end = new AbortController();
  const calls: string[] = [];
  let rounds = 0;
  await every({ everyMs: 60_000, signal: end.signal, healthy: () => calls.push('healthy') }, () => {
    calls.push('round');
    if (++rounds === 2) end.abort();
    return Promise.resolve(0);
  });
  expect(calls).toEqual(['round', 'healthy', 'round', 'healthy']);
});

test('a round that fails ends the loop', async () => {
  const { signal } = new AbortController();
  const failing = every({ everyMs: 0, signal }, () => Promise.reject(new Error('lost')));
  await expect(failing).rejects.toThrow('lost');
});

test('a condition is waited for until it holds, the time is over, or the signal aborts', async () => {
  let polls = 0;
  await expect(until(() => Promise.resolve(++polls === 3), { everyMs: 0 })).resolves.toBe(true);
  expect(polls).toBe(3);
  const never = (): Promise<boolean> => Promise.resolve(false);
  await expect(until(never, { everyMs: 0, withinMs: 1 })).resolves.toBe(false);
  await expect(until(never, { everyMs: 60_000, signal: AbortSignal.abort() })).rejects.toThrow();
});

test('a poll returns the first value that is neither false nor null, or the last of these', async () => {
  await expect(until((pauses) => [null, false, 0, 1][pauses]!, { everyMs: 0 })).resolves.toBe(0);
  await expect(until(() => null, { everyMs: 0, attempts: 2 })).resolves.toBeNull();
});

test('a poll that is stopped gives up without an error, and without a further check', async () => {
  const stop = new AbortController();
  let polls = 0;
  const polling = until(() => ++polls === 2, { everyMs: 3_600_000, stop: stop.signal });
  setImmediate(() => stop.abort());
  await expect(polling).resolves.toBe(false);
  expect(polls).toBe(1);
});

/** Runs work that always fails. Returns the number of its attempts, after checking that the last error is thrown. */
async function attemptsWith(policy: Partial<RetryPolicy>): Promise<number> {
  const errors: Error[] = [];
  const failing = retry(
    (failures) => {
      expect(failures).toBe(errors.length);
      errors.push(new Error(`attempt ${failures}`));
      return Promise.reject(errors.at(-1)!);
    },
    { on: () => true, ...policy },
  );
  expect(await failing.catch((error: unknown) => error)).toBe(errors.at(-1));
  return errors.length;
}

const hourMs = 3_600_000;
const deadlineIn = (ms: number) => ({ atMs: monotonicMs() + ms });

test('work is repeated until it succeeds, with a call of the hook and a pause before each repeat', async () => {
  const calls: string[] = [];
  const result = await retry(
    (failures) => (failures < 2 ? Promise.reject(new Error(`e${failures}`)) : Promise.resolve('done')),
    {
      on: () => true,
      everyMs: (pauses) => calls.push(`pause ${pauses}`),
      onRetry: (error) => calls.push((error as Error).message),
    },
  );
  expect([result, calls]).toEqual(['done', ['pause 0', 'e0', 'pause 1', 'e1']]);
});

test('only the errors that the policy names are repeated, and only as often as it says', async () => {
  expect(await attemptsWith({ on: (error) => (error as Error).message === 'attempt 0' })).toBe(2);
  let hooks = 0;
  expect(await attemptsWith({ attempts: 3, onRetry: () => hooks++ })).toBe(3);
  expect(hooks).toBe(2);
});

test('the last attempt begins after `withinMs`', async () => {
  let lastMs = 0;
  const beganMs = monotonicMs();
  await attemptsWith({ everyMs: 5, withinMs: 20, on: () => (lastMs = monotonicMs()) > 0 });
  expect(lastMs - beganMs).toBeGreaterThan(19);
});

test('a pause ends at the deadline, and the first attempt is made even after it', async () => {
  const deadline = deadlineIn(20);
  await attemptsWith({ everyMs: hourMs, deadline });
  expect(monotonicMs()).toBeGreaterThanOrEqual(deadline.atMs);
  expect(await attemptsWith({ everyMs: 0, deadline })).toBe(1);
  expect(await attemptsWith({ deadline })).toBe(1);
});

test('with a reserve, there is no pause unless enough time is left after it', async () => {
  expect(await attemptsWith({ everyMs: hourMs, deadline: deadlineIn(hourMs), reserveMs: 0 })).toBe(1);
  expect(await attemptsWith({ everyMs: 1, deadline: deadlineIn(hourMs), reserveMs: hourMs })).toBe(1);
  expect(await attemptsWith({ everyMs: 1, deadline: deadlineIn(hourMs), reserveMs: 1, attempts: 3 })).toBe(3);
});

test('work is not repeated for a caller that is gone', async () => {
  const gone = new AbortController();
  const deadline = { ...deadlineIn(2 * hourMs), signal: gone.signal };
  expect(await attemptsWith({ everyMs: hourMs, deadline, onRetry: () => gone.abort() })).toBe(1);
  expect(await attemptsWith({ deadline })).toBe(1);
});

test('a signal that aborts, and a hook that throws, end the repeats with their own error', async () => {
  const fail = () => Promise.reject(new Error('of the work'));
  const on = (): boolean => true;
  await expect(retry(fail, { on, everyMs: hourMs, signal: AbortSignal.abort() })).rejects.toThrow(/aborted/);
  await expect(retry(fail, { on, onRetry: () => Promise.reject(new Error('hook')) })).rejects.toThrow('hook');
});
