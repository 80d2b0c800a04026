/** Runs three nodes, with replicators and a gateway as real processes, and creates the tables of a scenario on them. */
import { join } from 'node:path';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { testDefinition } from '#testing/cluster.pg.ts';
import type { Servers, TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { foundCluster } from '#core/membership/founding/found.pg.ts';
import { AppProcess } from '../harness/processes.ts';
import { supportSql } from './column-types.ts';
import type { Scenario } from './scenario.ts';
import type { Table } from './tables.ts';
import { createCollection } from '#core/schema/create/change.pg.ts';
import type { Health } from '#core/health/problems/problem.ts';

/** A collection whose writes must never wait for those of other collections. */
export const controlCollection = 'control';

/** Temporary errors: someone holds a lock, or a dropped slot is being created again. */
const passing = new Set(['table_busy', 'not_ready']);

export interface Refused {
  readonly table: Table;
  readonly reason: string;
}

export class FuzzCluster implements AsyncDisposable {
  readonly nodes: readonly TestServer[];
  readonly replicators: readonly AppProcess[];
  readonly #gateway: AppProcess;
  readonly #addresses: readonly NodeAddress[];
  readonly cluster = `fuzz-${Math.random().toString(36).slice(2, 8)}`;
  #http = '';

  constructor(servers: Servers, { replicators }: Scenario) {
    this.nodes = servers.nodes;
    this.#addresses = servers.nodes.map(({ name, url, zone }) => ({ name, url, zone, weight: 1 }));
    const env = {
      PGQUORUM_LOST_WRITES_MAX: '1000000000', // the clients make conflicts on purpose
      PGQUORUM_NODES: JSON.stringify(this.#addresses),
      PGQUORUM_CLUSTER: this.cluster,
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
      PGQUORUM_LOG_LEVEL: 'debug',
    };
    const log = (name: string): string => join(servers.folder, `${name}.log`);
    const served = replicators === 'one' ? [servers.nodes] : servers.nodes.map((node) => [node]);
    this.replicators = served.map((nodes, at) => {
      const names = nodes.map(({ name }) => name).join(',');
      return new AppProcess(
        'replicator',
        { ...env, PGQUORUM_REPLICATOR_NODES: names },
        log(`replicator-${at + 1}`),
        { restarts: true },
      );
    });
    this.#gateway = new AppProcess(
      'gateway',
      { ...env, PGQUORUM_HTTP_PORT: '0', PGQUORUM_GRPC_PORT: '0' },
      log('gateway'),
    );
  }

  async start(): Promise<void> {
    await foundCluster({ nodes: this.#addresses, cluster: this.cluster, log: 'wal' });
    await createCollection({
      nodes: this.#addresses,
      name: controlCollection,
      definition: testDefinition,
    });
    for (const app of [...this.replicators, this.#gateway]) app.start();
    this.#http = (await this.#gateway.listening()).http;
  }

  /**
   * Creates the tables with some rows and attaches them. Returns the tables that are collections now, and the reason
   * why others were refused.
   */
  async attach(scenario: Scenario): Promise<{ attached: Table[]; refused: Refused[]; jobs: string[] }> {
    const attached: Table[] = [];
    const refused: Refused[] = [];
    const jobs: string[] = [];
    await Promise.all(this.nodes.map((node) => this.#create(node, scenario)));
    for (const table of scenario.tables) {
      const parent = table.references.find((reference) => !attached.includes(reference.table));
      if (parent !== undefined) {
        refused.push({ table, reason: 'refers to a table that is not attached' });
        continue;
      }
      const answer = await this.#request(table, table.attach);
      if (answer.status === 202) {
        attached.push(table);
        jobs.push((answer.body as { job: { id: string } }).job.id);
      } else refused.push({ table, reason: reasonOf(table, answer) });
    }
    return { attached, refused, jobs };
  }

  async #create(node: TestServer, scenario: Scenario): Promise<void> {
    const { tables } = scenario;
    const place = this.nodes.indexOf(node);
    for (const statement of supportSql) await query(node, statement);
    for (const table of tables.filter(({ home }) => home === null || home === place))
      for (const statement of table.ddl)
        await query(node, statement).catch((cause: unknown) => {
          throw new Error(`${(cause as Error).message}: ${statement}`, { cause });
        });
    // Before the attach, the rows of an application are on one node only.
    for (const table of tables.filter(({ home, writer }) => (home ?? writer ?? 0) === place))
      for (const sql of scenario.rowsBefore(table)) await query(node, sql);
  }

  /**
   * Waits until health reports that the table was replaced, then attaches it again with one call. Returns the id of the
   * job.
   */
  async attachAgain(table: Table, merge: string): Promise<string> {
    await eventually(`health names ${table.name}, whose table was replaced`, async () =>
      (await this.health()).problems.some(({ what }) => what.includes(table.name)),
    );
    const { status, body } = await this.#request(table, { ...table.attach, merge });
    if (status !== 202)
      throw new Error(`attaching ${table.name} again was answered ${status} ${JSON.stringify(body)}`);
    return (body as { job: { id: string } }).job.id;
  }

  async #request(table: Table, request: object): Promise<{ status: number; body: unknown }> {
    return eventually(`attaching ${table.name} is answered for good`, async () => {
      const response = await fetch(`${this.#http}/v1/collections/${table.name}/attach`, {
        method: 'POST',
        headers: { 'content-type': 'application/json' },
        body: JSON.stringify(request),
      });
      const body = (await response.json()) as { code?: string };
      return !passing.has(body.code ?? '') && { status: response.status, body };
    });
  }

  async job(id: string): Promise<{ state: string; error: unknown }> {
    return (await (await fetch(`${this.#http}/v1/jobs/${id}`)).json()) as { state: string; error: unknown };
  }

  async health(): Promise<Health> {
    return (await (await fetch(`${this.#http}/v1/cluster/health`)).json()) as Health;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.replicators, this.#gateway].map((app) => app.kill('SIGKILL')));
  }
}

/** A refusal must name the problem and the solution. Any other response is a bug. */
function reasonOf(table: Table, { status, body }: { status: number; body: unknown }): string {
  const { code, refusals } = body as {
    code?: string;
    refusals?: { reason: string; wayOut: string }[];
  };
  const clear = refusals?.every(({ reason, wayOut }) => reason.length > 0 && wayOut.length > 0) ?? false;
  if (code !== 'attach_refused' || !clear)
    throw new Error(
      `attaching ${table.name} was answered ${status} ${JSON.stringify(body)}\n${table.ddl.join(';\n')}`,
    );
  return refusals![0]!.reason.replaceAll(/t\d_\d\w*/g, 't');
}
