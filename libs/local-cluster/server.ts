/**
 * One Postgres server as a process: creates, starts and stops it, and finds it again after a crash. It never connects
 * to the server. `node.pg.ts` manages roles and databases.
 *
 * The server is started directly, not through pg_ctl, and leads its own process group. Ctrl-C in a terminal goes to the
 * whole foreground group, but the nodes must stop after the gateway and the replicators.
 */
import { spawn, type ChildProcess } from 'node:child_process';
import {
  chownSync,
  closeSync,
  existsSync,
  fstatSync,
  mkdirSync,
  openSync,
  readFileSync,
  realpathSync,
  renameSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { chownTo, type ServerAccount } from './account.ts';
import { serverEnvironment, type Installation } from './installation.ts';
import {
  identify,
  isRunning,
  processesIn,
  run,
  signal,
  waitForExit,
  type ProcessIdentity,
} from './process.ts';
import { localeFlags, renderSettings, settingsForMajor, type ServerSettings } from './server-settings.ts';

export type StopMode = 'smart' | 'fast' | 'immediate';
const stopSignals: Readonly<Record<StopMode, NodeJS.Signals>> = {
  smart: 'SIGTERM',
  fast: 'SIGINT',
  immediate: 'SIGQUIT',
};
const logBytesMax = 16 * 1024 * 1024;

export interface ServerOptions {
  readonly installation: Installation;
  readonly account: ServerAccount | undefined;
  readonly dataDir: string;
  readonly logFile: string;
  readonly settings: ServerSettings;
  /** Additional environment variables for the server. */
  readonly environment?: Readonly<Record<string, string>> | undefined;
}

export class PostgresServer {
  readonly dataDir: string;
  readonly #options: ServerOptions;
  readonly #spawnListeners = new Set<(pid: number) => void>();
  readonly #exitListeners = new Set<(how: string, pid: number) => void>();
  #child: ChildProcess | undefined;
  #identity: ProcessIdentity | undefined;
  #port: number | undefined;

  constructor(options: ServerOptions) {
    this.#options = options;
    this.dataDir = options.dataDir;
  }

  /** Throws if the server does not run. */
  get port(): number {
    if (this.#port === undefined)
      throw new PgquorumError('embedded_failed', `the server of ${this.dataDir} is not running`);
    return this.#port;
  }

  get isRunning(): boolean {
    return this.#child !== undefined;
  }

  get pid(): number | undefined {
    return this.#identity?.pid;
  }

  /** Called each time a server process was started, before it accepts connections. */
  onSpawn(listener: (pid: number) => void): void {
    this.#spawnListeners.add(listener);
  }

  /** Called each time the server process has ended, also after `stop`. `how` says how it ended. */
  onExit(listener: (how: string, pid: number) => void): void {
    this.#exitListeners.add(listener);
  }

  /** Creates the data folder with a superuser `postgres`. */
  async init(superuserPassword: string): Promise<void> {
    const { installation, account, dataDir } = this.#options;
    const parent = dirname(dataDir);
    const passwordFile = join(parent, `.${basename(dataDir)}.password`);
    mkdirSync(dataDir, { recursive: true, mode: 0o700 });
    chownTo(dataDir, account);
    try {
      writeFileSync(passwordFile, superuserPassword, { mode: 0o600 });
      chownTo(passwordFile, account);
      const flags = [
        '--username=postgres',
        `--pwfile=${passwordFile}`,
        '--auth=scram-sha-256',
        ...localeFlags(installation.major, process.platform),
        '--no-instructions',
        ...(this.#options.settings['fsync'] === 'off' ? ['--no-sync'] : []),
        `--pgdata=${dataDir}`,
      ];
      const answer = await run(join(installation.folder, 'initdb'), flags, {
        account,
        env: serverEnvironment(),
        cwd: parent,
      });
      if (answer.code !== 0)
        throw new PgquorumError('embedded_failed', `initdb in ${dataDir}: ${answer.stderr.trim()}`);
    } finally {
      rmSync(passwordFile, { force: true });
    }
    this.#write(
      'pg_hba.conf',
      'host all all 127.0.0.1/32 scram-sha-256\nhost replication all 127.0.0.1/32 scram-sha-256\n',
    );
    const conf = readFileSync(join(dataDir, 'postgresql.conf'), 'utf8');
    this.#write('postgresql.conf', `${conf}\ninclude_if_exists = 'pgquorum.conf'\n`);
  }

  /**
   * Starts the server on this port, and waits until it accepts connections. First ends a server that an earlier, killed
   * run has left in this data folder. Throws `embedded_failed` with `extra.portTaken` if another process has taken the
   * port.
   */
  async start(port: number, timeoutMs = 300_000): Promise<void> {
    const { installation, account, dataDir, logFile, settings } = this.#options;
    await this.endLeftover();
    const listen = { listen_addresses: '127.0.0.1', port: String(port) };
    this.#write(
      'pgquorum.conf',
      renderSettings({ ...settingsForMajor(settings, installation.major), ...listen }),
    );
    rotate(logFile);
    const log = openSync(logFile, 'a', 0o600);
    const logFrom = fstatSync(log).size;
    const child = spawn(join(installation.folder, 'postgres'), ['-D', dataDir], {
      detached: true,
      stdio: ['ignore', log, log],
      env: { ...serverEnvironment(), ...this.#options.environment },
      cwd: dirname(dataDir),
      uid: account?.uid,
      gid: account?.gid,
    });
    closeSync(log);
    this.#watch(child);
    await this.#waitUntilReady(child, {
      port,
      timeoutMs,
      log: () => readFileSync(logFile, 'utf8').slice(logFrom),
    });
    this.#port = port;
  }

  /** Stops the server. Returns false if `mode` was not enough and a stronger signal was needed. */
  async stop(mode: StopMode, timeoutMs = 60_000): Promise<boolean> {
    const order: StopMode[] =
      mode === 'smart'
        ? ['smart', 'fast', 'immediate']
        : mode === 'fast'
          ? ['fast', 'immediate']
          : ['immediate'];
    for (const step of order) {
      if (this.#child === undefined) return true;
      this.#child.kill(stopSignals[step]);
      if (await this.#ended(timeoutMs)) return step === mode;
    }
    await this.kill9();
    return false;
  }

  /** Kills the server and all its backends, like a power failure. No process can clean up. */
  async kill9(): Promise<void> {
    const child = this.#child;
    if (child === undefined) return;
    const everyone = processesIn(realpathSync(this.dataDir));
    child.kill('SIGKILL');
    for (const serverProcess of everyone) if (isRunning(serverProcess)) signal(serverProcess.pid, 'SIGKILL');
    await this.#ended(30_000);
    await Promise.all(everyone.map((serverProcess) => waitForExit(serverProcess, 30_000)));
  }

  /** Ends a server that an earlier run has left in this data folder. */
  async endLeftover(): Promise<void> {
    if (this.#child !== undefined)
      throw new PgquorumError('embedded_failed', `the server of ${this.dataDir} is already running`);
    await endServerIn(this.dataDir);
  }

  #write(name: string, content: string): void {
    const path = join(this.dataDir, name);
    writeFileSync(path, content, { mode: 0o600 });
    if (this.#options.account !== undefined)
      chownSync(path, this.#options.account.uid, this.#options.account.gid);
  }

  #watch(child: ChildProcess): void {
    this.#child = child;
    this.#identity = child.pid === undefined ? undefined : identify(child.pid);
    const ended = (how: string) => {
      if (this.#child !== child) return;
      this.#child = undefined;
      this.#identity = undefined;
      this.#port = undefined;
      for (const listener of this.#exitListeners) listener(how, child.pid ?? 0);
    };
    child.once('error', (cause) => ended(cause.message));
    child.once('exit', (code, by) => ended(by === null ? `code ${code}` : by));
    child.unref(); // a running server must not prevent this process from ending
    if (child.pid === undefined) return;
    for (const listener of this.#spawnListeners) listener(child.pid);
  }

  #ended(timeoutMs: number): Promise<boolean> {
    return until(() => this.#child === undefined, { everyMs: 5, withinMs: timeoutMs });
  }

  /**
   * Waits until the server is ready by reading postmaster.pid, as pg_ctl does. Line 1 is the pid, line 4 the port,
   * and line 8 the state.
   */
  async #waitUntilReady(
    child: ChildProcess,
    from: { port: number; timeoutMs: number; log: () => string },
  ): Promise<void> {
    const { port, timeoutMs, log } = from;
    const deadline = performance.now() + timeoutMs;
    const lock = join(this.dataDir, 'postmaster.pid');
    const isReady = async (): Promise<boolean> => {
      if (this.#child !== child) {
        const said = log();
        const portTaken = /could not bind|could not create any TCP\/IP sockets/.test(said);
        const lines = said.trim().split('\n').slice(-5).join(' | ');
        throw new PgquorumError('embedded_failed', `Postgres in ${this.dataDir} did not start: ${lines}`, {
          extra: { portTaken },
        });
      }
      const lines = readText(lock).split('\n');
      const isNew = lines[0] === String(child.pid);
      if (isNew && lines[3]?.trim() === String(port) && lines[7]?.trim() === 'ready') return true;
      if (performance.now() >= deadline) {
        await this.stop('fast');
        throw new PgquorumError(
          'embedded_failed',
          `Postgres in ${this.dataDir} was not ready after ${timeoutMs} ms; see ${this.#options.logFile}`,
        );
      }
      return false;
    };
    await until(isReady, { everyMs: 5 });
  }
}

/**
 * Ends a server that still runs in a data folder, and returns whether there was one. No other process is ever touched:
 * a process only counts if its working folder is the data folder, as for a postmaster and its backends.
 */
export async function endServerIn(dataDir: string): Promise<boolean> {
  const lock = join(dataDir, 'postmaster.pid');
  const locked = existsSync(lock) ? Number(readFileSync(lock, 'utf8').split('\n')[0]) : 0;
  const ours = processesIn(realpathSync(dataDir));
  const postmaster = ours.find((serverProcess) => serverProcess.pid === locked);
  if (postmaster !== undefined) {
    signal(postmaster.pid, 'SIGINT');
    if (!(await waitForExit(postmaster, 30_000))) signal(postmaster.pid, 'SIGQUIT');
  }
  // Backends notice soon that their postmaster was killed, and end. The data folder is not free before that.
  for (const serverProcess of ours) {
    if (!(await waitForExit(serverProcess, 10_000))) signal(serverProcess.pid, 'SIGKILL');
  }
  // The pid in a stale lock file may belong to another process by now. It may also belong to a zombie that nobody
  // collects, which is common in containers. Postgres would mistake either for a running server. Nobody uses the data
  // folder any more, so the lock is stale.
  if (locked > 1 && numberIsTaken(locked)) rmSync(lock, { force: true });
  return ours.length > 0;
}

function readText(path: string): string {
  try {
    return readFileSync(path, 'utf8');
  } catch {
    return ''; // not written yet
  }
}

function numberIsTaken(pid: number): boolean {
  try {
    process.kill(pid, 0);
    return true;
  } catch (cause) {
    return (cause as NodeJS.ErrnoException).code !== 'ESRCH';
  }
}

function rotate(logFile: string): void {
  if (existsSync(logFile) && statSync(logFile).size > logBytesMax) renameSync(logFile, `${logFile}.1`);
}
