/**
 * The log of a process: JSON lines on stdout. Lines are written synchronously, so that the last line before a crash is
 * not lost. The log never contains secrets or rows. If nobody reads stdout any more, lines are dropped: the process
 * must continue, and must be able to end.
 */
import { writeSync } from 'node:fs';
import { pino, type Logger } from 'pino';
import type { Settings } from '../config/settings.ts';
import { activeSpan } from './tracing.ts';

export type { Logger };

/** Drivers put connection strings into their errors. The log must not contain the passwords in them. */
const passwordInUrl = /(postgres(?:ql)?:\/\/[^\s:/@]*):[^\s@]*@/g;
const withoutSecrets = (text: string): string => text.replaceAll(passwordInUrl, '$1:***@');

interface LoggedError {
  readonly type: string;
  readonly message: string;
  readonly code?: string;
  readonly stack?: string;
  readonly cause?: LoggedError;
}

/** An error with its causes. Only known fields are used, because the `detail` of a database error quotes the row. */
export function describeError(error: unknown, depth = 0): LoggedError {
  if (!(error instanceof Error)) return { type: typeof error, message: withoutSecrets(String(error)) };
  const { code } = error as { code?: unknown };
  return {
    type: error.name,
    message: withoutSecrets(error.message),
    ...(typeof code === 'string' ? { code } : {}),
    ...(error.stack === undefined ? {} : { stack: withoutSecrets(error.stack) }),
    ...(error.cause === undefined || depth > 4 ? {} : { cause: describeError(error.cause, depth + 1) }),
  };
}

export interface LoggerOptions {
  readonly app: string;
  readonly level: Settings['logLevel'];
  /** Where lines go instead of stdout. */
  readonly write?: (line: string) => void;
}

export function createLogger({ app, level, write }: LoggerOptions): Logger {
  const options = {
    level,
    base: { app, pid: process.pid },
    mixin: () => ({ traceId: activeSpan()?.traceId }),
    serializers: { err: (error: unknown) => describeError(error) },
  };
  return pino(options, { write: write ?? writeToStdout });
}

const stdout = 1;
const pauseMs = 5;
/** How long to wait for a slow reader of stdout before the line is dropped. */
const patienceMs = 1_000;
const pause = new Int32Array(new SharedArrayBuffer(4));

/**
 * This replaces pino's own stream. At the end of a process, that stream tries forever to write to a closed pipe, so the
 * process never ends. If the pipe is full, this function waits, but only for a limited time.
 */
function writeToStdout(line: string): void {
  let rest = Buffer.from(line);
  let patience = patienceMs / pauseMs;
  while (rest.length > 0) {
    try {
      rest = rest.subarray(writeSync(stdout, rest));
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'EAGAIN' || patience === 0) return;
      patience -= 1;
      Atomics.wait(pause, 0, 0, pauseMs);
    }
  }
}
