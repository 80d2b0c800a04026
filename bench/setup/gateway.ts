/** A gateway in its own process, as users run it. */
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { HttpSender } from './http-sender.ts';
import { addresses, clusterName } from './servers.ts';

const readyWithinMs = 30_000;

export class GatewayProcess implements AsyncDisposable {
  readonly #server: GuardedServer;
  readonly port: number;
  readonly grpcPort: number;
  readonly sender: HttpSender;

  private constructor(server: GuardedServer, port: number, grpcPort: number) {
    this.#server = server;
    this.port = port;
    this.sender = new HttpSender(port);
    this.grpcPort = grpcPort;
  }

  /** If BENCH_PROFILE names a folder, the process writes a CPU profile to it. */
  static async start(
    servers: Servers,
    settings: Readonly<Record<string, string>> = {},
  ): Promise<GatewayProcess> {
    const profile = process.env['BENCH_PROFILE'];
    const [port, grpcPort] = (await freePorts(2)) as [number, number];
    const env = Object.fromEntries(
      Object.entries(process.env).filter(([name]) => !name.startsWith('PGQUORUM_')),
    );
    const server = await startGuarded({
      folder: mkdtempSync(join(servers.folder, 'gateway-')),
      command: process.execPath,
      args: [
        ...(profile === undefined ? [] : ['--cpu-prof', `--cpu-prof-dir=${profile}`]),
        join(projectRoot, 'dist/apps/gateway/src/main.js'),
      ],
      env: {
        ...env,
        PGQUORUM_NODES: JSON.stringify(addresses(servers.nodes)),
        PGQUORUM_CLUSTER: clusterName,
        PGQUORUM_HTTP_PORT: String(port),
        PGQUORUM_GRPC_PORT: String(grpcPort),
        PGQUORUM_LOG_LEVEL: 'warn',
        ...settings,
      },
    });
    const gateway = new GatewayProcess(server, port, grpcPort);
    await gateway.#ready();
    return gateway;
  }

  get pid(): number {
    return this.#server.identity.pid;
  }

  async #ready(): Promise<void> {
    const deadline = Date.now() + readyWithinMs;
    while ((await this.send('GET', '/healthz').catch(() => 0)) !== 200) {
      if (Date.now() > deadline) throw new Error(`the gateway does not answer:\n${this.#server.log()}`);
      await sleep(50);
    }
  }

  send(...request: Parameters<HttpSender['send']>): Promise<number> {
    return this.sender.send(...request);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.sender.close();
    if (!(await this.#server.end('SIGTERM', 15_000))) await this.#server.end('SIGKILL', 5000);
    const complaints = this.#server.log().trim();
    if (complaints !== '') process.stderr.write(`${complaints}\n`);
  }
}
