/** A psql that plays one step at a time, and returns what it has printed for that step. */
import { spawn, type ChildProcessWithoutNullStreams } from 'node:child_process';
import { once } from 'node:events';
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { answerOf, type Answer } from './answers.ts';
import type { Step } from './steps.ts';

const endMarker = 'the step has ended';
const quitMarker = 'the file skips itself';

export class Psql implements AsyncDisposable {
  /** The file has found that it is not meant for this server, for example for its encoding. */
  hasQuit = false;
  readonly #folder = mkdtempSync(join(tmpdir(), 'pgquorum-psql-'));
  readonly #start: () => ChildProcessWithoutNullStreams;
  #child: ChildProcessWithoutNullStreams | undefined;

  constructor({ pgBin, url, options }: { pgBin: string; url: string; options: string }) {
    mkdirSync(join(this.#folder, 'results'));
    const args = ['--no-psqlrc', '--no-align', '--set=VERBOSITY=verbose', '--set=SHOW_CONTEXT=always', url];
    // The time zone and the style of dates are those of pg_regress.
    const env = {
      PGTZ: 'America/Los_Angeles',
      PGDATESTYLE: 'Postgres, MDY',
      PGCLIENTENCODING: 'UTF8',
      PGOPTIONS: options,
    };
    this.#start = () => spawn(join(pgBin, 'psql'), args, { cwd: this.#folder, env });
  }

  /** If the session has ended, the next step gets a new one. */
  async play({ text, input = '' }: Step): Promise<Answer> {
    const child = (this.#child ??= this.#started());
    // psql forgets an open quote at the end of an included file. So a broken step cannot swallow the markers.
    const script = `${text.replace(/\\quit\b/, `\\echo ${quitMarker}`)}\n${input}`;
    writeFileSync(join(this.#folder, 'step'), script);
    const printing = Promise.all([untilMarker(child.stdout), untilMarker(child.stderr)]);
    child.stdin.write(`\\include step\n\\echo ${endMarker}\n\\warn ${endMarker}\n`);
    const [rows, messages] = await printing;
    if (child.stdout.readableEnded) this.#child = undefined;
    this.hasQuit ||= rows.includes(quitMarker);
    return answerOf(rows, messages);
  }

  #started(): ChildProcessWithoutNullStreams {
    const child = this.#start();
    child.stdin.on('error', () => undefined); // psql has ended, and the step's answer says why
    child.stdout.setEncoding('utf8');
    child.stderr.setEncoding('utf8');
    return child;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    const child = this.#child;
    if (child?.kill()) await once(child, 'exit');
    rmSync(this.#folder, { recursive: true, force: true });
  }
}

function untilMarker(stream: ChildProcessWithoutNullStreams['stdout']): Promise<string> {
  return new Promise((resolve) => {
    let printed = '';
    const end = (): void => {
      stream.off('data', read).off('end', end);
      resolve(printed.replace(`${endMarker}\n`, ''));
    };
    const read = (text: string): void => {
      printed += text;
      if (printed.endsWith(`${endMarker}\n`)) end();
    };
    if (stream.readableEnded) end();
    else stream.on('data', read).on('end', end);
  });
}
