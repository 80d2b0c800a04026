/**
 * Faults that tests inject into a process through its environment: `PGQUORUM_TEST_FAULTS="delays=7 failpoint=name:2"`.
 * The variable is not in the table of settings, because operators do not need it.
 */
import { PgquorumError } from '../errors/error.ts';
import { armDelays } from './delays.ts';
import { armFailpoint, failpoints } from './failpoint.ts';

/**
 * Called once when a process starts. Returns a sentence that describes the active faults, or null if there are none.
 */
export function armFaults(environment: Readonly<Record<string, string | undefined>>): string | null {
  return environment['PGQUORUM_TEST_FAULTS']?.match(/\S+/g)?.map(armFault).join(', ') ?? null;
}

function armFault(fault: string): string {
  const [, seed] = /^delays=(\d+)$/.exec(fault) ?? [];
  if (seed !== undefined) {
    armDelays(Number(seed));
    return `each message to a server is delayed by up to a tenth of a second (seed ${seed})`;
  }
  const [, name, time = '1'] = /^failpoint=([^:]+)(?::([1-9]\d*))?$/.exec(fault) ?? [];
  const point = failpoints.find((known) => known === name);
  if (point === undefined)
    throw new PgquorumError(
      'settings_invalid',
      `PGQUORUM_TEST_FAULTS: there is no fault ${fault}; write delays=<seed> or failpoint=<name>:<time>`,
    );
  armFailpoint(point, Number(time));
  return `this process will exit at failpoint ${point}:${time}`;
}
