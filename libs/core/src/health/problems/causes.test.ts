import { expect, test } from '@jest/globals';
import { connectionProblem } from '../../postgres/connect.pg.ts';
import { problemText } from '../../postgres/sqlstate.ts';
import { explain } from './causes.ts';

const failure = (code: string): Error => Object.assign(new Error('in irgendeiner Sprache'), { code });

test.each([
  ['53100', 'disk_full'],
  ['25006', 'read_only'],
  ['42501', 'permission'],
  ['28P01', 'permission'],
  ['ECONNREFUSED', 'connection'],
  ['XX000', undefined],
])('error %s has the cause %s, whatever its message says', (code, cause) => {
  expect(explain(connectionProblem(failure(code)), 'n1')?.cause).toBe(cause);
  if (!code.startsWith('E')) expect(explain(problemText(failure(code)), 'n1')?.cause).toBe(cause);
});

test('an old Postgres is explained for the node that the text names', () => {
  expect(explain('node n3: Postgres 16 or newer is needed, but this server has 150011', 'n1')).toMatchObject({
    cause: 'version',
    why: 'Postgres on node n3 is too old',
  });
});
