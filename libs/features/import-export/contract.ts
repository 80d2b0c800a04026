/** Import and export. Their bodies and answers are NDJSON, and each schema below describes one line. */
import { z } from 'zod';
import { operations, type ResultOf } from '#api/operation.ts';
import { embedding, inCollection, itemProblem, linesType, metadata, version } from '#api/schemas.ts';
import { key, retryHeaders, token, vectorItem, writeQuery } from '#api/operations/vectors.ts';

export const importReport = z
  .object({
    line: z
      .int()
      .describe(
        'Number of finished lines. To continue an interrupted import after them, pass this number as `from`.',
      ),
    written: z.int(),
    failed: z.int(),
    embedded: z
      .int()
      .optional()
      .describe('The texts that were embedded, also for lines that are not finished.'),
    truncated: z
      .int()
      .optional()
      .describe('The written rows whose text is longer than the model reads. Absent while there is none.'),
    rate: z.number().describe('Rows per second.'),
    done: z.boolean().describe('Only in the last line, and only if the import has read the whole body.'),
    errors: z
      .array(z.object({ line: z.int(), id: z.string().nullable(), error: itemProblem }))
      .optional()
      .describe('Lines that failed, counted from 1. At most the first hundred.'),
    token: z
      .string()
      .nullable()
      .optional()
      .describe(
        'Only in the last line. A read with this token sees the whole import. Null if a node does not report ' +
          'its position.',
      ),
    secondsLeft: z.int().optional().describe('Estimated, if the request has a `content-length`.'),
    error: itemProblem.optional().describe('Why the import ended before the end of its body.'),
  })
  .meta({ id: 'ImportReport' });

const importItem = vectorItem
  .extend({
    crdt: z
      .record(z.string(), z.unknown())
      .optional()
      .describe('New values for CRDT fields. Other fields do not change.'),
    version: z.unknown().optional().describe('Ignored, because an import creates new versions.'),
  })
  .meta({ id: 'ImportItem', description: 'The rows of an export can be imported unchanged.' });

export const exportedVector = z
  .object({
    id: z.string(),
    embedding: z
      .union([embedding, z.object({ base64: z.string() })])
      .meta({ id: 'ExportedEmbedding' })
      .nullable(),
    metadata: metadata.optional(),
    columns: z
      .record(z.string(), z.unknown())
      .optional()
      .describe('All other columns of the table. An import does not accept them.'),
    crdt: z.record(z.string(), z.unknown()).optional(),
    version: version.optional(),
  })
  .meta({ id: 'ExportedVector' });

export const exportEnd = z
  .object({
    export: z.object({
      complete: z.boolean(),
      rows: z.int().describe('Number of lines before this one.'),
      error: itemProblem.optional(),
    }),
  })
  .meta({ id: 'ExportEnd', description: 'The last line. If it is missing, the export is incomplete.' });

export const api = operations('streams', {
  importVectors: {
    summary:
      'Writes one vector per line. There is no limit on the number of lines. Accepts `content-encoding: gzip`. ' +
      'Reports its progress while it runs.',
    guide: 'guides/collections.md#import',
    http: 'POST /v1/collections/{collection}/import',
    rpc: 'Vectors/Import',
    ownMessages: {
      request: 'stream ImportRequest',
      response: 'stream ImportReport',
      comment:
        'Writes any number of vectors, in any number of messages. The gateway reports its progress every ' +
        'second and once more at the end. If the import cannot continue, the last report says how far it came, ' +
        'and the call fails.',
    },
    client: { byHand: 'vectors.import' },
    needs: ['vectors:write'],
    on: 'collection',
    tenants: true,
    stream: true,
    params: inCollection,
    query: writeQuery.extend({
      from: z
        .int()
        .min(0)
        .optional()
        .describe('Number of lines at the beginning to skip, because they were already imported.'),
    }),
    headers: retryHeaders,
    body: importItem,
    bodyType: linesType,
    answers: { 200: { description: 'One progress line per second.', schema: importReport, type: linesType } },
  },
  exportVectors: {
    summary: 'All vectors, or those that pass a filter, one per line, in the format that an import accepts.',
    guide: 'guides/collections.md#export',
    http: 'GET /v1/collections/{collection}/export',
    rpc: 'Vectors/Export',
    ownMessages: {
      request: 'ExportRequest',
      response: 'stream ExportResponse',
      comment:
        'Sends all vectors of a collection, each once, ordered by shard and then by id. The status is OK only ' +
        'if all vectors were sent.',
    },
    client: { byHand: 'vectors.export' },
    audit: { action: 'vectors.export', fields: ['collection'] },
    needs: ['vectors:read'],
    on: 'collection',
    tenants: true,
    stream: true,
    params: inCollection,
    query: z.strictObject({
      after: key
        .optional()
        .describe('Continues after the vector with this id, the last one of an interrupted export.'),
      filter: z.string().optional().describe('A metadata filter as JSON. Default: all vectors.'),
      embedding: z.enum(['numbers', 'base64']).optional(),
      include: z.string().optional().describe('Comma-separated list of version, crdt, columns.'),
      token: token.optional(),
    }),
    answers: {
      200: {
        description: 'The vectors, and a last line.',
        schema: z.union([exportedVector, exportEnd]),
        type: linesType,
      },
    },
  },
});

export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
