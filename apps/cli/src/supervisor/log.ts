/**
 * The log of a child process. All lines go to a file, and warnings and errors also to the terminal. When the file is
 * too large, it is renamed and a new one begins; one old file is kept. If the disk is full, lines are lost, but no
 * process stops.
 */
import { closeSync, existsSync, openSync, renameSync, statSync, writeSync } from 'node:fs';

const bytesMaxDefault = 16 * 1024 * 1024;

export class LogFile {
  readonly #path: string;
  readonly #print: (line: string) => void;
  readonly #bytesMax: number;
  #descriptor: number;
  #bytes = 0;
  #isFailing = false;

  constructor(
    path: string,
    {
      print,
      bytesMax = bytesMaxDefault,
    }: { readonly print: (line: string) => void; readonly bytesMax?: number },
  ) {
    this.#path = path;
    this.#print = print;
    this.#bytesMax = bytesMax;
    this.#descriptor = this.#open();
  }

  #open(): number {
    this.#bytes = existsSync(this.#path) ? statSync(this.#path).size : 0;
    if (this.#bytes > this.#bytesMax) {
      renameSync(this.#path, `${this.#path}.1`);
      this.#bytes = 0;
    }
    return openSync(this.#path, 'a', 0o600);
  }

  write(line: string): void {
    try {
      this.#bytes += writeSync(this.#descriptor, `${line}\n`);
      this.#isFailing = false;
      if (this.#bytes <= this.#bytesMax) return;
      const before = this.#descriptor;
      this.#descriptor = this.#open();
      closeSync(before);
    } catch (cause) {
      if (!this.#isFailing) this.#print(`${this.#path} cannot be written: ${(cause as Error).message}`);
      this.#isFailing = true;
    }
  }

  close(): void {
    closeSync(this.#descriptor);
  }
}

export interface LogEntry {
  readonly level: 'warning' | 'error';
  readonly text: string;
}

const warningLevel = 40;
const errorLevel = 50;

/**
 * Reads a line of a child's log: JSON from pino, or plain text such as a stack trace. Returns the text to show in the
 * terminal, or undefined if the line only belongs in the log file.
 */
export function readLogLine(line: string): LogEntry | undefined {
  if (!line.startsWith('{')) return line.trim() === '' ? undefined : { level: 'warning', text: line };
  let entry: { level?: unknown; msg?: unknown; code?: unknown; err?: { message?: unknown } };
  try {
    entry = JSON.parse(line) as typeof entry;
  } catch {
    return { level: 'warning', text: line }; // truncated, or not from pino
  }
  const { level } = entry;
  if (typeof level !== 'number' || level < warningLevel) return undefined;
  const message = [entry.msg, entry.err?.message].filter((part) => typeof part === 'string' && part !== '');
  return { level: level >= errorLevel ? 'error' : 'warning', text: [...new Set(message)].join(': ') || line };
}
