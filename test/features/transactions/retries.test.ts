/** How long the client retries a transaction, on a virtual clock. Its gateway gives the same answer for a while. */
import { afterEach, beforeEach, expect, jest, test } from '@jest/globals';
import { PgquorumClient } from '../../../libs/client/index.ts';

let nowMs = 0;

/** Each sleep ends at once, and advances the virtual clock. */
beforeEach(() => {
  jest.spyOn(performance, 'now').mockImplementation(() => nowMs);
  jest.spyOn(globalThis, 'setTimeout').mockImplementation(((done: () => void, ms: number) => {
    nowMs += ms;
    setImmediate(done);
  }) as never);
});
afterEach(() => void jest.restoreAllMocks());

const aborted = { status: 409, code: 'transaction_aborted' };
const unknown = { status: 504, code: 'write_outcome_unknown' };
const late = { status: 504, code: 'consistency_not_met', committed: true };

test.each([
  // The locks of a dead client stay for 30 s, so the retries must last longer than that.
  { step: 'execute', problem: aborted, forMs: 31_000, outcome: 'committed', isRetried: true },
  { step: 'commit', problem: aborted, forMs: 15_000, outcome: 'committed', isRetried: true },
  { step: 'commit', problem: unknown, forMs: 15_000, outcome: 'committed', isRetried: false },
  { step: 'execute', problem: aborted, forMs: Infinity, outcome: aborted.code, isRetried: true },
  { step: 'commit', problem: unknown, forMs: Infinity, outcome: unknown.code, isRetried: false },
  { step: 'commit', problem: late, forMs: Infinity, outcome: late.code, isRetried: false },
])('after $problem.code from $step for $forMs ms, the outcome is $outcome', async (scene) => {
  const { step, problem, forMs, outcome, isRetried } = scene;
  const startMs = nowMs;
  const endMs = nowMs + forMs;
  const answer = (url: string): Response =>
    url.endsWith(step) && nowMs < endMs ? Response.json(problem, problem) : Response.json({ id: 'a' });
  const client = new PgquorumClient({ url: 'http://gateway', fetch: async (url) => answer(url as string) });
  let runs = 0;
  const ended = await client
    .transaction(async (tx) => {
      runs++;
      await tx.delete('docs', 'a');
    })
    .then(
      () => 'committed',
      (error: { code: string }) => error.code,
    );
  expect({ ended, isRetried: runs > 1 }).toEqual({ ended: outcome, isRetried });
  // After the first quick retries, there are fewer than two attempts per second.
  expect(runs).toBeLessThan(10 + (nowMs - startMs) / 500);
});
