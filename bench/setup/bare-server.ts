/**
 * Starts a minimal server (bare.ts). It shows how much time HTTP, the driver and the machine need without a gateway, in
 * the same run.
 */
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { HttpSender } from './http-sender.ts';

const readyWithinMs = 10_000;

export class BareServer implements AsyncDisposable {
  readonly #server: GuardedServer;
  readonly #sender: HttpSender;

  private constructor(server: GuardedServer, port: number) {
    this.#server = server;
    this.#sender = new HttpSender(port);
  }

  get pid(): number {
    return this.#server.identity.pid;
  }

  /** `statements` maps names to SQL statements. `options` has the settings of its connections. */
  static async start(
    servers: Servers,
    statements: Readonly<Record<string, string>> = {},
    options = '',
  ): Promise<BareServer> {
    const [port] = (await freePorts(1)) as [number];
    const reported = { port, urls: servers.nodes.map(({ url }) => url), statements, options };
    const server = await startGuarded({
      folder: mkdtempSync(join(servers.folder, 'bare-')),
      command: process.execPath,
      args: [join(projectRoot, 'dist/bench/setup/bare.js'), JSON.stringify(reported)],
    });
    const bare = new BareServer(server, port);
    const until = Date.now() + readyWithinMs;
    while ((await bare.#sender.send('GET', '/').catch(() => 0)) === 0) {
      if (Date.now() > until) throw new Error(`the bare server does not answer:\n${server.log()}`);
      await sleep(50);
    }
    return bare;
  }

  /** Runs the statement on the first `ofServers` nodes in parallel. */
  run(name: string, values: readonly unknown[], ofServers = 1): Promise<void> {
    return this.#post(`/${name}?nodes=${ofServers}`, JSON.stringify(values));
  }

  /** Runs the statement on the first node, and returns its rows. */
  async rows<R>(name: string, values: readonly unknown[]): Promise<R[]> {
    const { status, text } = await this.#sender.ask('POST', `/${name}`, JSON.stringify(values));
    this.#check(status);
    return JSON.parse(text) as R[];
  }

  /** Writes a row to a majority of the nodes (bound.ts). Takes the same body as a gateway. */
  writeBound(body: string): Promise<void> {
    return this.#post('/bound', body);
  }

  async #post(path: string, body: string): Promise<void> {
    this.#check(await this.#sender.send('POST', path, body));
  }

  #check(status: number): void {
    if (status !== 200) throw new Error(`the bare server answered ${status}:\n${this.#server.log()}`);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#sender.close();
    await this.#server.end('SIGTERM', 5000);
  }
}
