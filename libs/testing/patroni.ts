/**
 * A node whose two servers are managed by the real Patroni, configured as in docs/operating/deploying.md. Patroni's own
 * Raft controller takes the place of etcd.
 */
import { copyFileSync, mkdirSync, mkdtempSync, realpathSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { chownTo, serverAccount } from '#local-cluster/account.ts';
import { runtimeDatabase, runtimeRole, serverUrl } from '#local-cluster/database.pg.ts';
import { serverEnvironment } from '#local-cluster/installation.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { processesIn, run, signal, waitForExit } from '#local-cluster/process.ts';
import { startGuarded, type GuardedServer } from './guarded-server.ts';
import { pythonWith, type PythonAvailability } from './python-packages.ts';
import { query } from './query.pg.ts';
import type { TestNode } from './servers.pg.ts';
import { copyTemplate, templateFor, type Template, type TestMajor } from './template.pg.ts';
import { keepsFiles } from './variables.ts';
import { eventually, longWait } from './wait.ts';

/** Patroni runs under the account of Postgres, which may neither enter root's Python nor write compiled modules. */
export async function patroniPython(): Promise<PythonAvailability> {
  const options = { account: serverAccount(), cwd: '/' };
  const { stdout } = await run('sh', ['-c', 'command -v python3'], options);
  if (stdout === '') return { kind: 'unavailable', reason: 'the account of Postgres has no python3' };
  const packages = ['patroni[raft,psycopg3]==4.1.6', '--no-binary=pysyncobj,ydiff', '--compile'];
  return pythonWith('patroni', packages, stdout.trim());
}

export interface Member extends TestNode {
  readonly port: number;
  readonly apiPort: number;
  readonly dataDir: string;
}

const scope = 'shop';

export class Patroni implements AsyncDisposable {
  readonly members: readonly [Member, Member];
  readonly #python: string;
  readonly #template: Template;
  readonly #raft: string;
  readonly #folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-test-')));
  readonly #processes: GuardedServer[] = [];

  static async create(python: string, major: TestMajor): Promise<Patroni> {
    return new Patroni({ python, major, template: await templateFor(major, 1), ports: await freePorts(5) });
  }

  private constructor(from: { python: string; major: TestMajor; template: Template; ports: number[] }) {
    const { python, major, template, ports } = from;
    this.#python = python;
    this.#template = template;
    this.#raft = `127.0.0.1:${ports[4]}`;
    const member = (name: string, port: number, apiPort: number): Member => ({
      name,
      zone: 'z1',
      major,
      port,
      apiPort,
      dataDir: join(this.#folder, name, 'data'),
      url: serverUrl({ role: runtimeRole, password: template.rolePassword, port, database: runtimeDatabase }),
      superUrl: serverUrl({
        role: 'postgres',
        password: template.superPassword,
        port,
        database: runtimeDatabase,
      }),
    });
    this.members = [member('one', ports[0]!, ports[1]!), member('two', ports[2]!, ports[3]!)];
  }

  /** Lists both servers. */
  get url(): string {
    const hosts = this.members.map(({ port }) => `127.0.0.1:${port}`);
    return this.members[0].url.replace(/@[^/]+/, `@${hosts.join(',')}`);
  }

  /** Starts the first member, with a database for pgquorum and Patroni's default settings. */
  async startPrimary(): Promise<void> {
    const [first] = this.members;
    mkdirSync(dirname(first.dataDir));
    await copyTemplate(this.#template, first.dataDir);
    writeFileSync(join(first.dataDir, 'pgquorum.conf'), '');
    copyFileSync(
      join(projectRoot, 'deploy/patroni/drop-old-slots.sh'),
      join(this.#folder, 'drop-old-slots.sh'),
    );
    chownTo(this.#folder, serverAccount());
    const raft = { self_addr: this.#raft, data_dir: join(this.#folder, 'raft') };
    await this.#start('raft', 'patroni_raft_controller', { raft }, {});
    await this.startMember(first);
    await this.until(first, 'primary');
  }

  startMember(member: Member): Promise<void> {
    const { name, port, apiPort, dataDir, major } = member;
    const other = this.members.find((found) => found !== member)!;
    const superuser = { username: 'postgres', password: this.#template.superPassword };
    const callback = join(this.#folder, 'drop-old-slots.sh');
    const failoverSlots = {
      synchronized_standby_slots: other.name,
      sync_replication_slots: 'on',
      hot_standby_feedback: 'on',
    };
    const configuration = {
      scope,
      name,
      raft: { partner_addrs: [this.#raft] },
      restapi: { listen: `127.0.0.1:${apiPort}`, connect_address: `127.0.0.1:${apiPort}` },
      bootstrap: {
        // The long timeouts keep a busy machine from causing a failover. A crash causes one at once.
        dcs: { loop_wait: 1, ttl: 300, retry_timeout: 100, primary_start_timeout: 0, synchronous_mode: true },
      },
      postgresql: {
        listen: `127.0.0.1:${port}`,
        connect_address: `127.0.0.1:${port}`,
        data_dir: dataDir,
        bin_dir: this.#template.installation.folder,
        pgpass: join(dirname(dataDir), 'pgpass'),
        authentication: { superuser, replication: superuser },
        use_pg_rewind: true,
        basebackup: ['no-sync', { checkpoint: 'fast' }],
        callbacks: { on_start: callback, on_role_change: callback },
        parameters: {
          fsync: 'off',
          shared_buffers: '48MB',
          unix_socket_directories: '',
          wal_retrieve_retry_interval: '200ms',
          ...(major >= 17 && failoverSlots),
        },
      },
    };
    const forPsql = {
      PGHOST: '127.0.0.1',
      PGPORT: String(port),
      PGUSER: 'postgres',
      PGPASSWORD: superuser.password,
    };
    return this.#start(name, 'patroni', configuration, forPsql);
  }

  get #environment(): NodeJS.ProcessEnv {
    const path = [dirname(this.#python), this.#template.installation.folder, process.env['PATH']];
    return { ...serverEnvironment(), PATH: path.join(':'), HOME: this.#folder };
  }

  async #start(name: string, command: string, configuration: object, env: NodeJS.ProcessEnv): Promise<void> {
    const folder = join(this.#folder, name);
    const file = join(folder, 'patroni.yml');
    const account = serverAccount();
    mkdirSync(folder, { recursive: true });
    writeFileSync(file, JSON.stringify(configuration));
    chownTo(folder, account);
    this.#processes.push(
      await startGuarded({ folder, command, args: [file], account, env: { ...this.#environment, ...env } }),
    );
  }

  /** Runs a line of the shell that calls patronictl, and answers its question with yes. */
  async shell(line: string): Promise<void> {
    const env = { ...this.#environment, PATRONICTL_CONFIG_FILE: join(this.#folder, 'one/patroni.yml') };
    const { code, stdout, stderr } = await run('sh', ['-c', line], { env, input: 'y\n' });
    // patronictl also exits with 0 if Patroni refuses.
    if (code !== 0 || /failed/i.test(stdout)) throw new Error(`${line}: ${stdout}${stderr}`);
  }

  /** Waits until the member passes this health check of Patroni. */
  async until({ name, apiPort, superUrl }: Member, check: 'primary' | 'synchronous'): Promise<void> {
    const passes = async (): Promise<boolean> => {
      const answer = await fetch(`http://127.0.0.1:${apiPort}/${check}`);
      const text = await answer.text();
      if (!answer.ok) throw new Error(`${text}\n${this.log}`);
      // Patroni calls a server the primary as soon as it has begun to promote it.
      const sql = 'select where not pg_is_in_recovery()';
      return check !== 'primary' || (await query({ url: superUrl }, sql)).length > 0;
    };
    await eventually(`${name} is ${check}`, passes, { ...longWait, everyMs: 250 });
  }

  /** The last lines of each Patroni and its Postgres. */
  get log(): string {
    return this.#processes.map((it) => it.log().split('\n').slice(-15).join('\n')).join('\n');
  }

  /** Kills all processes of the member's Postgres. Its Patroni keeps running. */
  async crash({ dataDir }: Member): Promise<void> {
    const processes = processesIn(dataDir);
    for (const { pid } of processes) signal(pid, 'SIGKILL');
    for (const found of processes) await waitForExit(found, longWait.withinMs);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const it of this.#processes) await it.end('SIGKILL', longWait.withinMs);
    for (const member of this.members) await this.crash(member);
    if (!keepsFiles) rmSync(this.#folder, { recursive: true, force: true, maxRetries: 5 });
  }
}
