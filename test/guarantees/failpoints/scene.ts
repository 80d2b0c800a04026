/**
 * Nodes with replicators as separate processes, while users write. Each process is killed with SIGKILL at a failpoint
 * and started again. A ledger has all writes that were acknowledged, and at the end all nodes are compared with it.
 */
import { existsSync, mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Prng } from '../../simulation/prng.ts';
import { convergedServers } from '../convergence/compare.ts';
import { Ledger } from '../convergence/ledger.ts';
import { AppProcess } from '../../harness/processes.ts';
import { readFinal } from '../convergence/states.ts';
import { RandomWriter } from '../convergence/writer.ts';

export const definition = {
  dimension: 8,
  metric: 'cosine',
  vectorType: 'vector',
  shards: 4,
  writes: 'any',
  conflicts: { strategy: 'lww' },
  index: { type: 'none' },
} as const;

/** Long, because a slow process must not look like one that never reaches its failpoint. */
const diesWithinMs = 300_000;
const writePauseMs = 10;

interface App {
  readonly process: AppProcess;
  readonly logFile: string;
}

export class Scene implements AsyncDisposable {
  readonly servers: readonly TestNode[];
  readonly cluster: string;
  readonly reached = new Set<Failpoint>();
  readonly ledger = new Ledger();
  readonly #fresh: FreshNodes;
  readonly #env: Readonly<Record<string, string>>;
  readonly #folder = mkdtempSync(join(tmpdir(), 'pgquorum-failpoints-'));
  readonly #apps: App[] = [];
  #writing: { readonly stop: () => Promise<number> } | null = null;

  static async open(count: number, env: Readonly<Record<string, string>> = {}): Promise<Scene> {
    return new Scene(await freshNodes({ count }), env);
  }

  private constructor(fresh: FreshNodes, env: Readonly<Record<string, string>>) {
    this.#fresh = fresh;
    this.#env = env;
    this.servers = fresh.nodes;
    this.cluster = fresh.cluster;
  }

  addresses(count = this.servers.length): NodeAddress[] {
    return this.servers.slice(0, count).map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  }

  /** Creates a replicator without starting it. It serves one node, in a cluster of the first `count` nodes. */
  replicator(place: number, count = this.servers.length): AppProcess {
    const { name } = this.servers[place]!;
    return this.#app('replicator', `replicator-${name}-of-${count}`, {
      ...this.#settings(count),
      PGQUORUM_REPLICATOR_NODES: name,
    });
  }

  gateway(): AppProcess {
    const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
    return this.#app('gateway', 'gateway', { ...this.#settings(this.servers.length), ...ports });
  }

  #settings(count: number): Record<string, string> {
    return {
      PGQUORUM_NODES: JSON.stringify(this.addresses(count)),
      PGQUORUM_CLUSTER: this.cluster,
      ...this.#env,
    };
  }

  #app(app: 'replicator' | 'gateway', name: string, env: Readonly<Record<string, string>>): AppProcess {
    const logFile = join(this.#folder, `${name}.log`);
    const process = new AppProcess(app, env, logFile);
    this.#apps.push({ process, logFile });
    return process;
  }

  /** Restarts the process with a failpoint and waits until it dies there. `during` runs meanwhile. */
  async dies(
    app: AppProcess,
    name: Failpoint,
    { time = 1, during }: { readonly time?: number; readonly during?: () => Promise<unknown> } = {},
  ): Promise<void> {
    await app.kill('SIGKILL');
    const { logFile } = this.#apps.find(({ process }) => process === app)!;
    const before = existsSync(logFile) ? readFileSync(logFile, 'utf8').length : 0;
    app.start({ PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_FAILPOINT: `${name}:${time}` });
    const ended = app.endedBy();
    const killer = setTimeout(() => void app.kill('SIGTERM'), diesWithinMs);
    try {
      await Promise.all([ended, during?.()]);
    } finally {
      clearTimeout(killer);
    }
    const signal = await ended;
    const log = readFileSync(logFile, 'utf8').slice(before);
    expect([name, signal, signal === 'SIGKILL' ? '' : log.slice(-3000)]).toEqual([name, 'SIGKILL', '']);
    // This is not always the last line, because log lines use another pipe.
    expect(log.split('\n')).toContain(`reached failpoint ${name}`);
    this.reached.add(name);
  }

  async query<T extends object>(place: number, sql: string, values: unknown[] = []): Promise<T[]> {
    return query<T>(this.servers[place]!, sql, values);
  }

  /** Starts users who write on the first `count` nodes. */
  async write(collection: string, count = this.servers.length): Promise<void> {
    const servers = this.servers.slice(0, count);
    const prng = new Prng(Math.floor(Math.random() * 2 ** 31));
    const random = (): number => prng.next() / 2 ** 32;
    const { ledger } = this;
    const options = { servers, ledger, random, collection, keys: 80, dimension: definition.dimension };
    // A truncate would remove rows that the test needs to reach its failpoints.
    const writer = new RandomWriter({ ...options, truncates: false, gateway: null, numbers: new Map() });
    let writing = true;
    const work = async (): Promise<void> => {
      for (; writing; await sleep(writePauseMs)) await writer.one();
    };
    const workers = Promise.all([work(), work()]);
    workers.catch(() => undefined); // the caller that stops them gets the error
    const stop = async (): Promise<number> => {
      writing = false;
      try {
        await workers;
      } finally {
        await writer.close();
      }
      return writer.counts.acknowledged;
    };
    this.#writing = { stop };
  }

  async stopWriting(): Promise<number> {
    const writing = this.#writing;
    this.#writing = null;
    return (await writing?.stop()) ?? 0;
  }

  /** Checks that all nodes are the same, and that each has every acknowledged write accounted for. */
  async converged(collection: string): Promise<void> {
    expect(await this.stopWriting()).toBeGreaterThan(20);
    await convergedServers(this.servers, collection);
    for (const server of this.servers)
      expect(this.ledger.audit(await readFinal(server, collection)).slice(0, 10)).toEqual([]);
  }

  /** Waits until every edge into the first `count` nodes is complete. */
  async ready(count = this.servers.length): Promise<void> {
    for (const place of Array.from({ length: count }, (_, at) => at))
      await eventually(`all edges into node ${place + 1} are ready`, async () => {
        const [found] = await this.query<{ ready: number; all: number }>(
          place,
          `select count(*) filter (where state = 'ready')::int as ready, count(*)::int as all
            from pgquorum.source where log <> 'capture'`,
        );
        return found!.all === count - 1 && found!.ready === found!.all;
      });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      await this.stopWriting();
    } finally {
      await Promise.all(this.#apps.map(({ process }) => process.kill('SIGKILL')));
      await this.#fresh[Symbol.asyncDispose]();
      rmSync(this.#folder, { recursive: true, force: true });
    }
  }
}
