/**
 * Runs replicators and gateways as real processes, which a test may kill. They exit when the test process ends, because
 * their IPC channel closes. The command line program (`cli`) does not, so the test must give it a guard process.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import { appendFileSync } from 'node:fs';
import { on, once } from 'node:events';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import type { Feature } from '#host/feature.ts';

const node = process.execPath;
const tunedMain = join(projectRoot, 'dist/libs/testing/tuned-main.js');

type App = 'replicator' | 'gateway' | 'cli';

interface Build {
  /** Runs the program from the build in this folder, instead of the current build. */
  readonly root?: string | undefined;
  /** Default: all. The only other list for a child is the empty one, because its features are in its bundle. */
  readonly features?: readonly Feature[] | undefined;
}

interface Message {
  readonly kind: string;
  readonly http?: number;
  readonly grpc?: number;
  readonly sql?: number;
}

/**
 * The environment of this process without its pgquorum settings. Only settings for all test processes are kept, such as
 * delays.
 */
export function cleanEnvironment(own: Readonly<Record<string, string>>): NodeJS.ProcessEnv {
  const kept = Object.entries(process.env).filter(
    ([name]) => !/^PGQUORUM_(?!TEST_)/.test(name) && name !== 'NODE_OPTIONS',
  );
  return { ...Object.fromEntries(kept), PGQUORUM_PG_SOURCE: 'wheel', ...own };
}

export class AppProcess {
  readonly #app: App;
  readonly #env: Readonly<Record<string, string>>;
  readonly #logFile: string;
  #child: ChildProcess | null = null;
  #thawer: ChildProcess | undefined;
  #messages: Message[] = [];
  readonly #root: string;
  readonly #hasFeatures: boolean;

  constructor(
    app: App,
    env: Readonly<Record<string, string>>,
    logFile: string,
    { root = projectRoot, features }: Build = {},
  ) {
    if (features !== undefined && features.length > 0)
      throw new Error(
        'a child process has all features or none: run this program in the process of the test',
      );
    this.#hasFeatures = features === undefined;
    this.#app = app;
    this.#env = env;
    this.#logFile = logFile;
    this.#root = root;
  }

  get pid(): number | undefined {
    return this.#child?.pid;
  }

  get hasEnded(): boolean {
    return this.#child === null || this.#child.exitCode !== null || this.#child.signalCode !== null;
  }

  /** Starts the process. `more` is added to its environment this time only. */
  start(
    more: Readonly<Record<string, string>> = {},
    tuning: Partial<Tuning> = {},
    flags: readonly string[] = [],
  ): void {
    const folder = join(this.#root, `dist/apps/${this.#app}/src`);
    const mode = this.#hasFeatures ? [] : ['without-features'];
    const entry =
      Object.keys(tuning).length === 0 && this.#hasFeatures
        ? [join(folder, 'main.js')]
        : [tunedMain, join(folder, 'process.js'), JSON.stringify(tuning), ...mode];
    const args = this.#app === 'cli' ? ['up', ...flags] : [];
    const child = spawn(node, [...entry, ...args], {
      env: cleanEnvironment({ ...this.#env, ...more }),
      stdio: ['ignore', 'pipe', 'pipe', 'ipc'],
      detached: true, // see priority.ts
    });
    const log = (chunk: Buffer): void => appendFileSync(this.#logFile, chunk);
    child.stdout!.on('data', log);
    child.stderr!.on('data', log);
    child.on('message', (message) => this.#messages.push(message as { kind: string }));
    child.once('exit', () => this.#thawer?.kill('SIGKILL'));
    this.#child = child;
  }

  /** Throws if the process has ended on its own, because waiting for its work would be useless. */
  checkRunning(): void {
    const { exitCode } = this.#child!;
    if (exitCode !== null)
      throw new Error(`the ${this.#app} ended by itself with code ${exitCode}; see ${this.#logFile}`);
  }

  /** Waits for the message that the process sends when it is ready. Returns null if the process ends before that. */
  async started(): Promise<Message | null> {
    for (;;) {
      const found = this.#messages.find(({ kind }) => kind === 'listening' || kind === 'started');
      if (found !== undefined || this.hasEnded) return found ?? null;
      await Promise.race([once(this.#child!, 'message'), once(this.#child!, 'exit')]);
    }
  }

  /** The addresses on which a gateway listens. */
  async listening(): Promise<{ readonly http: string; readonly grpcPort: number }> {
    const found = await this.started();
    if (found === null) throw new Error(`the ${this.#app} ended before it listened; see ${this.#logFile}`);
    return { http: `http://127.0.0.1:${found.http!}`, grpcPort: found.grpc! };
  }

  /** Sends a message to the process, and returns its answer of the same kind. */
  async ask<Answer>(kind: string): Promise<Answer> {
    this.checkRunning();
    const messages = on(this.#child!, 'message', { close: ['exit'] });
    this.#child!.send({ kind });
    for await (const [message] of messages)
      if ((message as { kind: string }).kind === kind) return message as Answer;
    throw new Error(`the ${this.#app} ended before it answered; see ${this.#logFile}`);
  }

  /** Waits until the process has ended, and returns the signal that ended it. Null if it ended on its own. */
  async endedBy(): Promise<NodeJS.Signals | null> {
    const child = this.#child;
    if (child === null) throw new Error(`the ${this.#app} was not started`);
    if (child.exitCode === null && child.signalCode === null) await once(child, 'exit');
    this.#messages = [];
    return child.signalCode;
  }

  /** Freezes the process or lets it continue. */
  signal(signal: 'SIGSTOP' | 'SIGCONT'): void {
    const child = this.#child;
    if (child?.kill(signal) !== true) throw new Error(`the ${this.#app} is not running`);
    this.#thawer?.kill('SIGKILL');
    if (signal === 'SIGCONT') return;
    // A frozen child cannot notice that the test process has ended. This shell notices it, because its input closes,
    // and then lets the child continue.
    const script = `read -r _; kill -CONT ${child.pid}`;
    this.#thawer = spawn('sh', ['-c', script], { stdio: ['pipe', 'ignore', 'ignore'], detached: true });
  }

  async kill(signal: 'SIGKILL' | 'SIGTERM'): Promise<number | null> {
    const child = this.#child;
    if (child === null || child.exitCode !== null || child.signalCode !== null)
      return child?.exitCode ?? null;
    const gone = once(child, 'exit');
    child.kill(signal);
    await gone;
    this.#messages = [];
    return child.exitCode;
  }
}
