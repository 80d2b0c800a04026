import { expect, jest, test } from '@jest/globals';
import type { Raft } from './core/raft.ts';
import { raftNodeDefaults, tickMs } from './raft-node-settings.ts';
import { Ticker } from './ticker.ts';

test('a process that is held up while it ticks sets no timer for the past, of which Node would warn', async () => {
  const settings = { ...raftNodeDefaults, heartbeatIntervalMs: 20 };
  const follower = { softState: { role: 'follower' } } as Raft;
  const timers = jest.spyOn(globalThis, 'setTimeout');
  const ticked = Promise.withResolvers<void>();
  const holdUp = (): void => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3 * tickMs(settings));
    ticked.resolve();
  };
  const ticker = new Ticker(settings, (input) => input(follower), holdUp);
  ticker.start();
  await ticked.promise;
  ticker.stop();
  const delays = timers.mock.calls.map(([, ms]) => ms!);
  timers.mockRestore();
  expect(delays.length).toBeGreaterThan(1);
  expect(Math.min(...delays)).toBeGreaterThanOrEqual(0);
});

test('a candidate does not campaign again while the votes of far nodes are on their way', async () => {
  const campaigned = Promise.withResolvers<number>();
  const softState = { role: 'candidate', leader: 2 };
  const raft = { softState, campaign: () => campaigned.resolve(performance.now()) } as unknown as Raft;
  const times = { heartbeatIntervalMs: 10, electionTimeoutMinMs: 80, electionTimeoutMaxMs: 600_000 };
  const travelMs = 300;
  const ticker = new Ticker(
    { ...raftNodeDefaults, ...times },
    (input) => input(raft),
    jest.fn(),
    () => travelMs,
  );
  const beganMs = performance.now();
  ticker.start();
  ticker.beforeReceive(raft, 2);
  const atMs = await campaigned.promise;
  ticker.stop();
  expect(atMs - beganMs).toBeGreaterThanOrEqual(travelMs);
});
