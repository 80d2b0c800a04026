import { createLogger, type Logger } from '#core/platform/observability/logger.ts';

export interface LogLine {
  readonly level: number;
  readonly msg: string;
  readonly [field: string]: unknown;
}

/** Returns a logger, and the lines that it has written. */
export function listeningLogger(): { logger: Logger; lines: LogLine[] } {
  const lines: LogLine[] = [];
  return {
    logger: createLogger({
      app: 'test',
      level: 'debug',
      write: (line) => void lines.push(JSON.parse(line) as LogLine),
    }),
    lines,
  };
}
