import { setSpeed } from '#core/platform/runtime.ts';

/**
 * Makes all timeouts and pauses of the product `factor` times shorter, until the result is disposed. This applies to
 * this process, and to the programs that it starts meanwhile. Timers that are pending keep their time, so call it
 * before the cluster starts, or accept one more round at the old speed.
 *
 *     using _ = fasterTime(10);
 *
 * Postgres keeps its own clock and timeouts, and work takes as long as before. So with a large factor, a busy machine
 * looks to the product like a node that hangs.
 */
export function fasterTime(factor: number): Disposable {
  const { PGQUORUM_TEST_FAULTS: faults = '', PGQUORUM_TEST_SPEED: given = '' } = process.env;
  const speed = Number(given || 1) * factor;
  const before = setSpeed(speed);
  Object.assign(process.env, { PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_SPEED: String(speed) });
  return {
    [Symbol.dispose]: () => {
      setSpeed(before);
      Object.assign(process.env, { PGQUORUM_TEST_FAULTS: faults, PGQUORUM_TEST_SPEED: given });
    },
  };
}
