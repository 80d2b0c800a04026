import { expect, test } from '@jest/globals';
import { armFaults } from './arm.ts';

test('a process has no fault unless the variable names one', () => {
  expect([armFaults({}), armFaults({ PGQUORUM_TEST_FAULTS: ' ' })]).toEqual([null, null]);
});

test.each(['on', 'delays=soon', 'failpoint=nowhere', 'failpoint=source-announced:0'])(
  '%s is refused',
  (fault) => {
    expect(() => armFaults({ PGQUORUM_TEST_FAULTS: fault })).toThrow(`there is no fault ${fault}`);
  },
);
