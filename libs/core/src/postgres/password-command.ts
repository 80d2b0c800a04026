/** Runs PGQUORUM_PASSWORD_COMMAND for one login, and keeps its result. All connections share one run. */
import { spawn } from 'node:child_process';
import { monotonicMs, setTimer } from '../platform/runtime.ts';
import type { Login } from './password-file.ts';

/** An older result is renewed in the background. */
const freshMs = 60_000;
/** A login waits for the renewal of an older result. Azure's tool may print a token with five minutes left. */
const usableMs = 240_000;
/** The least time between two runs. */
const pauseMs = 2000;
const runMsMax = 20_000;
const outputBytesMax = 64 * 1024;

export class PasswordCommand {
  readonly #command: string;
  readonly #env: NodeJS.ProcessEnv;
  #result: { readonly password: string; readonly atMs: number } | null = null;
  #running: Promise<void> | null = null;
  #endedAtMs = -Infinity;
  #problem: string | null = null;

  constructor(command: string, { host, port, database, role }: Login, env: NodeJS.ProcessEnv) {
    this.#command = command;
    this.#env = { ...env, PGHOST: host, PGPORT: String(port), PGDATABASE: database, PGUSER: role };
  }

  /** Why the last run has failed. */
  get problem(): string | null {
    return this.#problem;
  }

  /** If the command fails, returns its last result, which the server may still accept. */
  async password(): Promise<string | undefined> {
    const ageMs = monotonicMs() - (this.#result?.atMs ?? -Infinity);
    if (ageMs > usableMs && (this.#result === null || this.#problem === null)) return this.renewed();
    if (ageMs > freshMs) void this.renewed();
    return this.#result?.password;
  }

  /** Runs the command, unless it has just run. Never rejects. */
  async renewed(): Promise<string | undefined> {
    if (monotonicMs() - this.#endedAtMs >= pauseMs) await (this.#running ??= this.#renew());
    return this.#result?.password;
  }

  async #renew(): Promise<void> {
    try {
      this.#result = { password: await run(this.#command, this.#env), atMs: monotonicMs() };
      this.#problem = null;
    } catch (cause) {
      this.#problem = `PGQUORUM_PASSWORD_COMMAND ${(cause as Error).message}`;
    }
    this.#endedAtMs = monotonicMs();
    this.#running = null;
  }
}

/** The errors quote no output, because callers of health see them. The command's messages go to standard error. */
async function run(command: string, env: NodeJS.ProcessEnv): Promise<string> {
  // The shell gets a process group of its own, so that its children can be ended too.
  const child = spawn(command, { shell: true, env, detached: true, stdio: ['ignore', 'pipe', 'inherit'] });
  const { promise, resolve, reject } = Promise.withResolvers<string>();
  const abandon = (why: string): void => {
    reject(new Error(why));
    child.stdout.destroy();
    try {
      process.kill(-child.pid!, 'SIGKILL');
    } catch {
      child.kill('SIGKILL'); // the group has just ended, or this system has no groups
    }
  };
  using _timer = setTimer(() => abandon(`has not ended within ${runMsMax / 1000} seconds`), runMsMax);
  let output = '';
  child.stdout.setEncoding('utf8').on('data', (text: string) => {
    output += text;
    if (output.length > outputBytesMax) abandon('prints too much');
  });
  child.on('error', ({ code }: NodeJS.ErrnoException) => reject(new Error(`cannot be started (${code})`)));
  child.on('close', (code, signal) => {
    const password = output.replace(/[\r\n]+$/, '');
    if (code !== 0) reject(new Error(`has ended with ${signal ?? `status ${code}`}`));
    else if (!/^[^\0\n]+$/.test(password)) reject(new Error('must print one line'));
    else resolve(password);
  });
  return await promise;
}
