/** A whole cluster as `npm start` runs it: embedded nodes, a gateway, and a replicator for each node. */
import { chmodSync, mkdtempSync, readFileSync, readdirSync, readlinkSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { until } from '#core/platform/loops.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { readClusterFile, type ClusterFile } from '#host/cli/cluster-file.ts';
import { processCpuMs } from './cpu.ts';

/** The first start with a local model downloads it. */
const readyWithinMs = 600_000;
const stopWithinMs = 60_000;

/** One process of the cluster. `part` is what it belongs to: a replicator, the gateway, a server, … */
export interface ClusterProcess {
  readonly pid: number;
  readonly part: string;
  readonly cpuMs: number;
}

export class StartedCluster implements AsyncDisposable {
  readonly #server: GuardedServer;
  readonly #folder: string;
  readonly addresses: ClusterFile;

  private constructor(server: GuardedServer, folder: string, addresses: ClusterFile) {
    this.#server = server;
    this.#folder = folder;
    this.addresses = addresses;
  }

  /** All settings have their defaults. If BENCH_PROFILE names a folder, each process writes a CPU profile to it. */
  static async start(nodes = 3, options: readonly string[] = []): Promise<StartedCluster> {
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-idle-'));
    chmodSync(folder, 0o755); // the account that runs Postgres for root must be able to enter it
    const profile = process.env['BENCH_PROFILE'];
    const env = Object.fromEntries(
      Object.entries(process.env).filter(([name]) => !name.startsWith('PGQUORUM_')),
    );
    const server = await startGuarded({
      folder: join(folder, 'up'),
      command: process.execPath,
      args: [join(projectRoot, 'dist/apps/cli/src/main.js'), 'up', `--nodes=${nodes}`, ...options],
      env: {
        ...env,
        PGQUORUM_DATA_DIR: join(folder, 'data'),
        PGQUORUM_PG_SOURCE: 'wheel',
        PGQUORUM_HTTP_PORT: '0',
        PGQUORUM_GRPC_PORT: '0',
        PGQUORUM_SQL_PORT: '0',
        ...(profile === undefined ? {} : { NODE_OPTIONS: `--cpu-prof --cpu-prof-dir=${profile}` }),
      },
    });
    let addresses: ClusterFile | undefined;
    const isReady = (): boolean => {
      if (!server.running()) throw new Error(`the cluster ended:\n${server.log()}`);
      addresses = readClusterFile(join(folder, 'data/cluster.json'));
      return addresses !== undefined;
    };
    if (!(await until(isReady, { everyMs: 100, withinMs: readyWithinMs })))
      throw new Error(`the cluster is not ready:\n${server.log()}`);
    return new StartedCluster(server, folder, addresses!);
  }

  /** All processes of the cluster, with the processor time that each has taken so far. */
  processes(): ClusterProcess[] {
    const parents = new Map<number, number>();
    for (const name of readdirSync('/proc')) {
      const parent = /^\d+$/.test(name) ? parentOf(Number(name)) : null;
      if (parent !== null) parents.set(Number(name), parent);
    }
    const root = this.#server.identity.pid;
    const isOurs = (pid: number | undefined): boolean =>
      pid !== undefined && (pid === root || isOurs(parents.get(pid)));
    return [...parents.keys()]
      .filter(isOurs)
      .map((pid) => ({ pid, part: pid === root ? 'supervisor' : partOf(pid), cpuMs: processCpuMs(pid) }));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!(await this.#server.end('SIGTERM', stopWithinMs))) await this.#server.end('SIGKILL', 5000);
    rmSync(this.#folder, { recursive: true, force: true });
  }
}

function parentOf(pid: number): number | null {
  try {
    const stat = readFileSync(`/proc/${pid}/stat`, 'utf8');
    return Number(stat.slice(stat.lastIndexOf(')') + 2).split(' ')[1]);
  } catch {
    return null; // it has just ended
  }
}

/** `replicator n1`, `gateway`, `server n1`, or `supervisor` for its helpers. */
function partOf(pid: number): string {
  try {
    const node = /\/nodes\/(\w+)\/data$/.exec(readlinkSync(`/proc/${pid}/cwd`));
    if (node !== null) return `server ${node[1]}`;
    const app = /apps\/(gateway|replicator)\//.exec(readFileSync(`/proc/${pid}/cmdline`, 'utf8'));
    if (app === null) return 'supervisor';
    if (app[1] === 'gateway') return 'gateway';
    const serves = /\0PGQUORUM_REPLICATOR_NODES=(\w+)/.exec(readFileSync(`/proc/${pid}/environ`, 'utf8'));
    return `replicator ${serves?.[1]}`;
  } catch {
    return 'supervisor'; // it has just ended
  }
}
