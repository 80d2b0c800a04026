import { expect, test } from '@jest/globals';
import { PgquorumError } from '../platform/errors/error.ts';
import {
  classify,
  isDatabaseError,
  isLockConflict,
  isNodeFailure,
  isOutOfService,
  isStatementError,
  isTemporary,
  isUnreachable,
  type ErrorKind,
} from './classify.ts';

const withCode = (code: string): Error => Object.assign(new Error(code), { code });
const withCodes = (codes: string): Error[] => codes.split(' ').map(withCode);

const examples: Record<ErrorKind, readonly unknown[]> = {
  'connection-lost': [
    ...withCodes('ECONNREFUSED ECONNRESET EPIPE ETIMEDOUT 08006 08P01 25P03 53300 57P01 57P02 57P03 57P05'),
    new Error('Connection terminated unexpectedly'),
    new Error('timeout expired'),
    new Error('Query read timeout'),
    new Error('Client has encountered a connection error and is not queryable'),
    new Error('Client was closed and is not queryable'),
    new AggregateError([withCode('ECONNREFUSED')]),
  ],
  unreachable: [
    new PgquorumError('node_unreachable', 'node a: ECONNREFUSED'),
    new PgquorumError('node_unreachable', 'node a: Connection terminated unexpectedly'),
  ],
  unwritable: [...withCodes('25006 53100'), new PgquorumError('node_cannot_serve', 'node a cannot write')],
  'node-unfit': withCodes('28000 28P01 3D000 53000 53200 53400 PQ012 PQ013'),
  'lock-timeout': withCodes('55P03'),
  deadlock: [
    ...withCodes('40001 40P01'),
    Object.assign(new Error('cache lookup failed for publication 17416'), { code: 'XX000' }),
  ],
  'stale-map': [...withCodes('PQ020 PQ022'), new PgquorumError('stale_shard_map', 'another epoch')],
  'stale-definition': withCodes('42P01 42703 42804 22000 22026 0A000'),
  'stale-leases': withCodes('PQ041 PQ042'),
  other: [
    ...withCodes('23505 22001 57014 PQ021 XX000 99999 EPERM'),
    new PgquorumError('timeout', 'timeout expired', { cause: withCode('ECONNRESET') }),
    new PgquorumError('vector_not_found', 'there is no row with the id "connection closed"'),
    Object.assign(new Error('a trigger says: connection closed'), { code: 'P0001' }),
    new Error('timeout exceeded when trying to connect'),
    new TypeError('x is not a function'),
    'text',
    null,
    undefined,
  ],
};

test.each(Object.entries(examples))('errors of the kind %s are recognized', (kind, errors) => {
  expect(errors.filter((error) => classify(error) !== kind)).toEqual([]);
});

const questions = {
  unreachable: isUnreachable,
  outOfService: isOutOfService,
  nodeFailure: isNodeFailure,
  lockConflict: isLockConflict,
  statement: isStatementError,
  database: isDatabaseError,
  temporary: isTemporary,
};

test.each([
  [withCode('ECONNRESET'), 'unreachable outOfService nodeFailure database temporary'],
  [withCode('57P01'), 'unreachable outOfService nodeFailure database temporary'],
  [new PgquorumError('node_unreachable', 'a'), 'unreachable outOfService nodeFailure database temporary'],
  [withCode('25006'), 'outOfService nodeFailure statement database temporary'],
  [withCode('53100'), 'outOfService nodeFailure statement database'],
  [withCode('28P01'), 'nodeFailure statement database'],
  [withCode('55P03'), 'lockConflict statement database temporary'],
  [withCode('40P01'), 'lockConflict statement database temporary'],
  [withCode('23505'), 'statement database'],
  [new PgquorumError('overloaded', 'a'), 'temporary'],
  [new PgquorumError('invalid_request', 'a'), ''],
  [new TypeError('a bug'), ''],
])('%s counts as: %s', (error, expected) => {
  const answers = Object.entries(questions).flatMap(([name, holds]) => (holds(error) ? [name] : []));
  expect(answers.join(' ')).toBe(expected);
});
