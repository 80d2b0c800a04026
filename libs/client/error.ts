/** The only error class of the client. It contains the gateway's answer, or the reason why there was none. */

/** The body of an error answer: `application/problem+json`. */
export interface Problem {
  readonly type: string;
  readonly title: string;
  readonly status: number;
  readonly code: string;
  readonly detail: string;
  readonly hint: string;
  readonly requestId?: string;
  /** With `vector_not_found`: the replica may lack the writes of this many milliseconds. */
  readonly staleMs?: number;
}

/** Codes of errors that the client itself reports, in addition to those of docs/reference/errors.md. */
export type LocalCode =
  /** There was no answer: the gateway cannot be reached, or the connection broke. */
  | 'connection_failed'
  /** The call's deadline has passed. */
  | 'deadline_exceeded'
  /** A lease was lost or released. This is the abort reason of `Lease.signal`. */
  | 'lease_lost'
  /** The answer did not come from a gateway. */
  | 'unexpected_answer';

export class PgquorumError extends Error {
  override readonly name: string = 'PgquorumError';
  /** Stable: a code of docs/reference/errors.md, or one of `LocalCode`. */
  readonly code: string;
  /** The HTTP status of the answer. 0 if there was none. */
  readonly status: number;
  readonly detail: string;
  readonly hint: string;
  readonly requestId: string | null;
  /** The whole body of the answer, for example with a receipt or the results of items. */
  readonly body: Readonly<Record<string, unknown>>;

  constructor(problem: {
    readonly code: string;
    readonly status: number;
    readonly detail: string;
    readonly hint?: string;
    readonly requestId?: string | null;
    readonly body?: Readonly<Record<string, unknown>>;
    readonly cause?: unknown;
  }) {
    super(
      `${problem.code}: ${problem.detail}`,
      problem.cause === undefined ? undefined : { cause: problem.cause },
    );
    this.code = problem.code;
    this.status = problem.status;
    this.detail = problem.detail;
    this.hint = problem.hint ?? '';
    this.requestId = problem.requestId ?? null;
    this.body = problem.body ?? {};
  }
}

export const localError = (code: LocalCode, detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError({ code, status: 0, detail, cause });

/** The error for a request that the client itself refuses, without sending it. */
export const invalidRequest = (detail: string, cause?: unknown): PgquorumError =>
  new PgquorumError({ code: 'invalid_request', status: 0, detail, cause });

/** Converts the body of an error answer. The answer may come from a gateway or from a proxy. */
export function answeredError(status: number, text: string, requestId: string | null): PgquorumError {
  try {
    const body = JSON.parse(text) as Partial<Problem> & Record<string, unknown>;
    if (typeof body.code === 'string')
      return new PgquorumError({
        code: body.code,
        status,
        detail: body.detail ?? '',
        hint: body.hint ?? '',
        requestId: body.requestId ?? requestId,
        body,
      });
  } catch {
    // not JSON, probably the answer of a proxy: handled below
  }
  return new PgquorumError({ code: 'unexpected_answer', status, detail: `status ${status}`, requestId });
}
