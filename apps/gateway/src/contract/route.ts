/**
 * Describes requests and answers by schemas, from which the OpenAPI document is made. `shows` ties the schema of an
 * answer to the type that the code returns, so that one cannot change without the other. Tests send every declared
 * field of the requests, and compare every answer with the document.
 */
import { z } from 'zod';
import type { JsonText } from '#core/platform/requests/json-text.ts';

export interface AnswerContract {
  readonly description: string;
  readonly schema?: z.ZodType;
  /** Default: JSON. */
  readonly type?: string;
}

export interface RouteContract {
  readonly method: 'get' | 'put' | 'post' | 'patch' | 'delete';
  /** Parameters have the form `{name}`. */
  readonly path: string;
  /** The name of the method in generated clients. */
  readonly id: string;
  readonly tag: string;
  readonly summary: string;
  readonly params?: z.ZodObject;
  readonly query?: z.ZodObject;
  readonly headers?: z.ZodObject;
  readonly body?: z.ZodType;
  /** Default: JSON. */
  readonly bodyType?: string;
  /** If not set, the body is required. */
  readonly bodyOptional?: true;
  /** By status. Errors are the same for all routes and are not listed. */
  readonly answers: Readonly<Record<number, AnswerContract>>;
}

/** The type as JSON has it: without brands and `readonly`, which schemas do not have. */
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
 * Declares the schema of answers of type `T`. Does not compile if a field is missing on either side or has another
 * type.
 */
export const shows =
  <T>() =>
  <S extends z.ZodType>(
    schema: Same<Plain<z.input<S>>, Plain<T>> extends true ? S : Differs<Plain<z.input<S>>, Plain<T>>,
  ): S =>
    schema as S;

/** Answers may have more fields than the schema (`z.object`). Requests refuse unknown fields (`z.strictObject`). */
export const answer = (description: string, schema: z.ZodType): Record<200, AnswerContract> => ({
  200: { description, schema },
});

export const nothing: Readonly<Record<204, AnswerContract>> = { 204: { description: 'Done.' } };

/** For an optional body without fields. */
export const emptyBody = z.strictObject({});

export const integer = (min: number, max: number) => z.int().min(min).max(max);

export const pageQuery = {
  limit: integer(1, 1000).optional(),
  cursor: z.string().optional().describe('The `nextCursor` of the previous page.'),
};

export const page = <T extends z.ZodType>(item: T) =>
  z.object({ items: z.array(item), nextCursor: z.string().optional() });

export const time = z.string().meta({ format: 'date-time' });

export const collectionParam = z.string().regex(/^[a-z][a-z0-9_]{0,47}$/);
export const nodeName = z.string().regex(/^[a-z][a-z0-9_-]{0,31}$/);
export const uuid = z
  .string()
  .regex(/^[0-9A-Fa-f]{8}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{4}-[0-9A-Fa-f]{12}$/);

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
  Lease: z
    .string()
    .regex(/^[^;]+;\s*[1-9]\d{0,14}\s*$/)
    .optional()
    .describe(
      '`<resource>;<epoch>`. The write fails with `fenced` unless the lease is held with this epoch.',
    ),
});
