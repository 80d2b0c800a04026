import { expect, test } from '@jest/globals';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { classifyFailure } from './failure.ts';
import { ConcurrentLocalWrite, UnversionedRows } from '../target/outcomes.ts';

const database = (code: string) => Object.assign(new Error('from the database'), { code });

test('what the database answers is classified by its state', () => {
  expect(classifyFailure(database('40P01'))).toMatchObject({ kind: 'retry', sqlstate: '40P01' });
  expect(classifyFailure(database('23505'))).toMatchObject({ kind: 'wait-for-other', sqlstate: '23505' });
  expect(classifyFailure(database('42703'))).toMatchObject({
    kind: 'operator',
    code: 'schema_drift',
    sqlstate: '42703',
  });
  expect(classifyFailure(database('23514'))).toMatchObject({
    kind: 'poison',
    sqlstate: '23514',
    message: 'from the database',
  });
});

test('a lost connection is never blamed on what was being applied', () => {
  for (const code of ['ECONNRESET', 'EPIPE', '57P01', '08006', '53300'])
    expect(classifyFailure(database(code))).toEqual({ kind: 'connection' });
  expect(classifyFailure(new PgquorumError('node_unreachable', 'gone'))).toEqual({ kind: 'connection' });
});

test('our own findings are told apart', () => {
  expect(classifyFailure(new ConcurrentLocalWrite('a count was off'))).toMatchObject({
    kind: 'retry',
    code: 'local_write',
  });
  const rows = new UnversionedRows('docs', [['k']]);
  expect(classifyFailure(rows)).toEqual({ kind: 'unversioned', rows });
  expect(classifyFailure(new PgquorumError('schema_drift', 'no column x'))).toMatchObject({
    kind: 'operator',
    code: 'schema_drift',
    message: 'no column x',
  });
  expect(classifyFailure(new PgquorumError('stale_shard_map', 'not here'))).toMatchObject({
    kind: 'operator',
    code: 'stale_shard_map',
  });
});

test('a broken invariant, or a mistake in the program, stops the node rather than a change', () => {
  for (const error of [new PgquorumError('invariant_broken', 'x'), new TypeError('x is undefined'), 'a text'])
    expect(classifyFailure(error)).toEqual({ kind: 'fatal', error });
});

test('a value that its origin took and that does not fit here means that the definitions differ', () => {
  const kindOf = (error: object): string => classifyFailure(Object.assign(new Error('x'), error)).kind;
  expect(kindOf({ code: '22P02', routine: 'enum_recv' })).toBe('operator');
  expect(kindOf({ code: '22001', routine: 'varchar' })).toBe('operator');
  expect(kindOf({ code: '23514', dataType: 'small', constraint: 'small' })).toBe('operator');
  expect(kindOf({ code: '23514', table: 'docs' })).toBe('operator'); // no partition for the row
  // A constraint of the table, and whatever a user's function raises.
  expect(kindOf({ code: '23514', table: 'docs', constraint: 'small' })).toBe('poison');
  expect(kindOf({ code: '22P02', routine: 'exec_stmt_raise' })).toBe('poison');
});
