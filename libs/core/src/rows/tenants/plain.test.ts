import { expect, test } from '@jest/globals';
import { PgquorumError } from '../../platform/errors/error.ts';
import { patchContested } from '#features/transactions/protocol/errors.ts';
import { plainError, plainRow } from './plain.ts';

test('the receipt of a write that too few replicas have names the plain id', () => {
  const extra = { receipt: { id: 'acme/acme/7', required: 2 } };
  const shown = plainError('acme', new PgquorumError('consistency_not_met', 'only 1 of 2', { extra }));
  expect([shown.detail, shown.extra]).toEqual(['only 1 of 2', { receipt: { id: 'acme/7', required: 2 } }]);
});

test('a contested patch of a transaction is named by its plain id', () => {
  expect(plainError('acme', patchContested('t', 'docs', 'acme/7')).detail).toContain('"7"');
});

test.each(['acme2/7', 'acm/7', 'acme', '["acme2","7"]'])(
  'the row %s of another tenant fails the answer',
  (id) => {
    expect(() => plainRow('acme', { id })).toThrow('the answer was withheld');
    const error = new PgquorumError('vector_not_found', `vector ${JSON.stringify(id)}`);
    expect(() => plainError('acme', error)).toThrow('the answer was withheld');
  },
);
