import { expect, test } from '@jest/globals';
import { every, until } from './loops.ts';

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
