/**
 * Follows a page of the documents as a reader does: types each line that begins with `$ ` into a shell, in an empty
 * folder, and compares the output with the lines below the command. In those lines, `…` stands for any text, and lines
 * of the output may be left out.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import { once } from 'node:events';
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { testInstallation } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { manual } from './manual.ts';

interface Step {
  readonly command: string;
  readonly expected: string[];
}

function stepsOf(page: string): Step[] {
  const steps: Step[] = [];
  for (const [, block] of page.matchAll(/^```\n(\$ .*?)^```$/gms))
    for (const line of block!.replaceAll(/\\\n\s*/g, '').split('\n')) {
      if (line.startsWith('$ ')) steps.push({ command: line.slice(2), expected: [] });
      else if (line !== '') steps.at(-1)!.expected.push(line);
    }
  return steps;
}

/** Spaces do not count, because the width of a table's columns depends on its values. */
function shows(output: string, expected: readonly string[]): boolean {
  const plain = (text: string): string => text.trim().replaceAll(/[ \t]+/g, ' ');
  const lines = output.split('\n').map(plain);
  let next = 0;
  return expected.every((line) => {
    const parts = plain(line)
      .split(/ ?… ?/)
      .map((part) => part.replaceAll(/[.*+?^${}()|[\]\\]/g, '\\$&'));
    const pattern = new RegExp(`^${parts.join('.*')}$`);
    next = 1 + lines.findIndex((candidate, at) => at >= next && pattern.test(candidate));
    return next > 0;
  });
}

/** A reader repeats these commands until the cluster has caught up. They change nothing. */
const onlyReads =
  /^pgquorum (status|search|get|rows (count|list)|(conflicts|dead-letters) list|backup schedule$)|^psql .*"select /;
/** A command must exit with code 1 if, and only if, its output on the page has a line that matches this. */
const failure = /^(pgquorum: |degraded: |\w+ is not ready)/;

export interface Reader extends AsyncDisposable {
  readonly folder: string;
  /** Runs the commands up to the next one that starts with `upTo`, or all remaining ones. Returns the last output. */
  follow(upTo?: string): Promise<string>;
}

/** `places` maps texts of the page, such as host names, to their replacements. */
export async function readerOf(
  path: string,
  places: Readonly<Record<string, string>> = {},
  settings: Readonly<Record<string, string>> = {},
): Promise<Reader> {
  const page = Object.entries(places).reduce(
    (text, [theirs, ours]) => text.replaceAll(theirs, ours),
    manual(path),
  );
  const steps = stepsOf(page);
  const shell = new Shell((await testInstallation(18)).folder, settings);
  return {
    folder: shell.folder,
    async follow(upTo) {
      const count =
        upTo === undefined ? steps.length : 1 + steps.findIndex(({ command }) => command.startsWith(upTo));
      if (count === 0) throw new Error(`${path} has no further command ${upTo ?? ''}`);
      let output = '';
      for (const step of steps.splice(0, count)) output = await shell.check(step);
      return output;
    },
    [Symbol.asyncDispose]: () => shell.close(),
  };
}

/** Variables and functions last from one command to the next. `pgquorum up` runs in a second terminal. */
class Shell {
  readonly folder = mkdtempSync(join(tmpdir(), 'pgquorum-reader-'));
  readonly #env: NodeJS.ProcessEnv;
  #up: ChildProcess | undefined;

  constructor(postgresPrograms: string, settings: Readonly<Record<string, string>>) {
    chmodSync(this.folder, 0o755);
    const program = `#!/bin/sh\nexec '${process.execPath}' '${join(projectRoot, 'scripts/run.mjs')}' "$@"\n`;
    writeFileSync(join(this.folder, 'pgquorum'), program, { mode: 0o755 });
    writeFileSync(join(this.folder, '.shell'), '');
    const PATH = `${this.folder}:${process.env['PATH']}:${postgresPrograms}`;
    this.#env = cleanEnvironment({
      PATH,
      PGQUORUM_HTTP_PORT: '0',
      PGQUORUM_GRPC_PORT: '0',
      PGQUORUM_SQL_PORT: '0',
      ...settings,
    });
  }

  async check({ command, expected }: Step): Promise<string> {
    const wanted = expected.some((line) => failure.test(line)) ? 1 : 0;
    const attempt = async (): Promise<string> => {
      const { code, output } = await (/^pgquorum up\b/.test(command)
        ? this.#startUp(command)
        : this.#run(command));
      if (code === wanted && shows(output, expected)) return output;
      throw new Error(`$ ${command}\nended with ${code}:\n${output}\nThe page has:\n${expected.join('\n')}`);
    };
    if (!onlyReads.test(command)) return attempt();
    return eventually(command, attempt, { ...longWait, everyMs: 1000 });
  }

  #spawn(script: string): { child: ChildProcess; printed: { output: string } } {
    const child = spawn('bash', ['-c', `exec 2>&1; set -a -o pipefail; . ./.shell\n${script}`], {
      cwd: this.folder,
      env: this.#env,
      stdio: ['ignore', 'pipe', 'ignore'],
    });
    const printed = { output: '' };
    child.stdout.setEncoding('utf8').on('data', (part: string) => (printed.output += part));
    return { child, printed };
  }

  async #run(command: string): Promise<{ code: number | null; output: string }> {
    const { child, printed } = this.#spawn(`trap '{ export -p; declare -f; } > .shell' EXIT\n${command}`);
    const [code] = (await once(child, 'close')) as [number | null];
    return { code, ...printed };
  }

  async #startUp(command: string): Promise<{ code: number; output: string }> {
    const { child, printed } = this.#spawn(`exec ${command}`);
    this.#up = child;
    await eventually(
      'up is ready',
      () => child.exitCode !== null || printed.output.includes('pgquorum ready'),
      longWait,
    );
    return { code: child.exitCode ?? 0, ...printed };
  }

  async close(): Promise<void> {
    if (this.#up?.kill('SIGTERM') === true) await once(this.#up, 'exit');
    rmSync(this.folder, { recursive: true, force: true });
  }
}
