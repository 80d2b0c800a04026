/**
 * Real nodes for tests. `startServers` starts servers for one test, which may stop, kill and restart them. This takes
 * about a second for three servers. `freshNodes` only creates databases on a server that tests share. Use it for tests
 * that do not touch the server itself, because it is cheaper.
 *
 * Use them directly only for what happens without a cluster. Other tests call `startCluster` of test/harness.
 */
import { mkdtempSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { chownTo, makeTraversableFolder, serverAccount } from '#local-cluster/account.ts';
import {
  grantOrigins,
  prepareDatabase,
  runtimeDatabase,
  runtimeRole,
  serverUrl,
  withClient,
} from '#local-cluster/database.pg.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { processesIn, signal } from '#local-cluster/process.ts';
import { PostgresServer, type ServerOptions, type StopMode } from '#local-cluster/server.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { Guard } from '#local-cluster/guard.ts';
import type { Installation } from '#local-cluster/installation.ts';
import { pgUpgrade } from './pg-upgrade.ts';
import {
  copyTemplate,
  templateFor,
  templateSettings,
  testInstallation,
  type Template,
  type TestMajor,
} from './template.pg.ts';
import { keepsFiles } from './variables.ts';

export interface ServersOptions {
  readonly count?: number;
  /** One major version for all servers, or one for each. */
  readonly major?: TestMajor | readonly TestMajor[];
  /** Server settings in addition to the default test settings. */
  readonly settings?: Readonly<Record<string, string>>;
  /** Returns environment variables for the server with this index, starting at 0. */
  readonly environment?: (place: number) => Readonly<Record<string, string>>;
  /**
   * True: the role of pgquorum may use replication origins, and may set session_replication_role. False: it may do
   * neither. By default it may use origins.
   */
  readonly originPrivileges?: boolean;
  /** Default: off. Without fsync, killing the server loses no data. Only a crash of the machine would. */
  readonly fsync?: boolean;
}

/** A database that is a node of a cluster. */
export interface TestNode {
  readonly name: string;
  readonly zone: string;
  readonly major: TestMajor;
  /** Connects as the role that pgquorum uses. */
  readonly url: string;
  /** Connects as the superuser, to the same database. */
  readonly superUrl: string;
}

export interface TestServer extends TestNode {
  readonly dataDir: string;
  readonly logFile: string;
  readonly port: number;
  readonly isRunning: boolean;
  stop(mode?: StopMode): Promise<void>;
  /** Starts on the same port as before. */
  start(): Promise<void>;
  restart(mode?: StopMode): Promise<void>;
  /** Kills the server and all its backends, like a crash. */
  kill9(): Promise<void>;
  /**
   * Runs pg_upgrade on the stopped server, so that its next start uses this version. If pg_upgrade fails, the server is
   * unchanged.
   */
  upgrade(major: TestMajor): Promise<void>;
  /** Freezes the server and all its backends, or lets them continue. */
  signal(signal: 'SIGSTOP' | 'SIGCONT'): void;
}

export interface Servers extends AsyncDisposable {
  readonly nodes: readonly TestServer[];
  readonly folder: string;
}

const guard = new Guard();

export async function startServers(options: ServersOptions = {}): Promise<Servers> {
  const folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-test-')));
  makeTraversableFolder(folder, serverAccount());
  if (serverAccount() !== undefined) chownTo(folder, serverAccount());
  const majors = majorsOf(options);
  const servers: Server[] = [];
  const dispose = async () => {
    await Promise.all(servers.map((server) => server.dispose()));
    if (!keepsFiles) rmSync(folder, { recursive: true, force: true });
  };
  try {
    const templates = [];
    for (const [place, major] of majors.entries()) templates.push(await templateFor(major, place));
    for (const [place, major] of majors.entries())
      servers.push(new Server({ folder, place, major, template: templates[place]!, options }));
    await Promise.all(servers.map((server) => server.create(options.originPrivileges)));
  } catch (cause) {
    await dispose();
    throw cause;
  }
  return { nodes: servers, folder, [Symbol.asyncDispose]: dispose };
}

export function majorsOf(options: { count?: number; major?: TestMajor | readonly TestMajor[] }): TestMajor[] {
  const { major = 18 } = options;
  if (typeof major !== 'number') return [...major];
  return Array.from({ length: options.count ?? 3 }, () => major);
}

class Server implements TestServer {
  readonly name: string;
  readonly zone: string;
  major: TestMajor;
  readonly dataDir: string;
  readonly logFile: string;
  readonly #template: Template;
  readonly #options: Omit<ServerOptions, 'installation'>;
  #server: PostgresServer;
  #port = 0;

  constructor(from: {
    folder: string;
    place: number;
    major: TestMajor;
    template: Template;
    options: ServersOptions;
  }) {
    const { folder, place, major, template, options } = from;
    this.name = `n${place + 1}`;
    this.zone = `z${place + 1}`;
    this.major = major;
    this.#template = template;
    this.dataDir = join(folder, this.name, 'data');
    this.logFile = join(folder, this.name, 'log');
    const settings = {
      ...templateSettings,
      ...(options.fsync === true ? { fsync: 'on' } : {}),
      ...options.settings,
    };
    this.#options = {
      account: template.account,
      dataDir: this.dataDir,
      logFile: this.logFile,
      settings,
      environment: options.environment?.(place),
    };
    this.#server = this.#guarded(template.installation);
  }

  #guarded(installation: Installation): PostgresServer {
    const server = new PostgresServer({ ...this.#options, installation });
    server.onSpawn((pid) => guard.add(pid, this.dataDir));
    server.onExit((_how, pid) => guard.remove(pid));
    return server;
  }

  async upgrade(major: TestMajor): Promise<void> {
    const from = await testInstallation(this.major);
    const to = await testInstallation(major);
    await pgUpgrade({ ...this.#options, from, to });
    this.major = major;
    this.#server = this.#guarded(to);
  }

  get port(): number {
    return this.#port;
  }

  get isRunning(): boolean {
    return this.#server.isRunning;
  }

  get url(): string {
    return serverUrl({
      role: runtimeRole,
      password: this.#template.rolePassword,
      port: this.#port,
      database: runtimeDatabase,
    });
  }

  get superUrl(): string {
    return serverUrl({
      role: 'postgres',
      password: this.#template.superPassword,
      port: this.#port,
      database: runtimeDatabase,
    });
  }

  async create(originPrivileges: boolean | undefined): Promise<void> {
    makeTraversableFolder(join(this.dataDir, '..'), this.#template.account);
    chownTo(join(this.dataDir, '..'), this.#template.account);
    await copyTemplate(this.#template, this.dataDir);
    for (let tries = 1; !this.isRunning; tries++) {
      [this.#port = 0] = await freePorts(1);
      try {
        await this.start();
      } catch (cause) {
        if (!isPortTaken(cause) || tries === 10) throw cause;
      }
    }
    if (originPrivileges === undefined)
      await withClient(this.superUrl, (client) => grantOrigins(client, runtimeRole));
    else if (originPrivileges)
      await prepareDatabase({
        superUrl: this.superUrl,
        rolePassword: this.#template.rolePassword,
        originPrivileges,
      });
  }

  async start(): Promise<void> {
    await this.#server.start(this.#port);
  }

  async stop(mode: StopMode = 'fast'): Promise<void> {
    await this.#server.stop(mode);
  }

  async restart(mode: StopMode = 'fast'): Promise<void> {
    await this.stop(mode);
    await this.start();
  }

  async kill9(): Promise<void> {
    await this.#server.kill9();
  }

  signal(name: 'SIGSTOP' | 'SIGCONT'): void {
    for (const { pid } of processesIn(realpathSync(this.dataDir))) signal(pid, name);
  }

  /** Stops in immediate mode. The data is not needed any more, so the server need not flush it. */
  async dispose(): Promise<void> {
    await this.#server.stop('immediate');
  }
}

export const isPortTaken = (cause: unknown) =>
  cause instanceof PgquorumError && cause.extra['portTaken'] === true;
