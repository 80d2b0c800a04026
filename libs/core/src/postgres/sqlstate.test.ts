import { describe, expect, test } from '@jest/globals';
import { classifySqlState, sqlStateOf, type ErrorClass } from './sqlstate.ts';

describe('what a database error while applying means', () => {
  const expected: readonly (readonly [ErrorClass, readonly string[]])[] = [
    // Transient errors.
    [
      'retry',
      [
        '40001',
        '40P01',
        '55P03',
        '55006',
        '57014',
        '57P01',
        '57P02',
        '57P03',
        '25006',
        '25P03',
        '53300',
        '08006',
        '08001',
      ],
    ],
    // A change of another row, which may still arrive, can resolve the violation.
    ['wait-for-other', ['23505', '23503', '23P01']],
    // Errors that last until an operator acts.
    [
      'operator',
      [
        '42P01',
        '42703',
        '42804',
        '42501',
        '428C9',
        '42P10',
        '3F000',
        '3D000',
        '28000',
        '53100',
        '53200',
        '58030',
        '0A000',
        'XX001',
        'XX002',
      ],
    ],
    // This change can not be applied here.
    ['poison', ['23514', '23502', '22001', '22003', '22P02', '44000', 'P0001', '54000']],
  ];
  test.each(expected.flatMap(([kind, states]) => states.map((state) => [state, kind] as const)))(
    '%s is for %s',
    (state, kind) => {
      expect(classifySqlState(state)).toBe(kind);
    },
  );

  test('a state that nobody thought of is for the operator: nothing is thrown away', () => {
    for (const state of ['99999', 'ZZ000', '38000']) expect(classifySqlState(state)).toBe('operator');
  });
});

test('only what looks like an SQLSTATE is one', () => {
  expect(sqlStateOf({ code: '23505' })).toBe('23505');
  for (const error of [{ code: 'EPIPES' }, { code: 23505 }, {}, null, new Error('x')])
    expect(sqlStateOf(error)).toBeNull();
  // Error codes of the operating system that have five letters, like a SQLSTATE.
  for (const code of ['EPIPE', 'EBADF', 'EPERM']) expect(sqlStateOf({ code })).toBeNull();
  // Users may define their own SQLSTATE classes, also with an E.
  expect(sqlStateOf({ code: 'E0001' })).toBe('E0001');
});
