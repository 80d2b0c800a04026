import { readFile } from 'node:fs/promises';
import { expect, test } from '@jest/globals';
import { failureOf } from './failure.ts';

test('a lost connection is named as such, and a missing file is not', async () => {
  expect(failureOf(new Error('Connection terminated unexpectedly')).code).toBe('node_unreachable');
  const missing: unknown = await readFile('/no/such/file').catch((cause: unknown) => cause);
  expect(failureOf(missing)).toMatchObject({ code: 'internal', detail: expect.stringMatching(/^ENOENT/) });
});
