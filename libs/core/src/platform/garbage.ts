/** Limits the memory that garbage takes in a process that runs for long. */
import { PerformanceObserver } from 'node:perf_hooks';
import { getHeapSpaceStatistics, setFlagsFromString } from 'node:v8';

const youngBytesWanted = 16 * 2 ** 20;

/**
 * Rows and requests become garbage at once. By default, V8 lets 100 MB of them pile up in its young generation, and
 * lets its old generation grow to four times what is in use (bench/large-transaction.bench.ts).
 *
 * A running process cannot set a limit for the young generation, but it can stop its growth. V8 shrinks it while the
 * process is idle. It must then grow again, or garbage collection would take a fifth of the time.
 */
export function limitGarbage(): void {
  setFlagsFromString('--heap-growing-percent=50');
  let mayGrow = true;
  const adjust = (): void => {
    const young = getHeapSpaceStatistics().find(({ space_name }) => space_name === 'new_space')!;
    const isSmall = young.space_size < youngBytesWanted;
    if (isSmall !== mayGrow) setFlagsFromString(`--semi-space-growth-factor=${isSmall ? 2 : 1}`);
    mayGrow = isSmall;
  };
  adjust();
  new PerformanceObserver(adjust).observe({ type: 'gc' });
}
