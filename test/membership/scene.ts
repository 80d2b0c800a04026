/**
 * A cluster on some of the test's databases, with one replicator process that serves all nodes, and a gateway.
 */
import { join } from 'node:path';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { AppProcess } from '../harness/processes.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';

/** Long, because a slow process must not look like one that never reaches its failpoint. */
const diesWithinMs = 300_000;

export interface JobBody {
  readonly id: string;
  readonly state: string;
  readonly home: string;
  readonly result?: Record<string, unknown>;
  readonly error?: { readonly code: string; readonly detail: string };
}

export interface SceneOptions {
  readonly log: 'wal' | 'kafka';
  /** The number of databases. The first `members` of them are nodes. */
  readonly databases: number;
  readonly members: number;
  /** Separate servers for the databases, which may be killed. */
  readonly servers?: Pick<FreshNodes, 'nodes'>;
  /** Starts one replicator process per member instead of one for all. */
  readonly each?: boolean;
  readonly env?: Record<string, string>;
  /** The weights of the members. Default: 1 for each. */
  readonly weights?: readonly number[];
  /** Creates the databases without pgquorum's schema. */
  readonly bare?: boolean;
  /** Uses servers on which the role may set session_replication_role, as the script for schema changes allows it. */
  readonly originPrivileges?: true;
}

export class Scene implements AsyncDisposable {
  readonly fresh: Pick<FreshNodes, 'nodes' | 'cluster'> & AsyncDisposable;
  readonly gateway: TestGateway;
  readonly replicators: readonly AppProcess[];
  readonly brokers: readonly string[] | null;
  readonly #folder: string;
  #ended = false;

  private constructor(
    fresh: Scene['fresh'],
    parts: {
      gateway: TestGateway;
      replicators: readonly AppProcess[];
      folder: string;
      brokers: readonly string[] | null;
    },
  ) {
    this.fresh = fresh;
    this.gateway = parts.gateway;
    this.replicators = parts.replicators;
    this.brokers = parts.brokers;
    this.#folder = parts.folder;
  }

  static async start({
    log,
    databases,
    members,
    servers,
    each,
    bare,
    originPrivileges,
    env = {},
    weights,
  }: SceneOptions): Promise<Scene> {
    const fresh =
      servers === undefined
        ? await freshNodes({
            count: databases,
            bare: bare === true,
            ...(originPrivileges && { originPrivileges }),
          })
        : {
            nodes: servers.nodes,
            cluster: `m${Math.random().toString(36).slice(2, 10)}`,
            [Symbol.asyncDispose]: () => Promise.resolve(),
          };
    const brokers = log === 'kafka' ? (await sharedKafka()).brokers : null;
    const folder = mkdtempSync(join(tmpdir(), 'pgquorum-members-'));
    const nodes = fresh.nodes
      .slice(0, members)
      .map(({ name, url, zone }, at) => ({ name, url, zone, weight: weights?.[at] ?? 1 }));
    const settings = {
      ...(brokers === null ? {} : { PGQUORUM_KAFKA_BROKERS: brokers.join(',') }),
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
      ...env,
    };
    const gateway = await startGateway({ nodes, cluster: fresh.cluster, env: settings });
    const replicators = (each === true ? nodes.map(({ name }) => name) : [null]).map(
      (name) =>
        new AppProcess(
          'replicator',
          {
            ...settings,
            PGQUORUM_NODES: JSON.stringify(nodes),
            PGQUORUM_CLUSTER: fresh.cluster,
            ...(name === null ? {} : { PGQUORUM_REPLICATOR_NODES: name }),
          },
          join(folder, 'replicator.log'),
        ),
    );
    return new Scene(fresh, { gateway, replicators, folder, brokers });
  }

  /** The replicator that serves all nodes. */
  get replicator(): AppProcess {
    return this.replicators[0]!;
  }

  get log(): string {
    return readFileSync(join(this.#folder, 'replicator.log'), 'utf8');
  }

  /** Restarts the replicator that serves all nodes, and waits until it dies at the failpoint. */
  async dies(point: Failpoint, time = 1): Promise<void> {
    await this.replicator.kill('SIGTERM');
    this.replicator.start({ PGQUORUM_TEST_FAULTS: 'on', PGQUORUM_TEST_FAILPOINT: `${point}:${time}` });
    const killer = setTimeout(() => void this.replicator.kill('SIGTERM'), diesWithinMs);
    const endedBy = await this.replicator.endedBy();
    clearTimeout(killer);
    if (endedBy !== 'SIGKILL') throw new Error(`it did not come to ${point}:${time}\n${this.#logEnd}`);
  }

  get #logEnd(): string {
    return this.log.split('\n').slice(-30).join('\n');
  }

  async query<T extends object>(node: number, sql: string, values: unknown[] = []): Promise<T[]> {
    return query<T>(this.fresh.nodes[node]!, sql, values);
  }

  async call<T>(method: string, path: string, body?: unknown): Promise<T> {
    const send = () => this.gateway.send(method, path, body === undefined ? {} : { body });
    if (method !== 'GET' && method !== 'PUT') return (await send()).body as T;
    // These requests may be repeated. On a busy machine the gateway may assume that a node is down.
    const answer = await eventually(`${method} ${path} is answered`, async () => {
      const found = await send();
      return found.status === 503 || found.status === 504 ? null : found;
    });
    return answer.body as T;
  }

  job = async (id: string): Promise<JobBody> => this.call<JobBody>('GET', `/v1/jobs/${id}`);

  /** Describes the state of a job for the error message of a failed test. */
  async explain(id: string): Promise<string> {
    return `${JSON.stringify(await this.job(id))}\n${this.#logEnd}`;
  }

  async finished(id: string): Promise<JobBody> {
    return eventually(`job ${id} ends`, async () => {
      const job = await this.job(id);
      return ['done', 'failed', 'cancelled'].includes(job.state) ? job : null;
    }).catch(async (cause: unknown) => {
      throw new Error(await this.explain(id), { cause });
    });
  }

  /** Rows with their versions, as one text for each key. */
  async state(node: number, collection: string): Promise<string[]> {
    const rows = await this.query<{ line: string }>(
      node,
      `select (v.id, v.hlc, v.origin, v.counter, v.clock, v.deleted, t.embedding)::text as line
       from pgquorum.version_${collection} v left join ${collection} t using (id) order by v.id`,
    );
    return rows.map(({ line }) => line);
  }

  async converged(nodes: readonly number[], collection: string): Promise<void> {
    await eventually(`nodes ${nodes.join(', ')} hold the same`, async () => {
      const states = await Promise.all(nodes.map((node) => this.state(node, collection)));
      return states.every((state) => state.join('\n') === states[0]!.join('\n')) && states[0]!.length > 0;
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#ended) return;
    this.#ended = true;
    await Promise.all(this.replicators.map((replicator) => replicator.kill('SIGKILL')));
    await this.gateway[Symbol.asyncDispose]();
    await this.fresh[Symbol.asyncDispose]();
    rmSync(this.#folder, { recursive: true, force: true });
  }
}
