/** Schemas that many operations share. Tests compare every answer with its schema. */
import { z } from 'zod';
import type { EmbeddingView, Sibling } from '#core/quorum/index.ts';
import { jobStates, type JobView } from '#core/jobs/job.ts';
import type { VersionView } from '#core/model/versioning/version-view.ts';
import { errorCodes, type ErrorCode } from '#core/platform/errors/codes.ts';
import { checkCollectionName, choice, isTime, timeRule } from '#core/platform/requests/fields.ts';
import { type JsonText } from '#core/platform/requests/json-text.ts';
import { readEmbedding, readFence, showVersion } from './own-messages.ts';
import { httpOnly, wire } from './wire.ts';

/** `T` as plain JSON: without branded types and `readonly`, because the types of zod schemas have neither. */
type Plain<T> = unknown extends T
  ? unknown
  : T extends JsonText<infer Value>
    ? Plain<Value>
    : T extends number
      ? [keyof T] extends [keyof number]
        ? T
        : number
      : T extends string | boolean | null | undefined
        ? T
        : T extends readonly (infer Item)[]
          ? Plain<Item>[]
          : { -readonly [Key in keyof T]: Plain<T[Key]> };

type Same<A, B> = (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;

interface Differs<Schema, Type> {
  readonly theSchemaIsOf: Schema;
  readonly theCodeAnswersWith: Type;
}

/**
 * Declares the schema of answers of type `T`. Compilation fails unless the schema and `T` have the same fields with the
 * same types.
 */
export const shows =
  <T>() =>
  <S extends z.ZodType>(
    schema: Same<Plain<z.input<S>>, Plain<T>> extends true ? S : Differs<Plain<z.input<S>>, Plain<T>>,
  ): S =>
    schema as S;

/** Answers may have more fields than the schema (`z.object`). Requests refuse unknown fields (`z.strictObject`). */
export const answer = <T extends z.ZodType>(description: string, schema: T) => ({
  200: { description, schema },
});

export const nothing = { 204: { description: 'Done.' } };

/** For an optional body without fields. */
export const emptyBody = z.strictObject({});

export const seesCluster = ['cluster:read', 'cluster:admin'] as const;

export const integer = (min: number, max: number) =>
  z.int(`must be a whole number from ${min} to ${max}`).min(min).max(max);

/**
 * How long a long-polling call waits. The default is shorter than the time after which proxies close a silent
 * connection.
 */
export const waitMs = { default: 25_000, max: 600_000 };
export const waitTimeout = integer(0, waitMs.max)
  .optional()
  .describe(`How long to wait. Default: ${waitMs.default}.`);

export const pageQuery = {
  limit: integer(1, 1000).optional(),
  cursor: z.string().optional().describe('The `nextCursor` of the previous page.'),
};

export const page = <T extends z.ZodType>(item: T) =>
  z.object({ items: z.array(item), nextCursor: z.string().optional() });

/** The paging parameters of a short list. Only HTTP has them; gRPC returns the whole list. */
export const shortPageQuery = z.strictObject({
  limit: httpOnly(pageQuery.limit.clone()),
  cursor: httpOnly(pageQuery.cursor.clone()),
});
export const shortPage = <T extends z.ZodType>(item: T) =>
  page(item).extend({ nextCursor: httpOnly(z.string().optional()) });

export const time = z.string().meta({ format: 'date-time' });

export const collectionParam = z.string().regex(/^[a-z][a-z0-9_]{0,47}$/);
export const nodeName = z.string().regex(/^[a-z][a-z0-9_-]{0,31}$/);
export const uuid = z
  .string()
  .regex(/^[0-9A-Fa-f]{8}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{12}$/);

/** Fields that select the items of a list. */
export const filters = {
  text: z.string().refine((text) => !text.includes('\0'), 'must be a string without the character NUL'),
  time: time.refine(isTime, timeRule),
  /** An invalid name is refused with `invalid_request`. */
  collection: z.string().superRefine(checkCollectionName).meta({ pattern: '^[a-z][a-z0-9_]{0,47}$' }),
};

export const named = z.object({ name: collectionParam });
export const inCollection = z.object({ collection: collectionParam });

export const ifMatch = z.object({
  'If-Match': z
    .string()
    .regex(/^(W\/)?"?\d{1,5}\.\d{1,19}"?$/)
    .optional()
    .describe('The version that the vector must have: `<origin>.<counter>`, as in `ETag`.'),
});

export const leaseHeader = z.object({
  Lease: wire(
    z
      .string()
      .regex(/^[^;]+;\s*[1-9]\d{0,14}\s*$/)
      .optional()
      .describe(
        '`<resource>;<epoch>`. The write fails with `fenced` unless the lease is held with this epoch.',
      ),
    { own: 'Fence', read: readFence },
  ),
});

export const staleMs = z
  .int()
  .optional()
  .describe(
    'Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this.',
  );

const codes = Object.keys(errorCodes) as [ErrorCode, ...ErrorCode[]];

const problemFields = {
  type: z.string(),
  title: z.string(),
  status: z.int(),
  code: z.enum(codes),
  detail: z.string(),
  hint: z.string(),
};

/** The error of a single item. The error of a request also has the request's id. */
export const itemProblem = z.object({ ...problemFields, staleMs }).meta({ id: 'ItemProblem' });
export const problem = z.object({ ...problemFields, requestId: z.string() }).meta({
  id: 'Problem',
  description: 'Some codes have additional fields, such as a receipt or the results of items.',
});

export const version = shows<VersionView>()(
  z
    .object({
      text: z.string().describe('The value for `ETag` and `If-Match`.'),
      origin: z.string(),
      counter: z.string(),
      hlc: z.string().nullable(),
      clock: z.record(z.string(), z.string()).nullable(),
    })
    .meta({ id: 'Version' }),
);
wire(version, { own: 'WrittenVersion', write: showVersion });

export const embedding = shows<EmbeddingView>()(
  z
    .union([
      z.array(z.number()),
      z.object({ dimension: z.int(), indices: z.array(z.int()), values: z.array(z.number()) }),
      z.string(),
    ])
    .meta({ id: 'Embedding', description: 'Numbers, a sparse vector, or a string of 0 and 1.' }),
);

export const sibling = shows<Sibling>()(
  z
    .object({
      conflictId: z.string(),
      embedding: embedding.nullable(),
      metadata: z.unknown(),
      version,
      deleted: z.literal(true).optional(),
    })
    .meta({ id: 'Sibling' }),
);

const progress = z
  .object({
    done: z.number(),
    total: z.number().nullable(),
    unit: z.string(),
    secondsLeft: z.int().optional().describe('Estimated from how fast it went lately, while the job runs.'),
    perSecond: z.number().optional().describe('How fast it went lately, in units per second.'),
  })
  .meta({ id: 'JobProgress' });
export const jobState = choice(jobStates).meta({ id: 'JobState' });

export const job = shows<JobView>()(
  z
    .object({
      id: z.string(),
      kind: z.string(),
      state: jobState,
      progress,
      home: z.string().describe('The node that stores the job.'),
      arguments: z.unknown(),
      cancelRequested: z.literal(true).optional(),
      result: z.unknown().optional().describe('Only if the state is done.'),
      error: z
        .object({ code: z.string(), detail: z.string() })
        .optional()
        .describe('The error that ended the job, or the temporary problem that it waits for.'),
      createdAt: time,
      updatedAt: time,
    })
    .meta({ id: 'Job' }),
);

/** For a job that a request has started, HTTP returns only these fields. gRPC returns the whole job. */
export const briefJob = wire(z.object({ id: z.string(), state: jobState, progress }), { as: job });

export const startedJob = wire(z.object({ job: briefJob }).meta({ id: 'StartedJob' }), {
  as: job,
  write: (started) => started.job,
});

export const accepted = {
  202: { description: 'A job has started. `location` is its address.', schema: startedJob },
};

export const embeddingInput = z
  .union([
    z.array(z.number()),
    z.strictObject({ base64: z.string().describe('Little-endian single-precision numbers.') }),
    z.strictObject({
      indices: z.array(z.int().min(0)),
      values: z.array(z.number()),
      dimension: z.int().min(1).optional(),
    }),
    z.string().regex(/^[01]*$/),
  ])
  .meta({
    id: 'EmbeddingInput',
    description: 'The vector type of the collection decides which of these forms is valid.',
  });

wire(embeddingInput, { own: 'Embedding', read: readEmbedding });

export const metadata = z.record(z.string(), z.unknown()).meta({ id: 'Metadata' });

/** Fields whose values are names of nodes, or contain them. Callers without `topology:read` do not get them. */
export const nodeFields: ReadonlySet<string> = new Set([
  'coordinator',
  'acks',
  'node',
  'nodes',
  'origin',
  'winnerOrigin',
  'stateOrigin',
  'home',
  'unreachable',
  // Fields of jobs. The arguments and the result of a job may contain node names.
  'arguments',
  'argumentsJson',
  'result',
  'resultJson',
]);

/** The default of `timeoutMs`. A put ends after about a third of it, so before proxies close a silent connection. */
export const documentTimeoutMs = 60_000;

export const linesType = 'application/x-ndjson';
