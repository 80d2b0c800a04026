import { readFile } from 'node:fs/promises';
import { expect, test } from '@jest/globals';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { failureOf } from './failure.ts';

test('a lost connection is named as such, and a missing file is not', async () => {
  expect(failureOf(new Error('Connection terminated unexpectedly')).code).toBe('node_unreachable');
  const missing: unknown = await readFile('/no/such/file').catch((cause: unknown) => cause);
  expect(failureOf(missing)).toMatchObject({ code: 'internal', detail: expect.stringMatching(/^ENOENT/) });
});

test('an error that did not come through a gateway has the hint of its code too', () => {
  const error = new PgquorumError('node_unreachable', 'node n1: ECONNREFUSED');
  expect(failureOf(error).hint).toBe(error.entry.hint);
});
