/** Gateways and replicators as processes, each of this release or of the next one. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { withClient } from '#embedded/database.pg.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { AppProcess } from '../harness/processes.ts';
import { buildNextRelease } from './next-release.ts';

export type Release = 'this' | 'next';

export interface Started {
  readonly process: AppProcess;
  readonly log: () => string;
}

export interface StartedGateway extends Started {
  readonly url: string;
  /** It repeats no call, so every failure shows. */
  readonly client: PgquorumClient;
}

export class Deployment implements AsyncDisposable {
  readonly servers: Servers;
  readonly cluster = 'upgraded';
  readonly #roots: Readonly<Record<Release, string>>;
  readonly #all: AppProcess[] = [];

  constructor(servers: Servers) {
    this.servers = servers;
    this.#roots = { this: projectRoot, next: buildNextRelease(servers.folder) };
  }

  get nodes() {
    return this.servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
  }

  get env(): Record<string, string> {
    const ports = { PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' };
    return { PGQUORUM_NODES: JSON.stringify(this.nodes), PGQUORUM_CLUSTER: this.cluster, ...ports };
  }

  start(app: 'gateway' | 'replicator', release: Release, env: Record<string, string> = {}): Started {
    const file = join(this.servers.folder, `${app}-${release}-${this.#all.length}.log`);
    const process = new AppProcess(app, { ...this.env, ...env }, file, { root: this.#roots[release] });
    this.#all.push(process);
    process.start();
    return { process, log: () => readFileSync(file, 'utf8') };
  }

  /** Resolves when the process runs the Raft member of the node. `stopOld` is called while it stands by. */
  async replicator(release: Release, node: string, stopOld?: () => Promise<void>): Promise<Started> {
    const place = this.nodes.findIndex(({ name }) => name === node);
    const sql = 'select coalesce(max(epoch), 0)::int as epoch from pgquorum.raft';
    const epoch = async () => (await this.query<{ epoch: number }>(place, sql))[0]!.epoch;
    const before = await epoch();
    const started = this.start('replicator', release, { PGQUORUM_REPLICATOR_NODES: node });
    await eventually(`the replicator of ${node} has started`, () =>
      started.log().includes('replicator started'),
    );
    await stopOld?.();
    await eventually(`it runs the member of ${node}`, async () => (await epoch()) > before);
    return started;
  }

  /** Resolves when it is ready. */
  async gateway(release: Release): Promise<StartedGateway> {
    const started = this.start('gateway', release);
    const { http: url } = await started.process.listening();
    await eventually('the gateway is ready', async () => (await fetch(`${url}/readyz`)).ok);
    return { ...started, url, client: new PgquorumClient({ url, retries: 0, deadlineMs: 120_000 }) };
  }

  query<R extends object = Record<string, unknown>>(place: number, text: string): Promise<R[]> {
    return withClient(this.nodes[place]!.url, async (client) => (await client.query(text)).rows as R[]);
  }

  onAll<R extends object = Record<string, unknown>>(text: string): Promise<R[][]> {
    return Promise.all(this.nodes.map((_, place) => this.query<R>(place, text)));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#all.map((process) => process.kill('SIGKILL')));
  }
}
