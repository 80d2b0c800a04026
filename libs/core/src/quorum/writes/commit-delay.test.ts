import { expect, jest, test } from '@jest/globals';
import { CommitDelay } from './commit-delay.ts';

function scene() {
  const begun: string[] = [];
  const onIdle = jest.fn();
  const timers = new Map<() => void, number>();
  let nowMs = 0;
  const delay = new CommitDelay(onIdle, (ms, work) => {
    timers.set(work, nowMs + ms);
    return () => timers.delete(work);
  });
  /** Submits `count` writes. Returns a function that completes them. */
  const send = (name: string, count: number): (() => void) => {
    const { promise, resolve } = Promise.withResolvers<void>();
    for (let at = 0; at < count; at += 1) void delay.admit(promise).then(() => begun.push(name));
    return resolve;
  };
  /** Advances the clock by `ms`, and returns the names of the writes that have begun since the last call. */
  const within = async (ms: number): Promise<string> => {
    await new Promise(setImmediate);
    nowMs += ms;
    for (const [work, atMs] of timers) if (atMs <= nowMs && timers.delete(work)) work();
    await new Promise(setImmediate);
    return begun.splice(0).join('');
  };
  return { delay, begun, onIdle, send, within };
}

test('a few writes never wait for each other', async () => {
  const { send, within, onIdle } = scene();
  const answer = send('a', 7);
  send('b', 1)();
  expect(await within(0)).toBe('aaaaaaab');
  expect(onIdle).not.toHaveBeenCalled();
  answer();
  await within(50);
  expect(onIdle).toHaveBeenCalledTimes(1);
});

test('behind many writes, new ones wait until those are answered and their callers are back', async () => {
  const { send, within } = scene();
  const answer = send('a', 8);
  send('b', 2);
  expect(await within(20)).toBe('aaaaaaaa');
  answer();
  expect(await within(1)).toBe('');
  send('c', 7);
  expect(await within(1)).toBe('');
  send('d', 1);
  expect(await within(0)).toBe('bbcccccccd');
});

test('the callers of a group stay together, also if the first of them is slow to come back', async () => {
  const { send, within } = scene();
  const answer = send('a', 8);
  await within(45);
  answer();
  await within(20);
  send('b', 7);
  expect(await within(1)).toBe('');
  send('c', 1);
  expect(await within(0)).toBe('bbbbbbbc');
});

test('a group does not wait for callers who do not come back', async () => {
  const { send, within } = scene();
  const answer = send('a', 8);
  send('b', 1);
  await within(0);
  answer();
  expect(await within(2)).toBe('b');
});

test('writes that are not answered hold up others only once, and briefly', async () => {
  const { send, within } = scene();
  send('a', 8);
  await within(0);
  send('b', 1);
  expect(await within(49)).toBe('');
  expect(await within(1)).toBe('b');
  send('c', 1);
  expect(await within(0)).toBe('c');
});

test('a full group begins at once', async () => {
  const { send, within } = scene();
  send('a', 8);
  await within(0);
  send('b', 33);
  expect(await within(0)).toBe('b'.repeat(32));
});

test('a write that holds up no other still keeps its place', async () => {
  const { delay, begun, send, within } = scene();
  for (let at = 0; at < 20; at += 1) void delay.admit();
  send('a', 8);
  expect(await within(0)).toBe('aaaaaaaa');
  send('b', 1);
  void delay.admit().then(() => begun.push('p'));
  expect(await within(50)).toBe('bp');
});
