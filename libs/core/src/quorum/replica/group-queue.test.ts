import { expect, test } from '@jest/globals';
import { deadlineIn } from '../../postgres/deadline.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { eventually } from '#testing/wait.ts';
import { GroupQueue, type Grouped } from './group-queue.ts';

interface Work extends Grouped {
  /** Simulates a row lock: the work fails in a group, and waits alone until this promise resolves. */
  readonly lock?: Promise<void>;
}

const work = (key: string, { lock, signal }: { lock?: Promise<void>; signal?: AbortSignal } = {}): Work => ({
  keys: [key],
  bytes: 0,
  deadline: deadlineIn(30_000, signal),
  inDoubt: () => undefined,
  ...(lock === undefined ? {} : { lock }),
});

const node = {
  connectionWaitMs: 2000,
  allBusy: () => new PgquorumError('overloaded', 'all connections are busy'),
};

const makeQueue = (): GroupQueue<Work, string> =>
  new GroupQueue({
    groupsMax: 1,
    apartMs: 0,
    aloneMax: 1,
    mayShare: () => true,
    runGroup: (group) =>
      group.some(({ lock }) => lock !== undefined)
        ? Promise.reject(new Error('locked'))
        : Promise.resolve('written'),
    runAlone: async ({ lock }) => {
      await lock;
      return 'written alone';
    },
    classify: () => 'again',
    node,
  });

test('a request goes on when the one before it was cancelled while it waited to run alone', async () => {
  const queue = makeQueue();
  const lock = Promise.withResolvers<void>();
  const caller = new AbortController();
  const first = queue.run(work('a', { lock: lock.promise }));
  const cancelled = queue.run(work('b', { lock: lock.promise, signal: caller.signal }));
  const next = queue.run(work('b'));
  for (let turn = 0; turn < 3; turn += 1) await new Promise(setImmediate); // until a and b both wait for the lock
  caller.abort();
  await expect(cancelled).rejects.toMatchObject({ code: 'timeout' });
  expect(await next).toBe('written');
  lock.resolve();
  expect(await first).toBe('written alone');
  expect(queue.isIdle).toBe(true);
});

/** A queue whose groups keep running until the test ends them. */
function slowQueue(apartMs: number) {
  const begun: string[] = [];
  const end = Promise.withResolvers<string>();
  const queue = new GroupQueue<Work, string>({
    groupsMax: 2,
    apartMs,
    aloneMax: 1,
    mayShare: () => true,
    runGroup: (group) => {
      begun.push(group.map(({ keys }) => keys[0]).join());
      return end.promise;
    },
    runAlone: () => Promise.resolve('written alone'),
    classify: () => 'all',
    node,
  });
  const send = async (...keys: string[]): Promise<void> => {
    for (const key of keys) void queue.run(work(key));
    await new Promise(setImmediate);
  };
  return { begun, send, end: () => end.resolve('written') };
}

test('requests of one turn go at once and together, and later ones wait for a group that has just begun', async () => {
  const { begun, send, end } = slowQueue(60_000);
  await send('a', 'b');
  await send('c');
  await send('d');
  expect(begun).toEqual(['a,b']);
  end();
  await eventually('the next group begins', () => begun.length === 2);
  expect(begun).toEqual(['a,b', 'c,d']);
});

test('beside a group that takes long another one begins, as long as there are sessions', async () => {
  const { begun, send, end } = slowQueue(5);
  await send('a');
  await send('b');
  await eventually('the next group begins', () => begun.length === 2);
  await send('c');
  expect(begun).toEqual(['a', 'b']);
  end();
  await eventually('the last group begins', () => begun.length === 3);
});
