/** Turns whatever a command throws into a message with the next step, and an exit code. */
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { PgquorumError as ClientError } from '../../client/error.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { Cli } from './cli.ts';
import { CommandError, exitCodes } from './exit.ts';
import { eraseBar } from './progress.ts';
import { colored } from './terminal.ts';
import { closest, forTerminal, jsonLine, red, withoutPasswords } from './text.ts';

export interface Failure {
  readonly code: string;
  readonly detail: string;
  readonly hint: string;
  readonly exitCode: number;
  /** Further fields of the gateway's answer, such as a receipt. */
  readonly more?: Readonly<Record<string, unknown>>;
}

const lateCodes = new Set(['connection_failed', 'deadline_exceeded', 'timeout', 'consistency_not_met']);
export const exitCodeOf = (code: string): number =>
  lateCodes.has(code) ? exitCodes.notInTime : exitCodes.failed;

/**
 * The detail of a `_not_found` error often has only the name of the object, so this function appends "does not exist".
 */
export const sentenceOf = ({ code, detail }: Pick<Failure, 'code' | 'detail'>): string =>
  code.endsWith('_not_found') && /^(dead letter|\w+) (".*"|\S+)$/.test(detail)
    ? `${detail} does not exist`
    : detail;

export function failureOf(cause: unknown): Failure {
  if (cause instanceof CommandError)
    return {
      code: cause.code,
      detail: cause.message,
      hint: cause.hint,
      exitCode: cause.exitCode,
      more: cause.more,
    };
  if (cause instanceof ClientError) {
    const { code, hint, body } = cause;
    return { code, detail: sentenceOf(cause), hint, exitCode: exitCodeOf(code), more: body };
  }
  if (isPgquorumError(cause)) {
    const { code, detail, entry, extra } = cause;
    return { code, detail, hint: entry.hint, exitCode: exitCodeOf(code), more: extra };
  }
  const detail = cause instanceof Error ? cause.message || cause.name : String(cause);
  // A missing file and a missing socket both give ENOENT. Only the error for a file has a `path`.
  if (isConnectionError(cause) && !('path' in (cause as Error)))
    return {
      code: 'node_unreachable',
      detail: `a connection was lost while the command ran: ${detail}`,
      hint: 'pgquorum status shows whether a node is down. Repeat the command when all are up.',
      exitCode: exitCodes.failed,
    };
  const hint = 'NODE_DEBUG=pgquorum shows where this happened.';
  return { code: 'internal', detail, hint, exitCode: exitCodes.failed };
}

/** Whether the error means that the gateway has not answered at all. */
export const isUnanswered = (cause: unknown): boolean =>
  cause instanceof ClientError &&
  (cause.code === 'connection_failed' || (cause.code === 'deadline_exceeded' && isUnanswered(cause.cause)));

const namesShown = 8;

/** Replaces the hints of the API by hints for the command line. `words` are the arguments of the command. */
export async function explained(cause: unknown, cli: Cli, words: readonly string[]): Promise<Failure> {
  const failure = failureOf(cause);
  const { code } = failure;
  const goesOn = `The job goes on. To follow it: pgquorum jobs wait ${cli.jobId}`;
  const hasJob = cli.jobId !== undefined && failure.more?.['job'] === undefined;
  if (isUnanswered(cause)) {
    const detail = `no gateway answers at ${cli.url}${reasonOf(cause)}`;
    const hint = /UNABLE_TO_(VERIFY|GET_ISSUER)|SELF_SIGNED/.test(reasonOf(cause))
      ? 'The certificate of the gateway is not trusted. Set NODE_EXTRA_CA_CERTS to the file of its authority.'
      : 'Start a cluster with pgquorum up, or name a gateway with --url or PGQUORUM_URL.';
    return { ...failure, detail, hint: hasJob ? goesOn : hint };
  }
  if (hasJob && failure.exitCode === exitCodes.notInTime) return { ...failure, hint: goesOn };
  if (code === 'invalid_request' && !(cause instanceof CommandError)) return { ...failure, hint: '' };
  if (!(cause instanceof ClientError)) return failure;
  if (code === 'unexpected_answer')
    return { ...failure, hint: `${cli.url} does not answer like a gateway. Check --url or PGQUORUM_URL.` };
  if (cause.status === 401) return { ...failure, hint: 'Set PGQUORUM_API_KEY, or give --api-key @file.' };
  const [, kind] = /^(collection|node)_not_found$/.exec(code) ?? [];
  if (kind !== 'collection' && kind !== 'node') return failure;
  const names = await namesOf(kind, cli);
  if (names.length > 0 && names.length <= namesShown)
    return { ...failure, hint: `The ${kind}s are: ${names.join(', ')}` };
  const meant = words
    .filter((word) => failure.detail.split(/[^\w-]/).includes(word) && !names.includes(word))
    .flatMap((word) => closest(word, names) ?? [])[0];
  const lists = `pgquorum ${kind}s lists all.`;
  return { ...failure, hint: meant === undefined ? lists : `Did you mean ${meant}? ${lists}` };
}

/** Returns the code of the innermost cause of a `fetch` error, such as ECONNREFUSED or a certificate error. */
function reasonOf(cause: unknown): string {
  const { cause: inner, code } = cause as { cause?: unknown; code?: unknown };
  if (inner !== undefined) return reasonOf(inner);
  return typeof code === 'string' && !(cause instanceof ClientError) ? ` (${code})` : '';
}

/** The names of all collections or nodes, for suggestions. Empty if the gateway does not answer quickly. */
export async function namesOf(kind: 'collection' | 'node', cli: Cli): Promise<string[]> {
  const quickly = { deadlineMs: 5000, retries: 0 };
  try {
    return kind === 'node'
      ? (await cli.client.cluster.nodes(quickly)).map(({ id }) => id)
      : (await cli.client.collections.list(quickly)).map(({ name }) => name);
  } catch {
    return []; // a suggestion is not worth a second error
  }
}

export function printFailure({ code, detail, hint, more }: Failure, isJson: boolean): void {
  const { stderr } = process;
  eraseBar();
  const text = isJson
    ? jsonLine({ error: { ...more, code, detail: forTerminal(detail, false), hint } })
    : colored(stderr, `${red('pgquorum:')} ${detail}\n${hint === '' ? '' : `${hint}\n`}`);
  stderr.write(withoutPasswords(text));
}
