/**
 * The type of an operation's declaration. The route, the gRPC method and its messages, the OpenAPI document, the
 * rights, the audit log, the method of the client and the reference page all follow from it.
 * docs/internals/operations.md explains how to add an operation.
 */
import type { z } from 'zod';
import type { JobView } from '#core/jobs/job.ts';
import type { Capability } from '#core/platform/access/rights.ts';

export interface Answer {
  readonly description: string;
  readonly schema?: z.ZodType;
  /** Default: JSON. */
  readonly type?: string;
}

export interface Declaration {
  readonly summary: string;
  /** The page that explains the subject, below docs/. */
  readonly guide?: string;

  /** Parameters of the path have the form `{name}`. */
  readonly http: `${'GET' | 'PUT' | 'POST' | 'PATCH' | 'DELETE'} /${string}`;
  /** `<service>/<method>`. Left out if the operation is served by HTTP only. */
  readonly rpc?: `${string}/${string}`;
  /** The names of hand-written gRPC messages, for hot paths and streams. A name may begin with `stream `. */
  readonly ownMessages?: { readonly request: string; readonly response: string; readonly comment?: string };
  /**
   * If set, the gRPC request message nests the body in a field of this name. Otherwise the fields of the body are at
   * the top level, beside the parameters.
   */
  readonly bodyField?: string;
  /**
   * The operation's name in the clients, as `<group>.<method>`. The method is generated, except with `byHand`. With
   * `itemsOf`, the method asks for the whole list and returns its items.
   */
  readonly client: string | { readonly itemsOf: string } | { readonly byHand: string } | null;
  /**
   * AI agents get the operation as this MCP tool. `usage` is appended to the summary in the tool's description, and
   * gives hints that an agent cannot find elsewhere.
   */
  readonly tool?: { readonly name: string; readonly usage?: string };
  /** Whether a second call has no further effect, so that clients may retry. Default: only for GET. */
  readonly repeatable?: boolean;

  /** The caller needs one of these capabilities. */
  readonly needs: readonly Capability[] | 'any key' | 'no key';
  /**
   * If set, the caller needs the capability only on one collection. The value is the parameter of the path or the query
   * that names this collection. With `conflict`, the parameter `id` names a conflict record, and the record names the
   * collection. The parameter may be an alias, unless `on` is `name` and the call changes the collection itself.
   */
  readonly on?: 'collection' | 'name' | 'conflict';
  /**
   * The capability on any one collection is enough. Use this if the id in the request cannot be guessed, or if the
   * method checks the rights on the actual collection.
   */
  readonly anywhere?: true;
  /**
   * A caller that acts as a tenant may call this. The method must then use and show only that tenant's rows
   * (docs/internals/operations.md). All other operations that need an API key refuse such a caller.
   */
  readonly tenants?: true;
  /** The call makes no sense without the names of nodes, so the caller also needs `topology:read`. */
  readonly topology?: true;
  /**
   * The call changes the rows that pass a filter. A field name that occurs twice in one object of its body is refused,
   * because the filter would lose a condition.
   */
  readonly writesByFilter?: true;
  /** The audit log shows the call under this action, with these fields of the request. */
  readonly audit?: {
    readonly action: string;
    readonly fields: readonly string[];
    /** Only calls that have one of these fields are logged. */
    readonly onlyWith?: readonly string[];
    /**
     * Picks the parts of a body or a message that each get an entry in the audit log. The call as a whole then gets no
     * entry.
     */
    readonly each?: (request: Readonly<Record<string, unknown>>) => readonly object[];
  };
  /**
   * The call lasts as long as the caller wants. It bypasses the admission queue, so its method must limit such calls
   * itself.
   */
  readonly stream?: true;
  /**
   * If the request names a lease, the call fails with `fenced` unless that lease is still held. Plain writes of vectors
   * make the same check, but do not need this flag.
   */
  readonly fenced?: true;
  /**
   * The call belongs to the open transaction that its parameter `transaction` names. Other requests may wait for the
   * locks of that transaction, so the call does not wait behind them in the admission queue. If a call with `continues`
   * is refused for any reason, the transaction is rolled back.
   */
  readonly inTransaction?: 'continues' | 'ends';

  readonly params?: z.ZodObject;
  readonly query?: z.ZodObject;
  readonly headers?: z.ZodObject;
  readonly body?: z.ZodObject;
  /** Default: JSON. */
  readonly bodyType?: string;
  /** A limit on the size of the body that is lower than PGQUORUM_BODY_BYTES_MAX. */
  readonly bodyBytesMax?: number;
  /** If not set, the body is required. */
  readonly bodyOptional?: true;
  /**
   * The successful answers, by HTTP status. A result with a `job` is answered with 202. Errors have the same form in
   * all operations and are not listed.
   */
  readonly answers: Readonly<Record<number, Answer>>;
  /** The schema of the method's return value. Set it only if that value is not one of the answers. */
  readonly result?: z.ZodType;
  /** Converts the method's return value (see `result`) to the HTTP status and body. */
  readonly toHttp?: (result: never) => readonly [status: number, body: unknown];
}

/** These fields are not written by hand. `operations` derives them from the declaration, its key and the tag. */
export interface Derived {
  /** The `operationId` in OpenAPI, and the key in `api` (catalog.ts). */
  readonly id: string;
  readonly tag: string;
  readonly method: 'get' | 'put' | 'post' | 'patch' | 'delete';
  readonly path: string;
}

export type Operation = Declaration & Derived;

/** Declares operations. Their keys are their ids. `tag` groups them in the OpenAPI document and the reference. */
export function operations<const T extends Record<string, Declaration>>(
  tag: string,
  declarations: T,
): { readonly [Id in keyof T]: T[Id] & Derived } {
  const entries = Object.entries(declarations).map(([id, declaration]) => {
    const [method, path] = declaration.http.split(' ');
    return [id, { ...declaration, id, tag, method: method!.toLowerCase(), path }];
  });
  return Object.fromEntries(entries);
}

/**
 * Whether the operation refuses a request that names a lease. A write that cannot check a lease refuses such a request,
 * because the caller would otherwise think that the lease was checked.
 */
export const refusesLease = ({ audit, fenced, tag, method }: Operation): boolean =>
  ((audit !== undefined && method !== 'get') || tag === 'transactions') && fenced !== true;

/** The name of a header in the input of a method, and in messages: `If-Match` becomes `ifMatch`. */
export const fieldOfHeader = (header: string): string =>
  header.toLowerCase().replaceAll(/-(.)/g, (_, letter: string) => letter.toUpperCase());

type FieldOfHeader<Header> = Header extends `${infer First}-${infer Rest}`
  ? `${Lowercase<First>}${Rest}`
  : Lowercase<Header & string>;

type Part<T, Key extends string> = T extends { readonly [Name in Key]: z.ZodType }
  ? keyof z.output<T[Key]> extends never
    ? unknown
    : string extends keyof z.output<T[Key]>
      ? unknown
      : z.output<T[Key]>
  : unknown;

/** The parameters, the headers and the fields of the body, in one object. */
export type InputOf<T> = Part<T, 'params'> &
  Part<T, 'query'> &
  Part<T, 'body'> & {
    readonly [Header in keyof Part<T, 'headers'> as FieldOfHeader<Header>]?: string;
  };

/**
 * Gives every field `job` the type `JobView`, because a method returns the whole job. HTTP then sends only some of its
 * fields (`briefJob`), and gRPC sends all.
 */
type Returned<T> = unknown extends T
  ? unknown
  : T extends readonly (infer Item)[]
    ? readonly Returned<Item>[]
    : T extends object
      ? { readonly [Key in keyof T]: Key extends 'job' ? JobView : Returned<T[Key]> }
      : T;

type BodyOf<A> = A extends { readonly schema: z.ZodType } ? Returned<z.output<A['schema']>> : void;

export type ResultOf<T extends Declaration> = T extends { readonly result: z.ZodType }
  ? Returned<z.output<T['result']>>
  : BodyOf<T['answers'][keyof T['answers']]>;
