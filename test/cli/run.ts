/** Runs the built `pgquorum` command, with pipes or under a pseudo-terminal. */
import { spawn, type ChildProcessWithoutNullStreams } from 'node:child_process';
import { once } from 'node:events';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { shellWord } from '#core/platform/errors/actions.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { cleanEnvironment } from '../harness/processes.ts';

export const program = [process.execPath, join(projectRoot, 'dist/apps/cli/src/main.js')] as const;

export interface RunOptions {
  /** The only settings that the command gets, such as PGQUORUM_URL. */
  readonly env?: Readonly<Record<string, string>>;
  readonly cwd?: string;
  /** The content of standard input. */
  readonly input?: string;
  /** Runs the command in a terminal of this width. Then `stdout` has all output, and `child.stdin` is the keyboard. */
  readonly columns?: number;
}

export interface Ended {
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

export interface Running extends Disposable {
  readonly child: ChildProcessWithoutNullStreams;
  /** The output so far. */
  readonly printed: { stdout: string; stderr: string };
  readonly ended: Promise<Ended>;
}

export function startCli(
  args: readonly string[],
  { env = {}, cwd = tmpdir(), input, columns }: RunOptions = {},
): Running {
  const words = [...program, ...args];
  const line = `stty cols ${columns} rows 24; exec ${words.map(shellWord).join(' ')}`;
  const inTerminal =
    process.platform === 'linux' ? ['-qefc', line, '/dev/null'] : ['-q', '/dev/null', 'sh', '-c', line];
  const [file, ...rest] = columns === undefined ? words : ['script', ...inTerminal];
  const plain = {
    CI: undefined,
    NO_COLOR: undefined,
    FORCE_COLOR: undefined,
    TERM: 'xterm-256color',
    SHELL: '/bin/sh',
  };
  const child = spawn(file!, rest, { cwd, env: { ...cleanEnvironment({}), ...plain, ...env } });
  const printed = { stdout: '', stderr: '' };
  for (const name of ['stdout', 'stderr'] as const)
    child[name].setEncoding('utf8').on('data', (part: string) => (printed[name] += part));
  // The command may end without reading its input.
  child.stdin.on('error', () => undefined);
  if (columns === undefined) child.stdin.end(input);
  const ended = once(child, 'close').then(([code]) => ({ code: code as number | null, ...printed }));
  return { child, printed, ended, [Symbol.dispose]: () => void child.kill('SIGKILL') };
}

export const runCli = (args: readonly string[], options?: RunOptions): Promise<Ended> =>
  startCli(args, options).ended;

/** Runs the command with `--json`, and returns its result. Throws if it fails. */
export async function jsonOfCli<Result>(args: readonly string[], options?: RunOptions): Promise<Result> {
  const { code, stdout, stderr } = await runCli(['--json', ...args], options);
  if (code !== 0) throw new Error(`pgquorum ${args.join(' ')} ended with ${code}: ${stderr}${stdout}`);
  return JSON.parse(stdout) as Result;
}
