import { expect, test } from '@jest/globals';
import { widestType } from './key-types.ts';
import { keyPartProblem } from './row-address.ts';

test.each([
  ['numeric', ['0', '-1.5', '100', '0.001'], ['1.0', '01', '-0', '1e3', '.5', '1.', '+1', '']],
  ['numeric(4,2)', ['99.99', '-99', '0'], ['100', '1.005']],
  ['numeric(2,-2)', ['9900', '0'], ['150', '10000']],
  [
    'double precision',
    ['0', '-0.1', '1e+15', '1e-05', 'NaN', '-Infinity'],
    ['-0', '1.0', '1e15', '1e+23', 'x', ''],
  ],
  ['real', ['0.1', '1e+06', '999999'], ['0.10000000001', '1000000', '1e+39']],
  ['character(3)', ['a b', ' a', ''], ['a ', 'abcd']],
  [
    'timestamp with time zone',
    ['2024-02-29 23:59:59+00', '2024-01-31 09:30:00.000001+00'],
    ['2024-01-31 09:30:00', '2024-01-31 09:30:00+01', '2024-01-31T09:30:00Z', '2023-02-29 00:00:00+00'],
  ],
  [
    'timestamp(3) without time zone',
    ['2024-01-31 09:30:00.125'],
    ['2024-01-31 09:30:00.1255', '2024-01-31 09:30:00.10', '2024-01-31 24:00:00', '2024-01-31 09:30:00+00'],
  ],
])('an id of type %s has one text, and no cast changes its value', (narrowType, accepted, refused) => {
  const column = { name: 'id', type: widestType(narrowType), narrowType };
  const all = [...accepted, ...refused];
  expect(all.filter((text) => keyPartProblem(column, text) === null)).toEqual(accepted);
});
