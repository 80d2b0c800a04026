/** The only error class. `detail` can be shown to users: it never contains row data, secrets or connection strings. */
import { type CodeEntry, errorCodes, type ErrorCode } from './codes.ts';

export class PgquorumError extends Error {
  override readonly name = 'PgquorumError';
  readonly code: ErrorCode;
  readonly detail: string;
  /** Fields that the answer has in addition to the standard ones, for example a receipt. */
  readonly extra: Readonly<Record<string, unknown>>;

  constructor(
    code: ErrorCode,
    detail: string,
    options: { cause?: unknown; extra?: Record<string, unknown> } = {},
  ) {
    super(`${code}: ${detail}`, options.cause === undefined ? undefined : { cause: options.cause });
    this.code = code;
    this.detail = detail;
    this.extra = options.extra ?? {};
  }

  get entry(): CodeEntry {
    return errorCodes[this.code];
  }
}

export const isPgquorumError = (value: unknown): value is PgquorumError => value instanceof PgquorumError;

/** Whether this is an error of pgquorum with one of these codes. */
export const hasCode = <Code extends ErrorCode>(
  error: unknown,
  ...codes: readonly Code[]
): error is PgquorumError & { readonly code: Code } =>
  isPgquorumError(error) && (codes as readonly ErrorCode[]).includes(error.code);

/** Whether this is an error of pgquorum whose entry in codes.ts says that a retry may succeed. */
export const hasRetryCode = (
  error: unknown,
): error is PgquorumError & { readonly entry: { readonly retry: true } } =>
  isPgquorumError(error) && error.entry.retry;

/**
 * For the default branch of a switch over a union. The code does not compile if a case is missing. If an unexpected
 * value still gets here at run time, this throws.
 */
export function unreachable(value: never): never {
  throw new PgquorumError('invariant_broken', `unexpected value ${JSON.stringify(value)}`);
}
