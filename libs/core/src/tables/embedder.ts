/** The embedder of a collection: which text of a row goes to which model (docs/guides/embedding.md). Pure. */
import { z } from 'zod';
import { PgquorumError } from '../platform/errors/error.ts';
import { invalid } from '../platform/requests/fields.ts';

/** Where the text of a row is: in a field of the metadata, or in a column. Exactly one of the two is set. */
export interface TextSource {
  readonly field?: string | undefined;
  readonly column?: string | undefined;
}

/** The fields are described in `embedderFields`. */
export interface Embedder extends TextSource {
  readonly endpoint: string;
  readonly model: string;
  readonly passagePrefix?: string | undefined;
  readonly queryPrefix?: string | undefined;
  readonly dimensions?: number | undefined;
  /** Set until every node has committed the trigger that watches the texts. No embedding is stored meanwhile. */
  readonly isPending?: true | undefined;
}

/**
 * The embedder of the model to which a collection is moving. It embeds the same text as the present embedder, if any.
 */
export interface NextEmbedder extends Embedder {
  /** The column that this embedder fills. */
  readonly into: string;
  readonly dimension: number;
  /** Set when the column `into` is filled. Each node then builds the asynchronous index for that column. */
  readonly isFilled?: true | undefined;
}

const storable = (max: number) =>
  z
    .string()
    .max(max)
    .refine(
      (text) => text.isWellFormed() && !text.includes('\0'),
      'has a character that Postgres cannot store',
    );

export const embedderFields = {
  endpoint: storable(63).optional().describe('A name in PGQUORUM_EMBEDDERS. Default: the only one.'),
  model: storable(200).optional().describe('Default: the model that the settings name for the endpoint.'),
  field: storable(200)
    .regex(/^[^.]+(\.[^.]+)*$/, 'must be a field of the metadata')
    .optional()
    .describe('The field of the metadata that has the text.'),
  column: storable(63).min(1).optional().describe('Instead of `field`: the column that has the text.'),
  passagePrefix: storable(1000).optional().describe('Is put before the text of a row, as some models need.'),
  queryPrefix: storable(1000).optional().describe('Is put before the text of a search.'),
  dimensions: z.int().min(1).max(16_000).optional().describe('Asks the endpoint for shortened vectors.'),
};

export const embedderRequest = z.strictObject(embedderFields).meta({
  id: 'EmbedderRequest',
  description: 'Makes the embeddings from a text of each row, and from the text of a search.',
});
export type EmbedderRequest = z.output<typeof embedderRequest>;

/** An endpoint without its address and key, which callers must not see. */
export interface KnownEndpoint {
  readonly name: string;
  readonly model?: string | undefined;
}

/**
 * Fills in the defaults. Fields that the request omits keep their values from `before`, with two exceptions. Another
 * endpoint brings its own model, if it has one. The prefixes and `dimensions` are kept only if the model is the same.
 */
export function parseEmbedder(
  request: EmbedderRequest,
  endpoints: readonly KnownEndpoint[],
  before?: Embedder,
): Embedder {
  const name =
    request.endpoint ?? before?.endpoint ?? (endpoints.length === 1 ? endpoints[0]!.name : undefined);
  const endpoint = endpoints.find((candidate) => candidate.name === name);
  if (endpoint === undefined) throw unknownEndpoint(name, endpoints);
  const model =
    request.model ?? (before?.endpoint === name ? before!.model : endpoint.model) ?? before?.model;
  if (!model) throw invalid(`embedder.model: is missing, and the settings name no model for ${name}`);
  const { field, column } = (request.field ?? request.column) === undefined ? (before ?? request) : request;
  if ((field === undefined) === (column === undefined))
    throw invalid('embedder: must have either field or column');
  const { passagePrefix, queryPrefix, dimensions } = { ...(before?.model === model && before), ...request };
  const all = { endpoint: endpoint.name, model, field, column, passagePrefix, queryPrefix, dimensions };
  return Object.fromEntries(Object.entries(all).filter(([, value]) => Boolean(value))) as unknown as Embedder;
}

export function unknownEndpoint(
  name: string | undefined,
  endpoints: readonly KnownEndpoint[],
): PgquorumError {
  const known = endpoints.map((endpoint) => endpoint.name).join(', ');
  const what = name === undefined ? 'name an endpoint' : `there is no endpoint ${JSON.stringify(name)}`;
  const trial = name === 'local' || known === '' ? '; for a trial, start pgquorum with --local-model' : '';
  return new PgquorumError(
    'embedder_misfit',
    `embedder: ${what}; PGQUORUM_EMBEDDERS has ${known || 'none'}${trial}`,
  );
}

export const stillMoving = ({ model }: NextEmbedder): PgquorumError =>
  invalid(
    `the collection is moving to ${model}; wait for that job, or cancel it. If there is no job any more, repeat that ` +
      'move, or end it by removing the embedder',
  );

/**
 * Splits the name of a vector column into its stem and its number. Each move to another model uses the next number:
 * `embedding`, `embedding_2`.
 */
export function splitNumber(column: string): { stem: string; number: number } {
  const [, stem, number = '1'] = /^(.*?)(?:_(\d{1,4}))?$/s.exec(column)!;
  return { stem: stem!.slice(0, 50), number: Number(number) };
}

export const hasSameText = (a: TextSource, b: TextSource): boolean =>
  a.field === b.field && a.column === b.column;

/**
 * The settings on which the embedding of a row depends. The endpoint is not among them, because the same model gives
 * the same vectors on another server.
 */
export const vectorFields = ['field', 'column', 'model', 'passagePrefix', 'dimensions'] as const;

export const givesSameVectors = (a: Embedder, b: Embedder): boolean =>
  vectorFields.every((name) => a[name] === b[name]);
