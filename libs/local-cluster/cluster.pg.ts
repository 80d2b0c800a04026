/** The nodes of `npm start`. Finds or creates them, restarts them when they crash, and stops them together. */
import { join } from 'node:path';
import { backoffMs } from '#core/platform/backoff.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { serverAccount } from './account.ts';
import type { EmbeddedNodeView, NodeRequest } from './channel.ts';
import { choosePostgres, type ChoiceOptions } from './choice.pg.ts';
import type { Origin } from './installation.ts';
import { EmbeddedNode, majorOfData } from './node.pg.ts';
import type { ServerSettings } from './server-settings.ts';

/** The gateway is in the first zone. */
export const zones: readonly string[] = ['z1', 'z2', 'z3'];
const restartBackoff = { firstMs: 200, maxMs: 10_000 };

/**
 * The names and zones of the nodes. Zones are assigned round-robin. A data folder never gets fewer nodes than it had
 * before, because they may hold shards.
 */
function placesIn(nodesFolder: string, count: number | undefined): { name: string; zone: string }[] {
  let known = zones.length;
  while (majorOfData(nodesFolder, `n${known + 1}`) !== undefined) known += 1;
  if (count !== undefined && count < known)
    throw new PgquorumError(
      'invalid_request',
      `the data folder has ${known} nodes: start it without --nodes, and take nodes out with pgquorum nodes resize`,
    );
  return Array.from({ length: count ?? known }, (_, at) => ({
    name: `n${at + 1}`,
    zone: zones[at % zones.length]!,
  }));
}

export interface ClusterOptions extends ChoiceOptions {
  readonly serverSettings?: ServerSettings | undefined;
  readonly count?: number | undefined;
  /** Called when a node starts or ends, with the pids of all running nodes. */
  readonly onChange: (pids: readonly number[]) => void;
}

export class EmbeddedCluster {
  readonly #options: ClusterOptions;
  readonly #stopping = new AbortController();
  readonly #repairs = new Map<EmbeddedNode, Promise<void>>();
  /** The nodes that were stopped on request. Nothing stores this, so the next run starts all nodes. */
  readonly #stopped = new Set<EmbeddedNode>();
  /** Requests to stop and start nodes run one at a time. */
  #lastRequest: Promise<unknown> = Promise.resolve();
  #nodes: EmbeddedNode[] = [];
  /** The settings with which backups and trial restores find the Postgres programs of the nodes. Set by `start`. */
  programs: Origin | undefined;

  constructor(options: ClusterOptions) {
    this.#options = options;
  }

  get nodes(): NodeAddress[] {
    return this.#nodes.map(({ name, zone, url }) => ({ name, zone, url, weight: 1 }));
  }

  /**
   * Starts all nodes. If a node that was ready in an earlier run does not start, the others run without it, and its
   * start is retried in the background.
   */
  async start(): Promise<void> {
    const { folder, print, signal } = this.#options;
    const nodesFolder = join(folder.serverFolder, 'nodes');
    const places = placesIn(nodesFolder, this.#options.count);
    const majors = places.map(({ name }) => majorOfData(nodesFolder, name));
    const installation = await choosePostgres(
      this.#options,
      majors.find((major) => major !== undefined),
    );
    signal.throwIfAborted();
    this.programs = { pgSource: 'machine', pgBin: installation.folder };
    this.#nodes = places.map(({ name, zone }) => {
      const account = serverAccount(join(nodesFolder, name, 'data'));
      return new EmbeddedNode({
        name,
        zone,
        nodesFolder,
        logFile: join(folder.logs, `postgres-${name}.log`),
        installation,
        account,
        settings: this.#options.serverSettings,
      });
    });
    const started = await Promise.allSettled(this.#nodes.map((node) => this.#startOne(node)));
    const failed = started.flatMap((result, at) =>
      result.status === 'rejected' ? [{ node: this.#nodes[at]!, cause: result.reason as Error }] : [],
    );
    if (failed.length === 0) return;
    if (failed.length === started.length || failed.some(({ node }) => !node.isKnown)) {
      await this.stop();
      throw failed[0]!.cause;
    }
    for (const { node, cause } of failed) {
      print(`node ${node.name} does not start, the other nodes continue without it: ${cause.message}`);
      this.#watch(node);
      this.#repair(node);
    }
  }

  /** Stops all nodes at the same time. Committed data stays. Returns the names of the nodes that had to be killed. */
  async stop(): Promise<string[]> {
    this.#stopping.abort();
    await Promise.all([this.#lastRequest, ...this.#repairs.values()]);
    const stopped = await Promise.all(
      this.#nodes.map(async (node) => ((await node.stop('fast')) ? undefined : node.name)),
    );
    return stopped.filter((name) => name !== undefined);
  }

  /** Executes a request of the gateway, and returns all nodes as they are afterwards. */
  async execute(request: NodeRequest): Promise<EmbeddedNodeView[]> {
    const node = this.#nodes.find(({ name }) => 'name' in request && name === request.name);
    if (node !== undefined) {
      const done = this.#lastRequest.then(() =>
        request.kind === 'stop' ? this.#stopOnRequest(node) : this.#startOnRequest(node),
      );
      this.#lastRequest = done.catch(() => undefined); // the caller of `execute` gets the error
      await done;
    }
    return this.#nodes.map((member) => ({
      name: member.name,
      state: this.#stopped.has(member) ? 'stopped' : this.#repairs.has(member) ? 'starting' : 'running',
    }));
  }

  async #stopOnRequest(node: EmbeddedNode): Promise<void> {
    if (this.#stopped.has(node)) return;
    this.#stopped.add(node);
    await this.#repairs.get(node);
    await node.stop('fast');
    this.#options.print(
      `node ${node.name} was stopped on request; \`pgquorum nodes start ${node.name}\` starts it`,
    );
  }

  /** If the start fails, the node stays stopped, and can be started again. */
  async #startOnRequest(node: EmbeddedNode): Promise<void> {
    if (!this.#stopped.has(node) || this.#stopping.signal.aborted) return;
    await this.#startAgain(node);
    this.#stopped.delete(node);
  }

  async #startAgain(node: EmbeddedNode): Promise<void> {
    await node.startAgain();
    this.#changed();
    this.#options.print(`node ${node.name} is up again`);
  }

  async #startOne(node: EmbeddedNode): Promise<void> {
    await node.start();
    this.#watch(node);
    this.#changed();
  }

  #watch(node: EmbeddedNode): void {
    node.server.onExit((how) => {
      this.#changed();
      if (this.#stopping.signal.aborted || this.#repairs.has(node) || this.#stopped.has(node)) return;
      this.#options.print(`node ${node.name} ended unexpectedly (${how}) and will be restarted`);
      this.#repair(node);
    });
  }

  #repair(node: EmbeddedNode): void {
    this.#repairs.set(
      node,
      this.#restart(node).finally(() => this.#repairs.delete(node)),
    );
  }

  /**
   * Tries to start the node until it runs or the cluster stops. A failed start also counts as an exit of the server,
   * but does not start a second retry loop.
   */
  async #restart(node: EmbeddedNode): Promise<void> {
    const { signal } = this.#stopping;
    const isOver = async (): Promise<boolean> => {
      try {
        if (!signal.aborted && !this.#stopped.has(node)) await this.#startAgain(node);
        return true;
      } catch (cause) {
        this.#options.print(`node ${node.name} does not start: ${(cause as Error).message}`);
        return false;
      }
    };
    await until(isOver, { everyMs: (pauses) => backoffMs(restartBackoff, pauses), stop: signal });
  }

  #changed(): void {
    this.#options.onChange(this.#nodes.map((node) => node.server.pid).filter((pid) => pid !== undefined));
  }
}
