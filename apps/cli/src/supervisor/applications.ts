/**
 * Runs the gateway, the replicators and the local model. Each node has its own replicator process, so a crash only
 * interrupts the replication of one node.
 */
import { get } from 'node:https';
import { join } from 'node:path';
import type { StatusBoard } from '#core/health/index.pg.ts';
import { stuckEdges } from '#core/health/index.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import type { NodeAddress, Settings } from '#core/platform/config/settings.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import type { DataFolder } from '#local-cluster/data-folder.ts';
import type { Links } from '#local-cluster/links.ts';
import { portOr } from '#local-cluster/ports.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, timeoutSignal } from '#core/platform/runtime.ts';
import { settingsAsEnvironment } from '../settings.ts';
import { SupervisedChild, type ChildOptions } from './child.ts';
import { loginOf } from '#core/postgres/connect.pg.ts';
import type { LocalModel } from '#local-cluster/local-model.ts';

const drainMs = 15_000;
const probeEveryMs = 50;
const probeTimeoutMs = 2000;
/** How often to print the reason while the cluster is not ready. */
const printEveryMs = 10_000;
/** If a process fails this often before the gateway was ever ready, give up. */
const failuresMax = 5;

export interface ApplicationsOptions {
  readonly settings: Settings;
  readonly folder: DataFolder;
  /** The nodes from the settings. Other nodes of the cluster are found through them. */
  readonly listed: readonly NodeAddress[];
  /**
   * Simulated regions. If set, each replicator is in the region of its node, and the gateway is in the region of the
   * first node.
   */
  readonly links: Links | undefined;
  /** All nodes and witnesses of the cluster. */
  readonly nodes: readonly { readonly name: string }[];
  /** Executes the gateway's requests about the embedded nodes, if there are any. */
  readonly onRequest: AskSupervisor | undefined;
  readonly model: LocalModel | undefined;
  readonly print: (line: string) => void;
  /** Called with the pids of all running processes when one starts or ends. */
  readonly onChange: (pids: readonly number[]) => void;
}

export class Applications {
  readonly #options: ApplicationsOptions;
  readonly #gateway: SupervisedChild;
  /** The replicator processes, by node name. */
  readonly #replicators = new Map<string, SupervisedChild>();
  readonly #models: SupervisedChild[];
  #stopping = false;
  #ports = { http: 0, grpc: 0, sql: 0 };
  /** The replicators share a host, so they take consecutive ports. */
  #metricsPortsUsed = 0;
  #wasReady = false;

  constructor(options: ApplicationsOptions) {
    this.#options = options;
    const { model, onRequest } = options;
    const environment = () => this.#gatewayEnvironment();
    this.#gateway = this.#child({ name: 'gateway', entry: entryOf('gateway'), environment, onRequest });
    this.#models = model ? [this.#child({ ...model, name: 'model', environment: () => process.env })] : [];
    for (const { name } of options.nodes) this.#replicators.set(name, this.#replicator(name));
  }

  #replicator(name: string): SupervisedChild {
    const { settings, print } = this.#options;
    const own: Record<string, string> = { PGQUORUM_REPLICATOR_NODES: name };
    if (settings.metricsPort) {
      const port = settings.metricsPort + this.#metricsPortsUsed++;
      own['PGQUORUM_METRICS_PORT'] = String(port);
      print(`the replicator of ${name} listens on port ${port}`);
    }
    const environment = () => this.#environment(name, own);
    return this.#child({ name: `replicator-${name}`, entry: entryOf('replicator'), environment });
  }

  get #children(): SupervisedChild[] {
    return [this.#gateway, ...this.#replicators.values(), ...this.#models];
  }

  /**
   * Adjusts the replicators to the current nodes of the cluster. A new replicator finds the address of its node through
   * the other nodes.
   */
  async follow(names: readonly string[]): Promise<void> {
    if (this.#stopping) return;
    const gone = [...this.#replicators].filter(([name]) => !names.includes(name));
    const fresh = names.filter((name) => !this.#replicators.has(name));
    for (const [name] of gone) this.#replicators.delete(name);
    for (const name of fresh) this.#replicators.set(name, this.#replicator(name));
    await Promise.all([
      ...fresh.map((name) => this.#replicators.get(name)!.start()),
      stopEach(gone.map(([, child]) => child)),
    ]);
  }

  get addresses(): { http: string; grpc: string } {
    const { settings } = this.#options;
    const host = reachable(settings.host);
    const scheme = settings.tlsCertFile === undefined ? 'http' : 'https';
    return { http: `${scheme}://${host}:${this.#ports.http}`, grpc: `${host}:${this.#ports.grpc}` };
  }

  /** The URL of the SQL port, if that is open. It has a password only for the role of embedded nodes. */
  get sqlUrl(): string | undefined {
    const { settings, listed, onRequest } = this.#options;
    const role = settings.sqlRoles?.[0];
    if (role === undefined) return undefined;
    const own = loginOf(listed[0]!);
    const url = new URL(
      `postgres://${reachable(settings.host)}:${this.#ports.sql}/${encodeURIComponent(own.database)}`,
    );
    url.username = encodeURIComponent(role);
    if (onRequest !== undefined && role === own.role) url.password = new URL(listed[0]!.url).password;
    return url.href;
  }

  async start(): Promise<void> {
    await Promise.all(this.#children.map((child) => child.start()));
  }

  /**
   * Waits until the gateway serves and replication works between the nodes that are up, or until the signal aborts.
   * Calls `onStuck` every ten seconds while the gateway serves but replication between two nodes does not work.
   */
  async waitUntilReady(board: StatusBoard, signal: AbortSignal, onStuck: () => void): Promise<void> {
    let printedAt = monotonicMs();
    const isReady = async (): Promise<boolean> => {
      const ofGateway = await this.#probe();
      const reason =
        ofGateway ??
        (await whyNotReplicating(board, this.#options.settings)) ??
        (await whyNoModel(this.#options.model));
      if (reason === undefined) return true;
      const failing = this.#children.find((child) => child.failures >= failuresMax);
      if (failing !== undefined)
        throw new PgquorumError(
          'embedded_failed',
          `${failing.name} crashed ${failuresMax} times: ${failing.lastError}`,
        );
      if (monotonicMs() - printedAt > printEveryMs) {
        if (ofGateway === undefined) onStuck();
        this.#options.print(`not ready yet: ${reason}`);
        printedAt = monotonicMs();
      }
      return false;
    };
    if (!signal.aborted && (await until(isReady, { everyMs: probeEveryMs, stop: signal })))
      this.#wasReady = true;
  }

  /**
   * Stops the gateway first, so that no new writes arrive while the replicators send what is left. Returns the names of
   * the processes that had to be killed.
   */
  async stop(): Promise<string[]> {
    this.#stopping = true;
    const gateway = await stopEach([this.#gateway]);
    const replicators = await stopEach([...this.#replicators.values()]);
    return [...gateway, ...replicators, ...(await stopEach(this.#models))];
  }

  #child(own: Omit<ChildOptions, 'logFile' | 'print' | 'onChange'>): SupervisedChild {
    const { folder, print, onChange } = this.#options;
    return new SupervisedChild({
      ...own,
      logFile: join(folder.logs, `${own.name}.log`),
      print,
      onChange: () => onChange(this.#children.map((child) => child.pid).filter((pid) => pid !== undefined)),
    });
  }

  #environment(beside: string, own: Record<string, string>): NodeJS.ProcessEnv {
    const { settings, listed, links, folder } = this.#options;
    const seen = { ...settings, nodes: [...listed], ...links?.seenFrom(beside) };
    return {
      ...process.env,
      // With DNS discovery, pass no node addresses: each process looks them up when it starts.
      ...settingsAsEnvironment(settings.discovery === undefined ? seen : settings),
      // Unset, because a process refuses this setting together with node addresses. The addresses in `nodes` already
      // point to the proxies that simulate the round trips.
      PGQUORUM_ROUND_TRIP_MS: '',
      PGQUORUM_DATA_DIR: folder.root,
      ...own,
    };
  }

  /**
   * The environment of the gateway. Each start may choose other ports until the gateway was ready for the first time.
   * After that, users know the ports, so a restart must use the same ones.
   */
  async #gatewayEnvironment(): Promise<NodeJS.ProcessEnv> {
    const { settings, listed, links, print } = this.#options;
    const taken = new Set<number>();
    const choose = async (what: string, wanted: number): Promise<number> => {
      let port = await portOr(wanted, settings.host);
      while (taken.has(port)) port = await portOr(0, settings.host);
      if (wanted !== 0 && port !== wanted) print(`port ${wanted} is in use: ${what} listens on port ${port}`);
      taken.add(port);
      return port;
    };
    if (!this.#wasReady)
      this.#ports = {
        http: await choose('HTTP', settings.httpPort),
        grpc: await choose('gRPC', settings.grpcPort),
        sql: settings.sqlRoles === undefined ? 0 : await choose('SQL', settings.sqlPort),
      };
    const first = listed[0]!;
    return this.#environment(first.name, {
      ...(links === undefined ? {} : { PGQUORUM_ZONE: settings.zone ?? first.zone }),
      PGQUORUM_HTTP_PORT: String(this.#ports.http),
      PGQUORUM_GRPC_PORT: String(this.#ports.grpc),
      PGQUORUM_SQL_PORT: String(this.#ports.sql),
    });
  }

  /** Undefined if the gateway is ready, else the reason why not. */
  async #probe(): Promise<string | undefined> {
    if (this.#gateway.pid === undefined) return 'the gateway is not running';
    try {
      const { status, body } = await askReady(this.addresses.http);
      return status === 200 ? undefined : detailOf(body);
    } catch (cause) {
      const { cause: inner, message } = cause as Error;
      return `the gateway does not answer (${inner instanceof Error ? inner.message : message})`;
    }
  }
}

const entryOf = (app: string): string => join(projectRoot, 'dist/apps', app, 'src/main.js');

async function whyNoModel(model: LocalModel | undefined): Promise<string | undefined> {
  if (model === undefined) return undefined;
  const loading = `${model.endpoint.model} is being loaded; the first start fetches it from the model hub`;
  const asked = fetch(model.endpoint.url, { method: 'HEAD', signal: timeoutSignal(probeTimeoutMs) });
  return asked.then(
    () => undefined,
    () => loading,
  );
}

interface ReadyAnswer {
  readonly status: number;
  readonly body: string;
}

async function askReady(base: string): Promise<ReadyAnswer> {
  const url = `${base}/readyz`;
  if (url.startsWith('https:')) return askSecurely(url);
  const answer = await fetch(url, { signal: timeoutSignal(probeTimeoutMs) });
  return { status: answer.status, body: await answer.text() };
}

/**
 * Sends the readiness probe over HTTPS without verifying the certificate, which is for the gateway's public name and
 * not for this address. That is safe, because we have started the gateway on this machine and send nothing secret to
 * it.
 */
function askSecurely(url: string): Promise<ReadyAnswer> {
  return new Promise((resolve, reject) => {
    const sent = get(
      url,
      { rejectUnauthorized: false, signal: timeoutSignal(probeTimeoutMs), agent: false },
      (answer) => {
        let body = '';
        answer.setEncoding('utf8');
        answer.on('data', (text: string) => (body += text));
        answer.on('end', () => resolve({ status: answer.statusCode ?? 0, body }));
        answer.on('error', reject);
      },
    );
    sent.on('error', reject);
  });
}

/** Says why replication does not work yet. Reads the databases, because the gateway's health needs an API key. */
async function whyNotReplicating(
  board: StatusBoard,
  { kafkaBrokers }: Settings,
): Promise<string | undefined> {
  const { reports, edges } = await board.read();
  const stuck = stuckEdges(reports, edges);
  if (stuck.length > 0) return stuck.join('; ');
  // An edge from a node that is down moves later.
  const reached = reports.filter(({ facts }) => facts !== null);
  const readsWal = reached
    .flatMap(({ facts }) => facts!.sources)
    .some(({ origin, log }) => log === 'wal' && reached.some(({ number }) => number === origin));
  return kafkaBrokers !== undefined && readsWal ? 'the move from the WAL to Kafka has not ended' : undefined;
}

async function stopEach(children: readonly SupervisedChild[]): Promise<string[]> {
  const stopped = await Promise.all(
    children.map(async (child) => ((await child.stop(drainMs)) ? undefined : child.name)),
  );
  return stopped.filter((name) => name !== undefined);
}

function detailOf(body: string): string {
  try {
    const { detail } = JSON.parse(body) as { detail?: unknown };
    return typeof detail === 'string' ? detail : body;
  } catch {
    return body;
  }
}

/** An address that clients can use. For a server that listens on all addresses, this is the loopback address. */
function reachable(host: string): string {
  if (host === '0.0.0.0') return '127.0.0.1';
  if (host === '::') return '[::1]';
  return host.includes(':') ? `[${host}]` : host;
}
