/** A real Prometheus with our rules. It scrapes and evaluates so often that a test need not wait long. */
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { deployPath, rulesPath } from './tools.ts';

export interface Sample {
  readonly metric: Readonly<Record<string, string>>;
  readonly value: readonly [number, string];
}

export class Prometheus implements AsyncDisposable {
  readonly #server: GuardedServer;
  readonly #port: number;

  static async start(folder: string, port: number, jobs: readonly object[]): Promise<Prometheus> {
    mkdirSync(folder);
    // The timeout of a scrape cannot be longer than the interval.
    const global = { scrape_interval: '2s', evaluation_interval: '1s' };
    const config = join(folder, 'prometheus.yaml');
    writeFileSync(
      config,
      JSON.stringify({ global, rule_files: [deployPath(rulesPath)], scrape_configs: jobs }),
    );
    const args = [
      `--config.file=${config}`,
      `--storage.tsdb.path=${join(folder, 'data')}`,
      `--web.listen-address=127.0.0.1:${port}`,
    ];
    return new Prometheus(await startGuarded({ folder, command: 'prometheus', args }), port);
  }

  private constructor(server: GuardedServer, port: number) {
    this.#server = server;
    this.#port = port;
  }

  async get<Data>(path: string): Promise<Data> {
    if (!this.#server.running()) throw new Error(`Prometheus has ended:\n${this.#server.log()}`);
    const response = await fetch(`http://127.0.0.1:${this.#port}/api/v1/${path}`);
    if (!response.ok) throw new Error(`${decodeURIComponent(path)}: ${await response.text()}`);
    return ((await response.json()) as { data: Data }).data;
  }

  async query(expr: string): Promise<Sample[]> {
    return (await this.get<{ result: Sample[] }>(`query?query=${encodeURIComponent(expr)}`)).result;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#server.end('SIGKILL', 60_000);
  }
}
