/** The operations on documents and on the embedders of collections. */
import { z } from 'zod';
import type { ListedDocument, WrittenDocument } from './documents/documents.pg.ts';
import { passageTokensDefault, passageTokensMin } from './documents/split.ts';
import { sourceBytesMax } from './documents/passage-id.ts';
import { checkedByCollection } from '#api/input.ts';
import { operations, type InputOf, type ResultOf } from '#api/operation.ts';
import {
  accepted,
  answer,
  inCollection,
  integer,
  leaseHeader,
  metadata,
  named,
  page,
  pageQuery,
  shortPageQuery,
  shows,
} from '#api/schemas.ts';
import { timeoutMs, token, writeQuery, writtenWith } from '#api/operations/vectors.ts';
import { embedderFields } from '#core/tables/embedder.ts';
import { endpointPage } from '#api/operations/collections.ts';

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
  guide: 'guides/embedding.md#documents',
  repeatable: true,
  on: 'collection',
  tenants: true,
  params: inCollection,
} as const;
const writes = { ...ofCollection, needs: ['vectors:write'], fenced: true, headers: leaseHeader } as const;

const documentOperations = operations('documents', {
  putDocument: {
    summary:
      'Splits a text into passages, which replace those of its source. Embeds only what has changed. Refuses ' +
      'consistency `one` and `onTimeout=degrade`.',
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
        text: z.string().max(textLengthMax).describe('An empty text removes the passages.'),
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
    summary:
      'Removes the passages of a document, if there are any. Refuses consistency `one` and `onTimeout=degrade`.',
    http: 'DELETE /v1/collections/{collection}/documents',
    rpc: 'Vectors/DeleteDocument',
    client: { byHand: 'documents.delete' },
    ...writes,
    audit: { action: 'documents.delete', fields: ['collection', 'source'] },
    query: z.strictObject({ source, ...writeQuery.shape }),
    answers: answer('What the call has changed.', writtenDocument),
  },
});

const embedderOperations = operations('collections', {
  reembedCollection: {
    summary:
      'Moves a collection to another model. A job embeds all rows into a new column, and then switches to it.',
    guide: 'guides/embedding.md#moving-to-a-new-embedding-model',
    http: 'POST /v1/collections/{name}/reembed',
    rpc: 'Collections/Reembed',
    client: 'collections.reembed',
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.reembed', fields: ['name', 'model'] },
    params: named,
    body: z
      .strictObject({
        ...embedderFields,
        into: z
          .string()
          .regex(/^[a-z_][a-z0-9_]{0,62}$/, 'must have lower-case letters, digits and underscores')
          .optional()
          .describe('For an attached table: the new column. Default: the present name with the next number.'),
        allowMissing: z.boolean().optional().describe('Switches even if rows lose their embedding by that.'),
      })
      .meta({ id: 'ReembedRequest' }),
    answers: accepted,
  },
  listEmbedders: {
    summary: 'The endpoints that the embedder of a collection can name.',
    guide: 'guides/embedding.md#embedding-texts',
    http: 'GET /v1/embedders',
    rpc: 'Collections/ListEmbedders',
    client: { itemsOf: 'collections.embedders' },
    needs: 'any key',
    query: shortPageQuery,
    answers: answer('By name.', endpointPage),
  },
});

export const api = { ...embedderOperations, ...documentOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
