/**
 * The services that every command uses: the client for the gateway, output, prompts, and waiting for jobs. Commands
 * print only through this class, so that `--json` applies to all output and no control character reaches a terminal.
 * Results go to standard output, and everything else to standard error.
 */
import { once } from 'node:events';
import type { Settings } from '#core/platform/config/settings.ts';
import { parseLossless } from '#core/platform/requests/lossless-json.ts';
import { setTimer } from '#core/platform/runtime.ts';
import { dataFolderPaths } from '#local-cluster/data-folder.ts';
import { PgquorumClient, type Job, type StartedJob } from '../../client/index.ts';
import { CommandError, exitCodes, Finished, usageError } from './exit.ts';
import type { Given, globalOptions } from './options.ts';
import { eraseBar, Progress, Wait } from './progress.ts';
import { readClusterFile } from './cluster-file.ts';
import { colored, widthOfStream } from './terminal.ts';
import {
  durationText,
  forTerminal,
  jsonLine,
  oneLine,
  tableText,
  withoutPasswords,
  yellow,
  type Columns,
} from './text.ts';

export type FrameOptions = Given<typeof globalOptions> & {
  readonly yes?: boolean;
  readonly noWait?: boolean;
};

interface Page<Row> {
  readonly items: readonly Row[];
  readonly nextCursor?: string;
  readonly unreachable?: readonly string[];
}

/** The longest delay that a Node.js timer accepts. */
const foreverMs = 2 ** 31 - 1;

export class Cli {
  readonly options: FrameOptions;
  /** Aborts when `--timeout` expires. The requests of `client` use this signal. */
  readonly signal: AbortSignal;
  /** The job that the command waits for. */
  jobId: string | undefined;
  /** How long the command may clean up after `--timeout` has expired, before the process exits. */
  graceMs = 1000;
  readonly #readSettings: () => Settings;
  #settings: Settings | undefined;
  #client: PgquorumClient | undefined;

  constructor(options: FrameOptions, signal: AbortSignal, readSettings: () => Settings) {
    this.#readSettings = readSettings;
    this.options = options;
    this.signal = signal;
  }

  get settings(): Settings {
    return (this.#settings ??= this.#readSettings());
  }

  /**
   * The address of the gateway. It is the first of these that exists: `--url`, PGQUORUM_URL, the gateway of the running
   * embedded cluster, or 127.0.0.1 with the port from the settings.
   */
  get url(): string {
    const { url, dataDir, tlsCertFile, httpPort } = this.settings;
    const local = `${tlsCertFile === undefined ? 'http' : 'https'}://127.0.0.1:${httpPort}`;
    return this.options.url ?? url ?? readClusterFile(dataFolderPaths(dataDir).clusterFile)?.http ?? local;
  }

  /**
   * Whether the command may connect to the databases directly. False if their addresses are unknown, or if the user may
   * have named the gateway of a different cluster.
   */
  get hasDatabases(): boolean {
    const { url, nodes, discovery, dataDir } = this.settings;
    if (this.options.url !== undefined) return false;
    if ((nodes ?? discovery) !== undefined) return true;
    return url === undefined && readClusterFile(dataFolderPaths(dataDir).clusterFile) !== undefined;
  }

  /** Commands need not catch the errors of this client: main.ts reports them, with a hint and the right exit code. */
  get client(): PgquorumClient {
    return (this.#client ??= this.connect({ signal: this.signal }));
  }

  /** Creates another client for the same gateway, for example one that keeps working after `--timeout`. */
  connect(more: { readonly signal?: AbortSignal; readonly retries?: number } = {}): PgquorumClient {
    const { url } = this;
    if (!/^https?:\/\/[^@]+$/.test(url) || !URL.canParse(url))
      throw usageError(
        `${url} is not the address of a gateway`,
        'Write it as http://host:8080, without a user.',
      );
    const apiKey = this.options.apiKey ?? this.settings.apiKey;
    const deadline = this.options.timeout === undefined ? {} : { deadlineMs: foreverMs };
    return new PgquorumClient({
      url,
      apiKey,
      tenant: this.options.tenant,
      parseJson: parseLossless,
      fetch: this.#fetchAloud,
      ...deadline,
      ...more,
    });
  }

  readonly #fetchAloud: typeof fetch = async (url, request) => {
    using _ = this.waitingInTerminal(`the gateway: ${request?.method} ${new URL(url as string).pathname}`);
    return await fetch(url, request);
  };

  /** Says what the command waits for, if that takes long: `using wait = cli.waiting('the databases')`. */
  waiting(what: string): Wait {
    return new Wait((text) => this.note(`waiting for ${text}`)).begin(what);
  }

  /** For waits that tell a log nothing new, such as the wait for the one request of a command. */
  waitingInTerminal(what: string): Wait | undefined {
    return process.stderr.isTTY ? this.waiting(what) : undefined;
  }

  /** Returns a `Cli` with the same options, for the gateway of another cluster. */
  withGateway(url: string, signal: AbortSignal): Cli {
    return new Cli({ ...this.options, url, tenant: undefined }, signal, this.#readSettings);
  }

  /** Prints a result: `value` as one line of JSON with `--json`, otherwise `text`. */
  print(value: unknown, text: string): void {
    this.#write(value, () => text);
  }

  /** Prints one of many results, and waits for a slow reader. Without `text`, it always prints JSON. */
  async stream(value: unknown, text?: () => string): Promise<void> {
    if (!this.#write(value, text)) await once(process.stdout, 'drain', { signal: this.signal });
  }

  /** Like `stream`, but for a value that is already JSON text. */
  async streamJson(json: string): Promise<void> {
    if (!process.stdout.write(`${oneLine(json)}\n`))
      await once(process.stdout, 'drain', { signal: this.signal });
  }

  #write(value: unknown, text: (() => string) | undefined): boolean {
    const { stdout } = process;
    if (stdout.isTTY) eraseBar();
    const shown = this.options.json || text === undefined ? jsonLine(value) : `${colored(stdout, text())}\n`;
    return shown === '\n' || stdout.write(shown);
  }

  /** The text of a table that fits the terminal, or `empty` if there are no rows. */
  table<Row>(rows: readonly Row[], columns: Columns<Row>, empty = 'none'): string {
    return rows.length === 0 ? empty : tableText(rows, columns, widthOfStream(process.stdout));
  }

  /** Prints a page of a list as a table. Also reports unreachable nodes, and whether more pages follow. */
  list<Row>(page: Page<Row>, columns: Columns<Row>, empty: string): void {
    this.print(page, this.table(page.items, columns, empty));
    if (this.options.json) return;
    if (page.unreachable?.length) this.warn(`these nodes could not be asked: ${page.unreachable.join(', ')}`);
    if (page.nextCursor !== undefined)
      this.note(`There are more: raise --limit, or add --cursor ${page.nextCursor}`);
  }

  /** Prints a message for the user that is not the result. */
  note(text: string): void {
    this.#emit({ note: withoutPasswords(forTerminal(text, false)) }, text);
  }

  /** Warns if one of these answers comes from a stale replica. With `--json`, the answers show that themselves. */
  warnIfStale(...answers: readonly { readonly staleMs?: number }[]): void {
    const staleMs = Math.max(0, ...answers.map((answer) => answer.staleMs ?? 0));
    if (staleMs > 0 && !this.options.json)
      this.warn(`no fresh replica answered: this may lack the writes of the last ${durationText(staleMs)}`);
  }

  warn(text: string): void {
    this.#emit({ warning: withoutPasswords(text) }, `${yellow('warning:')} ${text}`);
  }

  #emit(value: object, text: string): void {
    const { stderr } = process;
    eraseBar();
    stderr.write(this.options.json ? jsonLine(value) : `${colored(stderr, withoutPasswords(text))}\n`);
  }

  /** Whether there is a person who can answer a question. */
  get canAsk(): boolean {
    return process.stdin.isTTY && process.stderr.isTTY && !this.options.json;
  }

  /** Returns if the user agrees or gave `--yes`, and throws otherwise. `effect` says what would be destroyed. */
  async confirm(effect: string): Promise<void> {
    if (this.options.yes === true) return;
    if (!this.canAsk) throw usageError(effect, 'Nothing was changed; add --yes to go on.');
    const { createInterface } = await import('node:readline/promises');
    this.note(effect);
    const lines = createInterface({ input: process.stdin, output: process.stderr });
    // Ctrl-C and Ctrl-D reject the promise, which counts as "no".
    const answer = await lines.question('Go on? [y/N] ', { signal: this.signal }).catch(() => '');
    lines.close();
    if (!/^y(es)?$/i.test(answer.trim()))
      throw new CommandError('declined', 'nothing was changed', { exitCode: exitCodes.usage });
  }

  /** A progress bar for work that the command does itself: `using bar = cli.progress('import')`. */
  progress(label: string): Progress {
    return new Progress(label, this.options.json);
  }

  /** Waits for the job that the command has started, and returns its result. With `--no-wait` the command ends here. */
  async follow<Result>(started: StartedJob, ofJob?: (job: Job) => Result): Promise<Result> {
    if (this.options.noWait !== true) return this.resultOf(started, ofJob);
    this.print(started, started.job.id);
    if (!this.options.json)
      this.note(`The job has started. To follow it: pgquorum jobs wait ${started.job.id}`);
    throw new Finished();
  }

  /**
   * Like `follow`, but waits even with `--no-wait`. Ctrl-C cancels the job, and a second Ctrl-C ends the command at
   * once. `ofJob` builds the result if the API key may not read the job's own result.
   */
  async resultOf<Result>({ job: { id } }: StartedJob, ofJob?: (job: Job) => Result): Promise<Result> {
    const cancel = (): void =>
      void this.client.jobs.cancel(id).then(
        () => this.note(`cancelling job ${id}`),
        (cause: Error) => this.note(`job ${id} goes on: ${cause.message}`),
      );
    using _ = this.onInterrupt(cancel);
    const job = await this.watch(id);
    const result = job.result ?? ofJob?.(job);
    if (result !== undefined) return result as Result;
    throw new CommandError(
      'permission_denied',
      `job ${id} is done, but its result needs a key with topology:read`,
    );
  }

  /**
   * Calls `react` at the first Ctrl-C. A later Ctrl-C ends the process. Signals within half a second count as one,
   * because npx forwards the signal, so one key press may arrive twice.
   */
  onInterrupt(react: () => void): Disposable {
    let isFirst = true;
    const dispose = (): void => void process.off('SIGINT', listener);
    const listener = (): void => {
      if (!isFirst) return;
      isFirst = false;
      setTimer(dispose, 500).unref();
      react();
    };
    process.on('SIGINT', listener);
    return { [Symbol.dispose]: dispose };
  }

  /** Shows the progress of a job until it is done. Throws if it fails. */
  async watch(id: string): Promise<Job> {
    let bar: Progress | undefined;
    let reason: string | undefined;
    const onProgress = ({ kind, state, progress, error }: Job): void => {
      if (state === 'waiting' && error !== undefined && error.detail !== reason)
        this.note(`will try again: ${(reason = error.detail)}`);
      (bar ??= this.progress(kind)).update(progress, state === 'running' ? undefined : state);
    };
    this.jobId = id;
    const job = await this.client.jobs
      .wait(id, { onProgress, deadlineMs: foreverMs, signal: this.signal })
      .finally(eraseBar);
    this.jobId = undefined;
    return job;
  }
}
