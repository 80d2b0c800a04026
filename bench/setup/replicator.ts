/** A replicator in its own process, as users run it. It is configured only through its environment. */
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { memoryOf } from './cpu.ts';
import { addresses, clusterName, type Pair } from './servers.ts';

export interface ReplicatorOptions {
  readonly pair: Pick<Pair, 'servers'>;
  /** The names of the nodes that this process serves. */
  readonly serves: readonly string[];
  readonly kafkaBrokers?: readonly string[];
  /** More settings, by name. */
  readonly settings?: Readonly<Record<string, string>>;
}

const drainMsMax = 30_000;

export class ReplicatorProcess implements AsyncDisposable {
  readonly #server: GuardedServer;

  private constructor(server: GuardedServer) {
    this.#server = server;
  }

  /** If BENCH_PROFILE names a folder, each process writes a CPU profile to it. */
  static async start({
    pair,
    serves,
    kafkaBrokers,
    settings = {},
  }: ReplicatorOptions): Promise<ReplicatorProcess> {
    const profile = process.env['BENCH_PROFILE'];
    const env = Object.fromEntries(
      Object.entries(process.env).filter(([name]) => !name.startsWith('PGQUORUM_')),
    );
    const server = await startGuarded({
      folder: mkdtempSync(join(pair.servers.folder, 'replicator-')),
      command: process.execPath,
      args: [
        ...(profile === undefined ? [] : ['--cpu-prof', `--cpu-prof-dir=${profile}`]),
        join(projectRoot, 'dist/apps/replicator/src/main.js'),
      ],
      env: {
        ...env,
        PGQUORUM_NODES: JSON.stringify(addresses(pair.servers.nodes)),
        PGQUORUM_CLUSTER: clusterName,
        PGQUORUM_REPLICATOR_NODES: serves.join(','),
        PGQUORUM_LOG_LEVEL: 'warn',
        ...settings,
        ...(kafkaBrokers === undefined ? {} : { PGQUORUM_KAFKA_BROKERS: kafkaBrokers.join(',') }),
      },
    });
    return new ReplicatorProcess(server);
  }

  memory(): { readonly now: number; readonly highest: number } {
    return memoryOf(this.pid);
  }

  get pid(): number {
    return this.#server.identity.pid;
  }

  /** Warnings and errors of the replicator. If there are any, the result of a benchmark is not valid. */
  get complaints(): string {
    return this.#server.log().trim();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!(await this.#server.end('SIGTERM', drainMsMax))) {
      await this.#server.end('SIGKILL', 5000);
      throw new Error(`a replicator did not end within ${drainMsMax} ms:\n${this.complaints}`);
    }
    if (this.complaints !== '') process.stderr.write(`${this.complaints}\n`);
  }
}

/**
 * Starts one process per node, as in the embedded cluster. With the WAL, only the replicator of the peer has work to
 * do, so only that one is started.
 */
export async function startReplicators(
  pair: Pair,
  kafkaBrokers?: readonly string[],
): Promise<ReplicatorProcess[]> {
  const serving = kafkaBrokers === undefined ? [pair.peer] : [pair.origin, pair.peer];
  const started: ReplicatorProcess[] = [];
  for (const node of serving) {
    started.push(
      await ReplicatorProcess.start({
        pair,
        serves: [node.name],
        ...(kafkaBrokers === undefined ? {} : { kafkaBrokers }),
      }),
    );
  }
  return started;
}

export async function stopReplicators(started: readonly ReplicatorProcess[]): Promise<void> {
  for (const replicator of started) await replicator[Symbol.asyncDispose]();
}
