/** A real Prometheus with our rules. Its intervals and the durations in the rules are so short that a test can wait. */
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect } from '@jest/globals';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { eventually, longWait, noteSeen } from '#testing/wait.ts';
import { deployText, rulesPath } from './tools.ts';

export interface Sample {
  readonly metric: Readonly<Record<string, string>>;
  readonly value: readonly [number, string];
}

interface ActiveAlert {
  readonly state: string;
  readonly labels: Readonly<Record<string, string>>;
  readonly annotations: Readonly<Record<string, string>>;
}

const forScrapes = { ...longWait, everyMs: 500 };
const unitSeconds = { s: 1, m: 60, h: 3600, d: 86_400 };

/**
 * Shortens each `for`, window and offset, and changes nothing else. The scale is logarithmic, so the longer of two
 * durations stays the longer one: 30 seconds become 4, 5 minutes become 11, and a day becomes 27.
 */
const shortened = (rules: string): string =>
  rules.replaceAll(
    /(?<=for: |\[|offset )(\d+)([smhd])\b/g,
    (_, count: string, unit: keyof typeof unitSeconds) => {
      return `${Math.round(2 * Math.log2((Number(count) * unitSeconds[unit]) / 7.5))}s`;
    },
  );

/** A scrape job for processes on loopback. */
export const jobFor = (app: string, ports: readonly number[], more: object = {}): object => ({
  job_name: `pgquorum-${app}`,
  honor_labels: true,
  static_configs: [{ targets: ports.map((port) => `127.0.0.1:${port}`) }],
  ...more,
});

export class Prometheus implements AsyncDisposable {
  readonly #server: GuardedServer;
  readonly #port: number;

  static async start(folder: string, port: number, jobs: readonly object[]): Promise<Prometheus> {
    mkdirSync(folder);
    // The timeout of a scrape cannot be longer than the interval.
    const global = { scrape_interval: '2s', evaluation_interval: '1s' };
    const config = join(folder, 'prometheus.yaml');
    writeFileSync(join(folder, 'alerts.yaml'), shortened(deployText(rulesPath)));
    writeFileSync(config, JSON.stringify({ global, rule_files: ['alerts.yaml'], scrape_configs: jobs }));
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

  /**
   * Waits until exactly one alert of this name fires, with these labels and texts. Write the name in the call itself:
   * alerts.test.ts looks for it there.
   */
  async fires(name: string, expected: Readonly<Record<string, string | RegExp>> = {}): Promise<void> {
    const fields = Object.entries(expected).map(([field, value]) => [
      field,
      value instanceof RegExp ? expect.stringMatching(value) : value,
    ]);
    const check = async () => {
      const { alerts } = await this.get<{ alerts: ActiveAlert[] }>('alerts');
      noteSeen(
        'the alerts',
        alerts.map(({ state, labels }) => `${labels['alertname']} ${state}`),
      );
      const found = alerts
        .filter(({ labels, state }) => labels['alertname'] === `Pgquorum${name}` && state === 'firing')
        .map(({ labels, annotations }) => ({ ...labels, ...annotations }));
      expect(found).toEqual([expect.objectContaining(Object.fromEntries(fields) as Record<string, unknown>)]);
      expect(JSON.stringify(found)).not.toContain('error expanding template');
      return true;
    };
    await eventually(`the alert ${name} fires`, check, forScrapes);
  }

  /** Waits until this many processes are scraped, and no alert is even pending. Returns that time, in seconds. */
  quiet(processes: number): Promise<number> {
    const check = async () => {
      const [scraped] = await this.query(
        `count(cluster_code:pgquorum_problems:min) and count(up == 1) == ${processes}`,
      );
      expect(await this.query('ALERTS or cluster_node:pgquorum_failed:group')).toEqual([]);
      return scraped?.value[0];
    };
    return eventually('no alert is pending', check, forScrapes);
  }

  /**
   * The alerts that have fired since that time. Leaves out what a busy machine causes: scrapes that time out, and nodes
   * that a process could not read in time although they are `running`.
   */
  async firedSince(seconds: number, running: readonly string[]): Promise<string[]> {
    const ever = (series: string) => `last_over_time(${series}[${Math.ceil(Date.now() - 1000 * seconds)}ms])`;
    const unread = `pgquorum_problem_info{code=~"node_unreachable|node_unfit", node=~"${running.join('|')}"}`;
    const fired = await this.query(
      `${ever('ALERTS{alertstate="firing", alertname!~"Pgquorum(ProcessDown|NoMetrics)"}')}
       unless (${ever('ALERTS{alertname="PgquorumNodeFailed"}')} and on (node) ${ever(unread)})`,
    );
    return fired
      .map(({ metric: { alertname, node, code, cause } }) =>
        [alertname, node, code, cause].filter(Boolean).join(' '),
      )
      .toSorted();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#server.end('SIGKILL', 60_000);
  }
}
