/**
 * Replicators and a writer whose connections to the servers go through proxies of the test, and the faults of these
 * connections.
 */
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { Prng } from '../../simulation/prng.ts';
import { convergedServers } from '../convergence/compare.ts';
import { Ledger } from '../convergence/ledger.ts';
import { AppProcess } from '../../harness/processes.ts';
import { readFinal, withClient } from '../convergence/states.ts';
import { RandomWriter } from '../convergence/writer.ts';
import { definition } from '../failpoints/scene.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { metricIn, metricsAt } from '../../support/metric-lines.ts';

export const collection = 'docs';
/** Health reports an edge with this lag as stuck. */
export const lagReadyMaxMs = 4000;
/** Twice the time in docs/operating/health.md, because a busy machine may take longer. */
export const silenceNoticedMs = 80_000;
const faultMs = 1500;

const faults: readonly ((proxy: FaultProxy) => void)[] = [
  // Data arrives late, with varying delays.
  ({ toServer, toClient }) => {
    for (const one of [toServer, toClient]) Object.assign(one, { delayMs: 20, jitterMs: 150 });
  },
  // Data arrives slowly.
  ({ toServer, toClient }) => {
    for (const one of [toServer, toClient]) one.bytesPerSecond = 20_000;
  },
  // Connections are reset several times.
  (proxy) => {
    proxy.reset();
    for (const at of [400, 800, 1200]) setTimeout(() => proxy.reset(), at).unref();
  },
  (proxy) => {
    proxy.refuse = true;
    proxy.reset();
  },
  // Connections are cut in the middle of a response or of a commit.
  ({ toClient }) => {
    toClient.cutWithin = () => Math.random() < 0.02;
  },
  ({ toServer }) => {
    toServer.cutWithin = (piece) => piece.includes('commit') || Math.random() < 0.005;
  },
];

interface Link {
  readonly name: string;
  readonly proxy: FaultProxy;
}

interface Replicator {
  readonly app: AppProcess;
  port: number;
}

export class Network implements AsyncDisposable {
  readonly links: Link[] = [];
  readonly replicators: Replicator[] = [];
  readonly #servers: readonly TestNode[];
  readonly #ledger = new Ledger();
  readonly #folder = mkdtempSync(join(tmpdir(), 'pgquorum-network-'));
  #stop: (() => Promise<number>) | null = null;
  #open: readonly number[] = [];

  constructor(servers: readonly TestNode[]) {
    this.#servers = servers;
  }

  get nodes(): NodeAddress[] {
    return this.#servers.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  }

  /** Addresses of the nodes through separate proxies for one client. */
  async through(who: string): Promise<NodeAddress[]> {
    const found: NodeAddress[] = [];
    for (const node of this.nodes) {
      const proxy = await FaultProxy.beforeUrl(node.url);
      this.links.push({ name: `${who} to ${node.name}`, proxy });
      found.push({ ...node, url: proxy.through(node.url) });
    }
    return found;
  }

  proxy(name: string): FaultProxy {
    return this.links.find((link) => link.name === name)!.proxy;
  }

  /** Starts the replicator that serves a node. */
  async start(name: string, env: Readonly<Record<string, string>>): Promise<void> {
    const logFile = join(this.#folder, `${name}.log`);
    const app = new AppProcess(
      'replicator',
      {
        ...env,
        PGQUORUM_REPLICATOR_NODES: name,
        PGQUORUM_METRICS_PORT: '0',
        PGQUORUM_LAG_READY_MAX_MS: String(lagReadyMaxMs),
      },
      logFile,
    );
    app.start();
    // Added to the list before waiting, so that it is ended with the others in any case.
    const replicator = { app, port: 0 };
    this.replicators.push(replicator);
    replicator.port = await eventually(
      `replicator ${name} listens`,
      () => /"port":(\d+),"msg":"metrics are served"/.exec(readFileSync(logFile, 'utf8'))?.[1],
      { everyMs: 100 },
    ).then(Number);
  }

  async waitingLoops(place: number): Promise<string[]> {
    const answer = await fetch(`http://127.0.0.1:${this.replicators[place]!.port}/readyz`);
    return ((await answer.json()) as { waiting: string[] }).waiting;
  }

  /** How many problems of edges the replicator sees. */
  async stuckEdges(place: number): Promise<number> {
    const text = await metricsAt(this.replicators[place]!.port);
    return ['edge_down', 'edge_starting', 'edge_lagging', 'edge_resync'].reduce(
      (sum, code) => sum + metricIn(text, 'pgquorum_problems', { code })!,
      0,
    );
  }

  write(nodes: readonly ClusterNode[], gateway: string | null): void {
    const prng = new Prng(Math.floor(Math.random() * 2 ** 31));
    const writer = new RandomWriter({
      servers: this.#servers,
      ledger: this.#ledger,
      random: () => prng.next() / 2 ** 32,
      collection,
      keys: 60,
      dimension: definition.dimension,
      gateway,
      numbers: new Map(nodes.map(({ name, number }) => [name, number])),
    });
    let writing = true;
    const work = async (): Promise<void> => {
      for (; writing; await sleep(10)) await writer.one();
    };
    const workers = Promise.all([work(), work()]);
    workers.catch(() => undefined); // the caller that stops them gets the error
    this.#stop = async () => {
      writing = false;
      try {
        await workers;
      } finally {
        await writer.close();
      }
      return writer.counts.acknowledged;
    };
  }

  /**
   * Applies the faults to all connections at once, a different one to each, until each connection has had all of them.
   */
  async afflict(): Promise<void> {
    for (const round of faults.keys()) {
      for (const [at, { proxy }] of this.links.entries()) faults[(round + at) % faults.length]!(proxy);
      await sleep(faultMs);
      for (const { proxy } of this.links) proxy.heal();
    }
  }

  /** Checks that a write on each node reaches all others, and that every replicator is ready. */
  async flows(marker: string): Promise<void> {
    for (const { name, url } of this.nodes)
      await withClient({ url }, (client) =>
        client.query(
          `insert into ${collection} (id, embedding, metadata)
            values ($1, array_fill(1, array[8])::vector, '{"w":"marker"}')`,
          [`${marker} ${name}`],
        ),
      );
    for (const from of this.nodes)
      for (const { name, url } of this.nodes)
        await eventually(
          `${marker}: a write on ${from.name} is on ${name}`,
          async () => {
            const id = `${marker} ${from.name}`;
            return (
              (await query({ url }, `select from pgquorum.version_${collection} where id = $1`, [id]))
                .length === 1
            );
          },
          { everyMs: 100 },
        ).catch((cause: unknown) => {
          throw new Error(`${(cause as Error).message}\n${this.#told()}`, { cause });
        });
    for (const place of this.replicators.keys()) {
      let why: string[] = [];
      await eventually(
        `${marker}: replicator ${place + 1} works`,
        async () =>
          (why = await this.waitingLoops(place)).length === 0 && (await this.stuckEdges(place)) === 0,
        { everyMs: 100 },
      ).catch((cause: unknown) => {
        throw new Error(`${(cause as Error).message}: ${JSON.stringify(why)}\n${this.#told()}`, { cause });
      });
    }
  }

  /** The last log lines of the replicators. */
  #told(): string {
    return this.nodes
      .map(({ name }) => readFileSync(join(this.#folder, `${name}.log`), 'utf8').slice(-3000))
      .join('\n');
  }

  /** Records how many connections each proxy has without faults. */
  count(): void {
    this.#open = this.links.map(({ proxy }) => proxy.open);
  }

  /** Checks that no proxy has more connections than before, except for a few that may just be opened. */
  async noneLeftOver(): Promise<void> {
    for (const [at, { name, proxy }] of this.links.entries())
      await eventually(
        `${name}: ${this.#open[at]} connections, as before`,
        () => {
          if (proxy.open > this.#open[at]! + 3) throw new Error(`there are ${proxy.open}`);
          return true;
        },
        { everyMs: 500 },
      );
    for (const { app } of this.replicators) expect(residentMb(app.pid!)).toBeLessThan(512);
  }

  async converged(): Promise<void> {
    expect(await this.stopWriting()).toBeGreaterThan(50);
    await convergedServers(this.#servers, collection);
    for (const server of this.#servers)
      expect(this.#ledger.audit(await readFinal(server, collection)).slice(0, 10)).toEqual([]);
  }

  async stopWriting(): Promise<number> {
    const stop = this.#stop;
    this.#stop = null;
    return (await stop?.()) ?? 0;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      await this.stopWriting();
    } finally {
      await Promise.all(this.replicators.map(({ app }) => app.kill('SIGKILL')));
      for (const { proxy } of this.links) await proxy[Symbol.asyncDispose]();
      rmSync(this.#folder, { recursive: true, force: true });
    }
  }
}

const residentMb = (pid: number): number =>
  Number(/VmRSS:\s+(\d+)/.exec(readFileSync(`/proc/${pid}/status`, 'utf8'))![1]) / 1024;
