import { expect, test } from '@jest/globals';
import { AdmissionQueue } from './admission-queue.ts';

const here = (): AbortSignal => new AbortController().signal;
const settle = (): Promise<void> => new Promise((resolve) => setImmediate(resolve));

test('as many as there are places go in, the others in the order in which they came', async () => {
  const queue = new AdmissionQueue({ runningMax: 2, waitingMax: 3, waitMs: 60_000 });
  const [first] = await Promise.all([queue.enter(here()), queue.enter(here())]);
  const came: number[] = [];
  const waiting = [0, 1, 2].map(async (at) => {
    const leave = await queue.enter(here());
    came.push(at);
    return leave;
  });
  await settle();
  expect([queue.running, queue.waiting, came]).toEqual([2, 3, []]);
  await expect(queue.enter(here())).rejects.toMatchObject({
    code: 'overloaded',
    extra: { retryAfterMs: 60_000 },
  });
  first();
  first();
  await settle();
  expect([queue.running, queue.waiting, came]).toEqual([2, 2, [0]]);
  // A new request does not overtake the waiting ones.
  const late = queue.enter(here());
  (await waiting[0]!)();
  (await waiting[1]!)();
  (await waiting[2]!)();
  expect(came).toEqual([0, 1, 2]);
  (await late)();
  expect([queue.running, queue.waiting]).toEqual([1, 0]);
});

test('one caller gets half of the places, also of those to wait in, and others pass it', async () => {
  const queue = new AdmissionQueue({ runningMax: 4, waitingMax: 4, waitMs: 60_000 });
  const greedy = () => queue.enter(here(), { principal: 'greedy', tenant: null });
  const first = await greedy();
  await greedy();
  const waiting = [greedy(), greedy()];
  await expect(greedy()).rejects.toMatchObject({ code: 'overloaded' });
  const other = await queue.enter(here(), { principal: 'other', tenant: null });
  expect([queue.running, queue.waiting]).toEqual([3, 2]);
  other();
  expect([queue.running, queue.waiting]).toEqual([2, 2]);
  first!();
  const leave = await waiting[0]!;
  expect([queue.running, queue.waiting]).toEqual([2, 1]);
  leave();
  (await waiting[1]!)();
});

test('nobody waits for longer than is said, or when it is gone', async () => {
  const queue = new AdmissionQueue({ runningMax: 1, waitingMax: 5, waitMs: 20 });
  const leave = await queue.enter(here());
  const gone = new AbortController();
  const left = queue.enter(gone.signal);
  gone.abort();
  await expect(left).rejects.toMatchObject({ code: 'overloaded' });
  await expect(queue.enter(gone.signal)).rejects.toMatchObject({ code: 'overloaded' });
  await expect(queue.enter(here())).rejects.toMatchObject({ code: 'overloaded' });
  expect([queue.running, queue.waiting]).toEqual([1, 0]);
  leave();
  expect(queue.running).toBe(0);
});

test('without a place to wait those above are refused at once', async () => {
  const queue = new AdmissionQueue({ runningMax: 1, waitingMax: 0, waitMs: 60_000 });
  const leave = await queue.enter(here());
  await expect(queue.enter(here())).rejects.toMatchObject({ code: 'overloaded' });
  leave();
  (await queue.enter(here()))();
});
