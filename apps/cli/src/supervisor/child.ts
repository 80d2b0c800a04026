/**
 * Supervises one process of `up` (gateway, replicator, local model or Kafka).
 * - The process has its own process group, so that Ctrl-C in the terminal does not end it too early.
 * - If it ends unexpectedly, it is restarted. The pause before a restart grows while it keeps failing.
 * - When it must stop, it gets time to finish its work.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import { createInterface } from 'node:readline';
import { backoffMs } from '#core/platform/backoff.ts';
import { clearTimer, monotonicMs, setTimer, type Timer } from '#core/platform/runtime.ts';
import { replyTo, supervisedFlag, type AskSupervisor } from '#local-cluster/channel.ts';
import { LogFile, readLogLine, type LogEntry } from './log.ts';

const restartBackoff = { firstMs: 200, maxMs: 10_000 };
/** If a process has run for this long, the next failure counts as the first one again. */
const stableAfterMs = 60_000;

interface OtherProgram {
  readonly program: string;
  readonly cwd: string;
  /** Its exit code after an orderly stop. */
  readonly stoppedCode: number;
  /** Returns the entry if the user should see this line of its output. */
  readonly readLogLine: (line: string) => LogEntry | undefined;
}

export interface ChildOptions {
  readonly name: string;
  /** The script that Node runs, or another program. */
  readonly entry: string | OtherProgram;
  readonly args?: readonly string[];
  /** Called at every start, so that each start may use other ports. Default: the environment of this process. */
  readonly environment?: () => NodeJS.ProcessEnv | Promise<NodeJS.ProcessEnv>;
  readonly logFile: string;
  readonly print: (line: string) => void;
  /** Called when the process starts or ends. */
  readonly onChange: () => void;
  /** Handles the process's requests about the embedded nodes, such as to stop one. If unset, it cannot send any. */
  readonly onRequest?: AskSupervisor | undefined;
}

export class SupervisedChild {
  readonly name: string;
  readonly #options: ChildOptions;
  readonly #other: OtherProgram | undefined;
  #child: ChildProcess | undefined;
  #stopping = false;
  #failures = 0;
  #lastError = '';
  #retry: Timer | undefined;

  constructor(options: ChildOptions) {
    this.name = options.name;
    this.#options = options;
    this.#other = typeof options.entry === 'string' ? undefined : options.entry;
  }

  get pid(): number | undefined {
    return this.#child?.pid;
  }

  /** How many times in a row the process has crashed. A run of `stableAfterMs` or longer restarts the count. */
  get failures(): number {
    return this.#failures;
  }

  /** The last warning or error in the log of the process. */
  get lastError(): string {
    return this.#lastError;
  }

  async start(): Promise<void> {
    const { entry, args = [], environment, logFile, print, onChange, onRequest } = this.#options;
    const env = await environment?.();
    if (this.#stopping) return;
    const log = new LogFile(logFile, { print });
    const startedAt = monotonicMs();
    const [program, ...script] = typeof entry === 'string' ? [process.execPath, entry] : [entry.program];
    const child = spawn(program, [...script, ...args, ...(onRequest ? [supervisedFlag] : [])], {
      env,
      cwd: this.#other?.cwd,
      stdio: ['ignore', 'pipe', 'pipe', onRequest === undefined ? 'ignore' : 'ipc'],
      detached: true,
    });
    this.#child = child;
    for (const stream of [child.stdout!, child.stderr!]) {
      createInterface({ input: stream }).on('line', (line) => this.#onLine(line, log));
    }
    const answer = async (message: unknown): Promise<void> => {
      const reply = await replyTo(message, onRequest!);
      // Ignores a failed send: if the process has ended meanwhile, nobody waits for the reply.
      if (reply !== undefined) child.send(reply, () => undefined);
    };
    child.on('message', (message) => void answer(message));
    let ended = false;
    const end = (how: string) => {
      if (ended) return;
      ended = true;
      log.close();
      this.#child = undefined;
      onChange();
      this.#ended(how, monotonicMs() - startedAt);
    };
    child.once('error', (cause) => end(cause.message));
    child.once('close', (code, by) => end(by === null ? `code ${code}` : by));
    onChange();
  }

  /**
   * Sends SIGTERM, and SIGKILL after `timeoutMs`. Returns whether the process ended in good order.
   */
  async stop(timeoutMs: number): Promise<boolean> {
    this.#stopping = true;
    clearTimer(this.#retry);
    const child = this.#child;
    if (child === undefined) return true;
    return new Promise((resolve) => {
      let clean = true;
      const timer = setTimer(() => {
        clean = false;
        child.kill('SIGKILL');
      }, timeoutMs);
      child.once('close', (code) => {
        clearTimer(timer);
        resolve(clean && (code === 0 || code === this.#other?.stoppedCode));
      });
      child.kill('SIGTERM');
    });
  }

  #onLine(line: string, log: LogFile): void {
    log.write(line);
    const entry = (this.#other?.readLogLine ?? readLogLine)(line);
    if (entry === undefined) return;
    this.#lastError = entry.text;
    this.#options.print(`${this.name} ${entry.level}: ${entry.text}`);
  }

  #ended(how: string, livedMs: number): void {
    if (this.#stopping) return;
    this.#failures = livedMs >= stableAfterMs ? 1 : this.#failures + 1;
    const waitMs = backoffMs(restartBackoff, this.#failures - 1);
    this.#options.print(
      `${this.name} ended unexpectedly (${how}) and will be restarted in ${waitMs} ms; see ${this.#options.logFile}`,
    );
    this.#retry = setTimer(() => {
      this.start().catch((cause: unknown) => this.#ended((cause as Error).message, 0));
    }, waitMs);
  }
}
