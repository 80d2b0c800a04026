/** Documents: texts that the gateway splits into passages. */
import { z } from 'zod';
import type { ListedDocument, WrittenDocument } from './documents/documents.pg.ts';
import { passageTokensDefault, passageTokensMin } from './documents/split.ts';
import { sourceBytesMax } from './documents/passage-id.ts';
import { checkedByCollection } from '#api/input.ts';
import { operations } from '#api/operation.ts';
import {
  answer,
  inCollection,
  integer,
  leaseHeader,
  metadata,
  page,
  pageQuery,
  shows,
} from '#api/schemas.ts';
import { timeoutMs, token, writeQuery, writtenWith } from '#api/operations/vectors.ts';

/** The default of `timeoutMs`. A put ends after about a third of it, so before proxies close a silent connection. */
export const documentTimeoutMs = 60_000;
const textLengthMax = 8 * 1024 * 1024;

const partOfId = z
  .string()
  .max(sourceBytesMax)
  .refine(
    (text) => Buffer.byteLength(text) <= sourceBytesMax && text.isWellFormed() && !text.includes('\0'),
    `must have at most ${sourceBytesMax} bytes, and neither NUL nor an unpaired surrogate`,
  );
const source = partOfId.min(1).describe('The name of the document, such as its path or its URL.');

const writtenDocument = shows<WrittenDocument>()(
  z
    .object({
      source: z.string(),
      passages: z.int().describe('The number of passages that the text has.'),
      written: z.int().describe('The passages that were new, or had another place or other metadata.'),
      embedded: z.int().describe('Those of them that the model had to embed.'),
      removed: z.int(),
      done: z
        .boolean()
        .describe('False if the time did not suffice. The same request then continues. The clients send it.'),
      ...writtenWith,
    })
    .meta({ id: 'WrittenDocument' }),
);

const listedDocument = shows<ListedDocument>()(
  z.object({ source: z.string(), passages: z.int() }).meta({ id: 'ListedDocument' }),
);

const ofCollection = {
  guide: 'guides/documents.md',
  repeatable: true,
  on: 'collection',
  tenants: true,
  params: inCollection,
} as const;
const writes = { ...ofCollection, needs: ['vectors:write'], fenced: true, headers: leaseHeader } as const;

export const documentOperations = operations('documents', {
  putDocument: {
    summary: 'Splits a text into passages, which replace those of its source. Embeds only what has changed.',
    http: 'PUT /v1/collections/{collection}/documents',
    rpc: 'Vectors/PutDocument',
    client: { byHand: 'documents.put' },
    tool: { name: 'put_document', usage: 'If the answer has `done: false`, repeat the call.' },
    ...writes,
    audit: { action: 'documents.put', fields: ['collection', 'source'] },
    query: writeQuery,
    body: z
      .strictObject({
        source,
        text: z.string().max(textLengthMax).describe('A text without words removes the passages.'),
        format: z
          .enum(['markdown', 'text'])
          .optional()
          .describe('Default: `markdown`. In both formats, a form feed begins a new page.'),
        title: z
          .string()
          .max(1000)
          .optional()
          .describe('Default: from the front matter, or the main heading.'),
        metadata: checkedByCollection(metadata.optional().describe('Each passage gets these fields.')),
        passageTokens: integer(passageTokensMin, 8192)
          .optional()
          .describe(
            `The most model tokens of a passage, if the model reads them. Default: ${passageTokensDefault}.`,
          ),
      })
      .meta({ id: 'DocumentRequest' }),
    answers: answer('What the call has changed.', writtenDocument),
  },
  listDocuments: {
    summary: 'The documents of a collection, with the numbers of their passages.',
    http: 'GET /v1/collections/{collection}/documents',
    rpc: 'Vectors/ListDocuments',
    client: 'documents.list',
    ...ofCollection,
    needs: ['vectors:read'],
    query: z
      .strictObject({
        prefix: partOfId.optional().describe('Only sources that begin with this text.'),
        ...pageQuery,
        token: token.optional(),
        timeoutMs,
      })
      .meta({ id: 'DocumentQuery' }),
    answers: answer(
      'A page. It may be short, or empty: only a page without `nextCursor` is the last one.',
      page(listedDocument).meta({ id: 'DocumentPage' }),
    ),
  },
  deleteDocument: {
    summary: 'Removes the passages of a document, if there are any.',
    http: 'DELETE /v1/collections/{collection}/documents',
    rpc: 'Vectors/DeleteDocument',
    client: { byHand: 'documents.delete' },
    ...writes,
    audit: { action: 'documents.delete', fields: ['collection', 'source'] },
    query: z.strictObject({ source, ...writeQuery.shape }),
    answers: answer('What the call has changed.', writtenDocument),
  },
});
