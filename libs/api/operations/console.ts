/**
 * Operations that return the console's files and the rights of a caller. The console uses these rights to decide which
 * actions it offers.
 */
import { z } from 'zod';
import { operations } from '../operation.ts';
import { answer } from '../schemas.ts';

const operationIds = z.array(z.string());

const access = z
  .object({
    needsKey: z.boolean().describe('Whether this gateway asks for API keys or JWTs.'),
    principal: z
      .string()
      .nullable()
      .describe('The name of the caller in the audit log. Null if the request has no valid key or JWT.'),
    tenant: z.string().optional().describe('The tenant as which the caller acts.'),
    operations: operationIds.describe('The operations that the caller may call without naming a collection.'),
    collections: z.array(
      z.object({
        pattern: z.string().describe('The name of a collection, or the beginning of names followed by `*`.'),
        operations: operationIds.describe('The operations that the caller may call on these collections.'),
      }),
    ),
  })
  .meta({ id: 'Access' });

export const consoleOperations = operations('operating', {
  getAccess: {
    summary: 'Who the caller is, and which operations it may call.',
    guide: 'operating/security.md',
    http: 'GET /v1/access',
    client: 'access.get',
    // Needs no API key, because the answer is how a caller learns that this gateway requires API keys.
    needs: 'no key',
    answers: answer('The rights of the caller.', access),
  },
  getConsole: {
    summary: 'The console, for browsers.',
    http: 'GET /',
    client: null,
    // The files contain no data, so they need no API key. The API calls of the console do need a key.
    needs: 'no key',
    answers: { 200: { description: 'The page.', schema: z.string(), type: 'text/html' } },
  },
  getConsoleAsset: {
    summary: 'A script, style sheet, font or image of the console.',
    http: 'GET /assets/{file}',
    client: null,
    needs: 'no key',
    params: z.object({ file: z.string() }),
    answers: { 200: { description: 'The file.', schema: z.string(), type: '*/*' } },
  },
});
