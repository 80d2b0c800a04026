/**
 * The only source of time, timers and randomness in the product. A test enforces this (test/tidy/banned.ts). loops.ts
 * builds on it. Secrets do not come from here, but from node:crypto.
 */
import { randomBytes, randomUUID } from 'node:crypto';
import { addAbortListener } from 'node:events';
import { setTimeout as realSleep } from 'node:timers/promises';
import type { ClusterClock } from './cluster-clock.ts';

/** The longest delay of a timer. Node.js fires a timer with a longer delay at once. */
const timerMsMax = 2 ** 31 - 1;

const timerMs = (ms: number): number => Math.max(0, Math.min(ms, timerMsMax));

export interface Timer extends Disposable {
  /** Lets the process end although the timer is pending. */
  unref(): Timer;
}

/** Takes the place of the clocks, the timers and the random numbers of the process. */
export interface Simulated {
  /** The simulated time, for both the monotonic clock and the wall clock. */
  readonly nowMs: number;
  setTimer(work: () => void, ms: number): Timer;
  random(): number;
}

type Simulation = () => Simulated | undefined;
const noSimulation: Simulation = () => undefined;
let simulated = noSimulation;

/** A clock that never goes back. Use it for deadlines and durations. Only differences of its values have a meaning. */
export const monotonicMs = (): number => simulated()?.nowMs ?? performance.now();

/** The time since 1970, as the clock of this machine shows it. Use it only for times that come from that clock. */
export const machineClockMs = (): number => simulated()?.nowMs ?? Date.now();

const clusterClocks: ClusterClock[] = [];

/** Corrects `wallClockMs` by this clock until the result is disposed of. Of several clocks, the first one counts. */
export function followClock(clock: ClusterClock): Disposable {
  clusterClocks.push(clock);
  return {
    [Symbol.dispose]() {
      if (clusterClocks.includes(clock)) clusterClocks.splice(clusterClocks.indexOf(clock), 1);
    },
  };
}

const followedClock = (): ClusterClock | undefined =>
  simulated() === undefined ? clusterClocks[0] : undefined;

/** The time since 1970. If the clock of this machine is wrong, it is the time of the cluster (cluster-clock.ts). */
export function wallClockMs(): number {
  const shownMs = machineClockMs();
  const reading = { offsetMs: shownMs - toWallClockMs(monotonicMs()), roundTripMs: 0 };
  return shownMs - (followedClock()?.errorMs(reading) ?? 0);
}

/**
 * The time since 1970, by the slowest clock that any node has had in the last day. Use it to delete old things. Then a
 * clock that jumps ahead deletes nothing early, and neither does the correction of a clock that was behind.
 */
export const slowestClockMs = (): number =>
  Math.min(wallClockMs(), toWallClockMs(monotonicMs()) + (followedClock()?.slowestOffsetMs ?? Infinity));

/** How far the clocks of the nodes have been apart in the last day, including their jumps. */
export const clockSpreadMs = (): number => followedClock()?.spreadMs ?? 0;

/** The wall clock in the format of ISO 8601. */
export const wallClockText = (): string => new Date(wallClockMs()).toISOString();

/** Converts a value of `monotonicMs` to the steady clock: the time since 1970, as if nobody ever set the clock. */
export const toWallClockMs = (atMs: number): number => performance.timeOrigin + atMs;

export const setTimer = (work: () => void, ms: number): Timer =>
  simulated()?.setTimer(work, ms) ?? setTimeout(work, timerMs(ms));

/** Runs the work later in the event loop, after the process has read all input that has arrived. */
export const afterThisTurn = (work: () => void): void =>
  void (simulated()?.setTimer(work, 0) ?? setImmediate(work));

export const setRepeatingTimer = (work: () => void, everyMs: number): Timer =>
  setInterval(work, timerMs(everyMs));

export function clearTimer(timer: Timer | null | undefined): void {
  timer?.[Symbol.dispose]();
}

/** A signal that aborts after this time, with a TimeoutError. It does not keep the process alive. */
export const timeoutSignal = (ms: number): AbortSignal => AbortSignal.timeout(Math.ceil(timerMs(ms)));

/** Waits for this time. Rejects if the signal aborts. */
export const sleep = (ms: number, signal?: AbortSignal): Promise<void> =>
  simulated() === undefined ? realSleep(timerMs(ms), undefined, { signal }) : simulatedSleep(ms, signal);

const simulatedSleep = (ms: number, signal: AbortSignal | undefined): Promise<void> =>
  new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    signal?.addEventListener('abort', () => reject(signal.reason as Error), { once: true });
    setTimer(resolve, ms);
  });

/** Waits for this time, or until the signal aborts. Never rejects. */
export async function pause(ms: number, signal: AbortSignal | undefined): Promise<void> {
  await sleep(ms, signal).catch(() => undefined); // the caller checks the signal
}

/**
 * Stops waiting for `work` when the signal aborts. In a loop, use this instead of a race with one lasting promise: that
 * promise would keep the outcome of every round in memory.
 */
export async function unlessAborted<T>(work: Promise<T>, signal: AbortSignal): Promise<T> {
  const { promise: aborted, reject } = Promise.withResolvers<never>();
  using _listener = addAbortListener(signal, () => reject(signal.reason));
  return await Promise.race([work, aborted]);
}

/** A number from 0 up to, but not including, 1. */
export const random = (): number => simulated()?.random() ?? Math.random();

/** A random time around `ms`, so that sessions that failed together do not retry together. */
export const jittered = (ms: number): number => ms * (0.5 + random());

/** A UUID. It is cheaper than `randomHex`, because Node generates them in batches. */
export const randomId = (): string =>
  simulated() === undefined
    ? randomUUID()
    : randomHex(15).replace(/^(.{8})(.{4})(.{3})(.{3})/, '$1-$2-4$3-8$4-');

/** This many random bytes, as twice as many hexadecimal digits. */
export const randomHex = (bytes: number): string =>
  (simulated() === undefined
    ? randomBytes(bytes)
    : Buffer.from(Array.from({ length: bytes }, () => random() * 256))
  ).toString('hex');

/**
 * Uses simulated time until the result is disposed of. Other work of the process may continue in real time, so `find`
 * says for each call whether it belongs to the simulation. Repeating timers and timeout signals still use real time.
 */
export function simulate(find: Simulation): Disposable {
  simulated = find;
  return { [Symbol.dispose]: () => void (simulated = noSimulation) };
}
