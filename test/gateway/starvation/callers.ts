/**
 * Callers that send every kind of request to a gateway, by HTTP and gRPC. Many have a deadline of a few milliseconds,
 * and many leave before the answer. A request may fail, but only with an error that the gateway has chosen.
 */
import { request as httpRequest, Agent } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';
import grpc from '@grpc/grpc-js';
import { GrpcClient } from '../../support/grpc-client.ts';
import type { Prng } from '../../simulation/prng.ts';

export const collections = {
  docs: {},
  leased: { writes: 'leased' },
  parts: { replicationFactor: 2 },
  tallies: { conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } } },
} as const;
export const definitionOf = (more: object): object => ({
  dimension: 3,
  shards: 4,
  ...more,
});

export const pick = <T>(prng: Prng, list: readonly T[]): T => list[prng.below(list.length)]!;

interface Request {
  readonly method: string;
  readonly path: string;
  readonly body?: object | string;
  readonly headers?: Readonly<Record<string, string>>;
}

interface Answer {
  readonly status: number;
  readonly text: string;
}

/** An internal error may also appear in an item of a batch, in a job, or in a line of a stream. */
const faultInText = /"code":"internal"/;
/** In a long list, the error may be far from the beginning. */
const aroundFault = (text: string): string =>
  text.slice(Math.max(0, text.search(faultInText) - 100)).slice(0, 1000);
const faultsOfGrpc: readonly grpc.status[] = [
  grpc.status.INTERNAL,
  grpc.status.UNKNOWN,
  grpc.status.DATA_LOSS,
];

/** Callers that do not leave early disconnect after this time, because streams never end by themselves. */
const patienceMs = 6000;

export class Callers implements Disposable {
  /** Answers that must never be given. */
  readonly wrong: string[] = [];
  /** How often each status or code was the answer. */
  readonly outcomes: Record<string, number> = {};
  /** Ids in `docs` that were written once, and acknowledged. */
  readonly acknowledged: string[] = [];
  readonly #prng: Prng;
  readonly #url: string;
  readonly #agent = new Agent({ keepAlive: true });
  readonly #grpc: GrpcClient;
  readonly #kinds: readonly (() => Promise<unknown>)[];
  #written = 0;
  #token: string | undefined;

  constructor(gateway: { readonly http: string; readonly grpcPort: number }, prng: Prng) {
    this.#prng = prng;
    this.#url = gateway.http;
    this.#grpc = new GrpcClient(gateway.grpcPort);
    const weighted: readonly (readonly [weight: number, call: () => Promise<unknown>])[] = [
      [10, () => this.#writeOnce()],
      [25, () => this.#http(this.#write())],
      [25, () => this.#http(this.#read())],
      [15, () => this.#byGrpc()],
      [6, () => this.#http(this.#stream())],
      [12, () => this.#http(this.#status())],
      [4, () => this.#lease()],
      [3, () => this.#http(this.#administration())],
    ];
    this.#kinds = weighted.flatMap(([weight, call]) => Array.from({ length: weight }, () => call));
  }

  /**
   * Sends requests at the given rate, whether or not earlier ones were answered. So they pile up when the gateway waits
   * for a node, as those of real users do. But sends none while the gateway does not even read requests: on a slow
   * machine, all callers would leave before the gateway has seen their requests.
   */
  async run(perSecond: number, signal: AbortSignal): Promise<void> {
    const running = new Set<Promise<unknown>>();
    for (let round = 0; !signal.aborted; round += 1) {
      if (round % 3 === 0) await this.#isListening();
      const burst = this.#prng.chance(2) ? 30 : 1;
      for (let sent = 0; sent < burst; sent += 1) {
        const call = pick(this.#prng, this.#kinds)()
          .catch((error: unknown) => this.wrong.push(`the test failed: ${String(error)}`))
          .finally(() => running.delete(call));
        running.add(call);
      }
      await sleep(this.#prng.below(Math.ceil(2000 / perSecond)));
    }
    await Promise.all(running);
  }

  [Symbol.dispose](): void {
    this.#agent.destroy();
    this.#grpc[Symbol.dispose]();
  }

  /**
   * Uses a new connection, as each caller does after one has left. A starved gateway may still answer on its open
   * connections while new ones wait in its backlog for longer than any caller does.
   */
  #isListening(): Promise<void> {
    return new Promise((resolve) => {
      httpRequest(`${this.#url}/healthz`, { agent: false }, (response) => response.resume())
        .on('error', () => undefined) // the test checks elsewhere that the process runs
        .on('close', resolve)
        .end();
    });
  }

  #timeoutMs(): number {
    const prng = this.#prng;
    return prng.chance(30) ? prng.between(1, 20) : prng.between(20, prng.chance(50) ? 500 : 5000);
  }

  #collection(): string {
    return pick(this.#prng, [...Object.keys(collections), 'scratch']);
  }

  #id(): string {
    return `key${this.#prng.below(30)}`;
  }

  #embedding(): number[] {
    return [1, this.#prng.below(100), this.#prng.below(100)];
  }

  #items(most: number): { id: string; embedding: number[]; metadata: object }[] {
    const ids = new Set(Array.from({ length: this.#prng.between(1, most) }, () => this.#id()));
    return [...ids].map((id) => ({
      id,
      embedding: this.#embedding(),
      metadata: { kind: this.#prng.below(3) },
    }));
  }

  #level(): string {
    return pick(this.#prng, ['one', 'quorum', 'quorum', 'all']);
  }

  async #writeOnce(): Promise<void> {
    const id = `once${(this.#written += 1)}`;
    const answer = await this.#http({
      method: 'POST',
      path: `/v1/collections/docs/vectors?consistency=${this.#level()}&timeoutMs=${this.#timeoutMs()}`,
      body: { vectors: [{ id, embedding: this.#embedding() }] },
    });
    if (answer?.status !== 200) return;
    this.acknowledged.push(id);
    this.#token = (JSON.parse(answer.text) as { token: string }).token;
  }

  #write(): Request {
    const prng = this.#prng;
    const vectors = `/v1/collections/${this.#collection()}/vectors`;
    const options =
      `?consistency=${this.#level()}&timeoutMs=${this.#timeoutMs()}` +
      pick(prng, ['', '', '&onTimeout=degrade', '&coordinator=nearest']);
    const headers: Record<string, string> = prng.chance(40)
      ? { 'idempotency-key': `request${prng.below(2000)}` }
      : {};
    const vectorPath = `${vectors}/${this.#id()}${options}`;
    return pick<Request>(prng, [
      { method: 'POST', path: vectors + options, headers, body: { vectors: this.#items(1) } },
      { method: 'POST', path: vectors + options, headers, body: { vectors: this.#items(20) } },
      { method: 'PATCH', path: vectorPath, headers, body: { metadata: { seen: prng.below(9) } } },
      {
        method: 'PATCH',
        path: vectorPath,
        headers: { ...headers, 'if-match': '1.1' },
        body: { metadata: {} },
      },
      {
        method: 'PATCH',
        path: `/v1/collections/tallies/vectors/${this.#id()}${options}`,
        headers,
        body: { crdt: { views: { increment: 1 } } },
      },
      { method: 'DELETE', path: vectorPath, headers },
    ]);
  }

  #read(): Request {
    const prng = this.#prng;
    const collection = `/v1/collections/${this.#collection()}`;
    const timeout = `timeoutMs=${this.#timeoutMs()}`;
    const options = `?consistency=${this.#level()}&${timeout}`;
    const token = this.#token === undefined ? '' : `&token=${encodeURIComponent(this.#token)}`;
    const near = { embedding: this.#embedding(), k: 5 };
    const search = `${collection}/search?${timeout}`;
    return pick<Request>(prng, [
      { method: 'GET', path: `${collection}/vectors/${this.#id()}${options}&include=siblings` },
      { method: 'GET', path: `/v1/collections/docs/vectors/${this.#id()}?${timeout}${token}` },
      {
        method: 'POST',
        path: `${collection}/vectors/get${options}`,
        body: { ids: ['key1', 'key2', 'key3'] },
      },
      { method: 'POST', path: search, body: near },
      { method: 'POST', path: search, body: { ...near, filter: { kind: 1 }, allowPartial: true } },
      { method: 'POST', path: search, body: { id: this.#id() } },
      {
        method: 'POST',
        path: `${collection}/search/batch?${timeout}`,
        body: { searches: [near, near, near] },
      },
    ]);
  }

  #stream(): Request {
    const name = this.#collection();
    const lines = this.#items(30).map((item) => `${JSON.stringify(item)}\n`);
    return pick<Request>(this.#prng, [
      { method: 'GET', path: `/v1/collections/${name}/export` },
      {
        method: 'POST',
        path: `/v1/collections/${name}/import?timeoutMs=${this.#timeoutMs()}`,
        headers: { 'content-type': 'application/x-ndjson' },
        body: lines.join(''),
      },
      { method: 'GET', path: `/v1/changes/${name}` },
      { method: 'GET', path: '/v1/events' },
    ]);
  }

  #status(): Request {
    const name = this.#collection();
    const paths = `/readyz /metrics /v1/overview /v1/cluster/health /v1/cluster/nodes /v1/cluster/leader
      /v1/cluster/traffic /v1/cluster/topology /v1/cluster/history /v1/cluster/stable?timeoutMs=${this.#timeoutMs()}
      /v1/cluster/shards/${name} /v1/cluster/shards/${name}/of/key1 /v1/cluster/hot-shards
      /v1/cluster/writers/leased /v1/cluster/rebalance/mode /v1/replication/lag /v1/replication/replicas
      /v1/replication/throttle /v1/conflicts /v1/conflicts/count /v1/dead-letters /v1/jobs /v1/leases
      /v1/collections /v1/collections/${name}`;
    return { method: 'GET', path: pick(this.#prng, paths.split(/\s+/)) };
  }

  #administration(): Request {
    const scratch = '/v1/collections/scratch';
    const node = `n${this.#prng.between(1, 3)}`;
    return pick<Request>(this.#prng, [
      { method: 'PUT', path: scratch, body: definitionOf({}) },
      { method: 'PATCH', path: scratch, body: { consistency: this.#level() } },
      { method: 'DELETE', path: scratch },
      { method: 'POST', path: '/v1/verify', body: { collection: this.#collection() } },
      { method: 'POST', path: '/v1/conflicts/resolve', body: { collection: 'parts' } },
      { method: 'POST', path: '/v1/cluster/rebalance', body: { dryRun: true } },
      { method: 'POST', path: '/v1/cluster/leader/transfer', body: {} },
      { method: 'POST', path: '/v1/cluster/writer/move', body: { to: node, timeoutMs: 1000 } },
      { method: 'PUT', path: '/v1/replication/throttle', body: { bytesPerSecond: 1e9 } },
    ]);
  }

  async #lease(): Promise<void> {
    const resource = `work${this.#prng.below(3)}`;
    const path = `/v1/leases/${resource}`;
    const body = { holder: `worker${this.#prng.below(9)}`, ttlMs: 2000, waitMs: this.#timeoutMs() };
    const granted = await this.#http({ method: 'POST', path, body });
    if (granted === null || granted.status >= 300) return;
    const { epoch } = JSON.parse(granted.text) as { epoch: string };
    const write = this.#write();
    await this.#http({ ...write, headers: { ...write.headers, lease: `${resource};${epoch}` } });
    await this.#http({ method: 'PUT', path, body: { epoch } });
    if (this.#prng.chance(70)) await this.#http({ method: 'DELETE', path: `${path}?epoch=${epoch}` });
  }

  /** Returns null if the caller has left before the end of the answer. */
  #http({ method, path, body, headers }: Request): Promise<Answer | null> {
    const json = typeof body === 'object' ? { 'content-type': 'application/json' } : {};
    const request = httpRequest(this.#url + path, {
      method,
      agent: this.#agent,
      headers: { ...json, ...headers },
    });
    let hasLeft = false;
    const leave = setTimeout(
      () => {
        hasLeft = true;
        request.destroy();
      },
      this.#prng.chance(30) ? this.#timeoutMs() : patienceMs,
    );
    return new Promise((resolve) => {
      let status = 0;
      let text = '';
      const end = (isWhole: boolean): void => {
        clearTimeout(leave);
        const fault = status === 500 ? text : text.split('\n').find((line) => faultInText.test(line));
        if (fault !== undefined) this.wrong.push(`${method} ${path}: ${status} ${aroundFault(fault)}`);
        const code = status >= 400 ? /"code":"(\w+)"/.exec(text)?.[1] : undefined;
        // The gateway must understand the requests, or they would test nothing.
        if (code === 'unknown_field' || (code === 'invalid_request' && text.includes('not valid JSON')))
          this.wrong.push(`${method} ${path}: ${text}`);
        this.#count(isWhole ? (code ?? String(status)) : hasLeft ? 'left' : 'closed');
        resolve(isWhole ? { status, text } : null);
      };
      request.on('error', () => status === 0 && end(false));
      request.on('response', (response) => {
        status = response.statusCode!;
        response.on('data', (piece: Buffer) => (text += piece.toString()));
        response.on('error', () => undefined); // `close` follows, and reports the incomplete response
        response.on('close', () => end(response.complete));
      });
      request.end(typeof body === 'object' ? JSON.stringify(body) : body);
    });
  }

  async #byGrpc(): Promise<void> {
    const collection = this.#collection();
    const embedding = { values: this.#embedding() };
    const options = { consistency: this.#level() };
    const id = this.#id();
    const [service, method, message] = pick<[string, string, object]>(this.#prng, [
      ['Vectors', 'Upsert', { collection, vectors: [{ id, embedding }], options }],
      ['Vectors', 'Patch', { collection, id, metadataJson: '{"by":"grpc"}', options }],
      ['Vectors', 'Delete', { collection, ids: [id], options }],
      ['Vectors', 'Get', { collection, ids: [id], ...options }],
      ['Vectors', 'Search', { collection, embedding }],
      ['Vectors', 'Export', { collection }],
      ['Replication', 'Changes', { collection }],
      ['Cluster', 'GetHealth', {}],
      ['Leases', 'Acquire', { resource: id, holder: 'grpc', ttlMs: 2000, waitMs: 100 }],
    ]);
    const timeoutMs = this.#timeoutMs();
    try {
      const answer = ['Export', 'Changes'].includes(method)
        ? await listenFor(timeoutMs, this.#grpc.stream(service, method, message))
        : await this.#grpc.call(service, method, message, timeoutMs);
      if (faultInText.test(JSON.stringify(answer))) this.wrong.push(`${method}: ${JSON.stringify(answer)}`);
      this.#count('OK');
    } catch (cause) {
      const { code, details } = cause as grpc.ServiceError;
      if (code === undefined || faultsOfGrpc.includes(code))
        this.wrong.push(`${method}: ${details ?? String(cause)}`);
      this.#count(grpc.status[code]);
    }
  }

  #count(outcome: string): void {
    this.outcomes[outcome] = (this.outcomes[outcome] ?? 0) + 1;
  }
}

async function listenFor(ms: number, stream: grpc.ClientReadableStream<unknown>): Promise<unknown[]> {
  const leave = setTimeout(() => stream.cancel(), ms);
  return stream.toArray().finally(() => clearTimeout(leave));
}
