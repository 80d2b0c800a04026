/** Serves /healthz, /readyz, /primary, /replica and /metrics of this process if PGQUORUM_METRICS_PORT is set. */
import { createServer, type IncomingMessage, type Server, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import {
  Inject,
  Injectable,
  type BeforeApplicationShutdown,
  type OnApplicationBootstrap,
} from '@nestjs/common';
import { HealthMetrics } from '#core/health/index.ts';
import { isDatabaseError } from '#core/postgres/classify.ts';
import { isOpenWriter, requestWriter } from '#core/writer/index.pg.ts';
import { servedOf } from './loops.ts';
import { isLearner, witnessesOf } from '#core/topology/index.ts';
import { REPLICATION, type Replication } from '#host/replicator/replication.ts';

@Injectable()
export class StatusServer implements OnApplicationBootstrap, BeforeApplicationShutdown {
  readonly #replication: Replication;
  /** Concurrent requests share one statement for each node. */
  readonly #asking = new Map<string, Promise<boolean | null>>();
  #server: Server | null = null;
  #requesting: Promise<void> | undefined;

  constructor(@Inject(REPLICATION) replication: Replication) {
    this.#replication = replication;
  }

  async onApplicationBootstrap(): Promise<void> {
    const { settings, logger } = this.#replication;
    if (settings.metricsPort === undefined) return;
    const health = new HealthMetrics(this.#replication.metrics.registry, this.#replication.checks);
    const server = createServer((request, response) => {
      this.#answer(request, response, health).catch((err: unknown) => {
        logger.error({ err, path: request.url }, 'a request for the status of this process failed');
        response.writeHead(500).end();
      });
    });
    await new Promise<void>((resolve, reject) => {
      server.once('error', reject);
      server.listen(settings.metricsPort, settings.host, resolve);
    });
    this.#server = server;
    logger.info({ port: (server.address() as AddressInfo).port }, 'metrics are served');
  }

  async #answer(request: IncomingMessage, response: ServerResponse, health: HealthMetrics): Promise<void> {
    const [path, query] = (request.url ?? '/').split('?');
    if (path === '/metrics') {
      const { metrics, view } = this.#replication;
      health.show(await view.board.examine(), view.nodes.clusterVersion);
      const text = await metrics.registry.metrics();
      response.writeHead(200, { 'content-type': metrics.registry.contentType }).end(text);
    } else if (path === '/healthz')
      response.writeHead(200, { 'content-type': 'application/json' }).end('{"status":"ok"}');
    else if (path === '/readyz') await this.#ready(response);
    else if (path === '/primary' || path === '/replica')
      await this.#role(response, path.slice(1), new URLSearchParams(query).get('node'));
    else response.writeHead(404).end();
  }

  /** For load balancers: 200 if the node has this role, and otherwise 503. */
  async #role(response: ServerResponse, wanted: string, named: string | null): Promise<void> {
    const { served, writers, view, nodes, logger } = this.#replication;
    const send = (status: number, body: object): void =>
      void response.writeHead(status, { 'content-type': 'application/json' }).end(JSON.stringify(body));
    const names = served.map(({ name }) => name);
    const node = named ?? (names.length === 1 ? names[0]! : '');
    if (!names.includes(node)) return send(400, { error: `add ?node= with one of: ${names.join(', ')}` });
    this.#requesting ??= requestWriter(nodes).catch((err: unknown) => {
      logger.warn({ err }, 'cannot ask for a writer: the next request tries again');
      this.#requesting = undefined;
    });
    const isUp = view.nodes.live.some(({ name }) => name === node);
    const isOpen = writers.get(node)?.isOpen ?? (isUp ? await this.#askNode(node) : null);
    const role = isOpen === true ? 'primary' : isUp && isOpen === false ? 'replica' : 'unavailable';
    send(role === wanted ? 200 : 503, { node, role });
  }

  /** A standby replicator asks the node whether it is the open writer. Null: the node does not answer. */
  #askNode(name: string): Promise<boolean | null> {
    const ask = async (): Promise<boolean | null> => {
      try {
        return await this.#replication.view.nodes.byName(name)!.useStatus(isOpenWriter);
      } catch (cause) {
        if (!isDatabaseError(cause)) throw cause;
        return null;
      }
    };
    if (!this.#asking.has(name))
      this.#asking.set(
        name,
        ask().finally(() => this.#asking.delete(name)),
      );
    return this.#asking.get(name)!;
  }

  /**
   * The process is ready if it can serve at least one of its nodes or witnesses. For a node, that means that its
   * heartbeat and its Kafka feed run, and that no resync is in progress, and that the process can log in. The answer
   * also lists other loops and logins that fail. They do not affect readiness, because a peer may be the cause.
   */
  async #ready(response: ServerResponse): Promise<void> {
    const { metrics, served, topology, settings, view } = this.#replication;
    const failedLogins = [...(await view.board.failedLogins()).keys()];
    const running = await metrics.running.get();
    const waiting = running.values.filter((sample) => sample.value !== 1).map((sample) => sample.labels.loop);
    const gaps = (await metrics.resyncing.get()).values
      .filter((sample) => sample.value === 1)
      .map((sample) => sample.labels)
      .filter(({ origin }) => !isLearner(topology, String(origin)));
    const works = [
      ...served.map(
        ({ name }) =>
          !failedLogins.includes(name) &&
          !waiting.includes(`heartbeat ${name}`) &&
          !waiting.includes(`feed ${name}`) &&
          !gaps.some(({ target }) => target === name),
      ),
      ...servedOf(witnessesOf(topology), settings).map(({ name }) => !waiting.includes(`control ${name}`)),
    ];
    const ready = works.length === 0 || works.includes(true);
    const resyncs = gaps.map(({ origin, target }) => `${origin} to ${target}`);
    response.writeHead(ready ? 200 : 503, { 'content-type': 'application/json' }).end(
      JSON.stringify({
        status: ready ? 'ok' : 'not ready',
        waiting,
        resyncs,
        ...(failedLogins.length > 0 && { failedLogins }),
      }),
    );
  }

  async beforeApplicationShutdown(): Promise<void> {
    const server = this.#server;
    if (server !== null) await new Promise((resolve) => server.close(resolve));
    await this.#requesting;
  }
}
