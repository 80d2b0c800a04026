/**
 * Faults that tests inject into a process through its environment. They only work with PGQUORUM_TEST_FAULTS=on, so a
 * forgotten variable does no harm. The variables are not in the table of settings, because operators do not need them.
 */
import { PgquorumError } from '../errors/error.ts';
import { setSpeed } from '../runtime.ts';
import { armDelays } from './delays.ts';
import { armFailpoint, failpoints } from './failpoint.ts';

/**
 * Called once when a process starts. Returns a sentence that describes the active faults, or null if there are none.
 */
export function armFaults(environment: Readonly<Record<string, string | undefined>>): string | null {
  if (environment['PGQUORUM_TEST_FAULTS'] !== 'on') return null;
  const armed = [
    delays(environment['PGQUORUM_TEST_DELAYS']),
    dies(environment['PGQUORUM_TEST_FAILPOINT']),
    speed(environment['PGQUORUM_TEST_SPEED']),
  ];
  return armed.filter((one) => one !== null).join(', ') || null;
}

function delays(seed: string | undefined): string | null {
  if (seed === undefined || seed === '') return null;
  if (!/^\d+$/.test(seed))
    throw new PgquorumError('settings_invalid', `PGQUORUM_TEST_DELAYS: ${seed} is not a valid seed`);
  armDelays(Number(seed));
  return `each message to a server is delayed by up to a tenth of a second (seed ${seed})`;
}

function speed(factor: string | undefined): string | null {
  if (factor === undefined || factor === '') return null;
  if (!(Number(factor) > 0 && Number(factor) < Infinity))
    throw new PgquorumError('settings_invalid', `PGQUORUM_TEST_SPEED: ${factor} is not a number above 0`);
  setSpeed(Number(factor));
  return `timeouts and pauses pass ${factor} times as fast`;
}

function dies(wanted: string | undefined): string | null {
  if (wanted === undefined || wanted === '') return null;
  const [name, time = '1'] = wanted.split(':') as [string, string?];
  const known = failpoints.find((one) => one === name);
  if (known === undefined || !/^[1-9]\d*$/.test(time))
    throw new PgquorumError('settings_invalid', `PGQUORUM_TEST_FAILPOINT: there is no failpoint ${wanted}`);
  armFailpoint(known, Number(time));
  return `this process will exit at failpoint ${wanted}`;
}
