/**
 * One embedded node, from its creation on. The node keeps its port if the port is still free, gets pgquorum's role and
 * database, and can restart after a crash. Its folder contains `data/`, `secrets.json` and `port`. The folder is
 * created under another name and then renamed, so it is either complete or does not exist.
 */
import { randomBytes } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import { retry } from '#core/platform/loops.ts';
import { makeTraversableFolder, type ServerAccount } from './account.ts';
import {
  allowSchemaChanges,
  prepareDatabase,
  runtimeDatabase,
  runtimeRole,
  serverUrl,
} from './database.pg.ts';
import type { Installation } from './installation.ts';
import { freePorts, isPortFree } from './ports.ts';
import { embeddedServerSettings, type ServerSettings } from './server-settings.ts';
import { PostgresServer, type StopMode } from './server.ts';

export interface NodeOptions {
  readonly name: string;
  readonly zone: string;
  /** Contains one folder per node. */
  readonly nodesFolder: string;
  readonly logFile: string;
  readonly installation: Installation;
  readonly account: ServerAccount | undefined;
  /** The default is the settings of the embedded cluster. */
  readonly settings?: ServerSettings | undefined;
}

interface Secrets {
  readonly superPassword: string;
  readonly rolePassword: string;
  /** Whether the role, the database and the extension exist. */
  readonly prepared: boolean;
}

/** The major version of a node's data. Undefined if it has no data yet. */
export function majorOfData(nodesFolder: string, name: string): number | undefined {
  const file = join(nodesFolder, name, 'data', 'PG_VERSION');
  return existsSync(file) ? Number(readFileSync(file, 'utf8').trim()) : undefined;
}

/** The role has one password on all nodes of a folder, because the SQL port logs in on whichever is the writer. */
function sharedPassword(nodesFolder: string): string {
  const file = join(nodesFolder, 'password');
  if (!existsSync(file)) {
    writeFileSync(`${file}.new`, randomBytes(16).toString('hex'), { mode: 0o600, flush: true });
    renameSync(`${file}.new`, file);
  }
  return readFileSync(file, 'utf8');
}

export class EmbeddedNode {
  readonly name: string;
  readonly zone: string;
  readonly server: PostgresServer;
  readonly #options: NodeOptions;
  readonly #folder: string;
  #secrets: Secrets | undefined;

  constructor(options: NodeOptions) {
    this.#options = options;
    this.name = options.name;
    this.zone = options.zone;
    this.#folder = join(options.nodesFolder, options.name);
    this.server = this.#serverIn(this.#folder);
  }

  get url(): string {
    return serverUrl({
      role: runtimeRole,
      password: this.#known.rolePassword,
      port: this.#lastPort,
      database: runtimeDatabase,
    });
  }

  get superUrl(): string {
    return serverUrl({
      role: 'postgres',
      password: this.#known.superPassword,
      port: this.server.port,
      database: runtimeDatabase,
    });
  }

  /**
   * Whether the node was ready in an earlier run. If so, its address is known and can be given to other processes, even
   * while the node is down.
   */
  get isKnown(): boolean {
    return this.#secrets?.prepared === true && this.#lastPort > 0;
  }

  /** The port that the node used last. 0 if it never had one. */
  get #lastPort(): number {
    const memory = join(this.#folder, 'port');
    return existsSync(memory) ? Number(readFileSync(memory, 'utf8')) : 0;
  }

  /** Creates the folder if it does not exist, starts the server, and creates pgquorum's role and database. */
  async start(): Promise<void> {
    if (!existsSync(this.#folder)) await this.#make();
    this.#secrets = this.#readSecrets();
    await this.#startOnSomePort();
    if (this.#secrets.prepared) return;
    const superUrl = serverUrl({
      role: 'postgres',
      password: this.#secrets.superPassword,
      port: this.server.port,
      database: 'postgres',
    });
    await prepareDatabase({ superUrl, rolePassword: this.#secrets.rolePassword, originPrivileges: true });
    await allowSchemaChanges(superUrl);
    this.#secrets = { ...this.#secrets, prepared: true };
    this.#writeSecrets(this.#folder, this.#secrets);
  }

  /** Starts the node after a crash, on the same port, because the replicators and the gateway only know that port. */
  async startAgain(): Promise<void> {
    await this.server.start(this.#lastPort);
  }

  async stop(mode: StopMode): Promise<boolean> {
    return this.server.stop(mode);
  }

  get #known(): Secrets {
    if (this.#secrets === undefined)
      throw new PgquorumError('embedded_failed', `node ${this.name} was never started`);
    return this.#secrets;
  }

  #serverIn(folder: string): PostgresServer {
    const { installation, account, logFile, settings = embeddedServerSettings } = this.#options;
    return new PostgresServer({
      installation,
      account,
      dataDir: join(folder, 'data'),
      logFile,
      settings,
    });
  }

  async #make(): Promise<void> {
    const { nodesFolder, account } = this.#options;
    makeTraversableFolder(nodesFolder, account);
    const making = join(nodesFolder, `.making-${this.name}`);
    rmSync(making, { recursive: true, force: true }); // left by an earlier start that was killed
    makeTraversableFolder(making, account);
    const secrets = {
      superPassword: randomBytes(16).toString('hex'),
      rolePassword: sharedPassword(nodesFolder),
      prepared: false,
    };
    await this.#serverIn(making).init(secrets.superPassword);
    this.#writeSecrets(making, secrets);
    renameSync(making, this.#folder);
  }

  /** Uses the last port if it is free, so that users' bookmarks and psql histories still work. */
  async #startOnSomePort(): Promise<void> {
    const last = this.#lastPort;
    await this.server.endLeftover();
    const start = async (failures: number): Promise<void> => {
      const [other = 0] = await freePorts(1);
      const port = failures === 0 && last > 0 && (await isPortFree(last)) ? last : other;
      await this.server.start(port);
      if (port !== last) writeFileSync(join(this.#folder, 'port'), String(port));
    };
    await retry(start, {
      on: (cause) => isPgquorumError(cause) && cause.extra['portTaken'] === true,
      attempts: 10,
    });
  }

  #readSecrets(): Secrets {
    const file = join(this.#folder, 'secrets.json');
    try {
      return JSON.parse(readFileSync(file, 'utf8')) as Secrets;
    } catch (cause) {
      throw new PgquorumError(
        'embedded_failed',
        `node ${this.name} cannot be used without ${file}: ${(cause as Error).message}`,
        { cause },
      );
    }
  }

  #writeSecrets(folder: string, secrets: Secrets): void {
    mkdirSync(folder, { recursive: true });
    const file = join(folder, 'secrets.json');
    writeFileSync(`${file}.new`, JSON.stringify(secrets), { mode: 0o600 });
    renameSync(`${file}.new`, file);
  }
}
