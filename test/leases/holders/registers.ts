/**
 * Clients that change a few rows by compare-and-set at QUORUM. Each repeats its request with the same idempotency key
 * until it gets 200 or 412. Each row is a register whose value is its version.
 */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import type { TestGateway } from '../../support/gateway-fixture.ts';
import { Prng } from '../../simulation/prng.ts';
import { microseconds, type Operation } from '../linearizability/check.ts';

const pauseMsMax = 200;

export class Registers implements AsyncDisposable {
  readonly ids = ['a', 'b', 'c'];
  /** How many requests were answered only when they were repeated. */
  repeated = 0;
  readonly #collection: string;
  readonly #gateways: readonly TestGateway[];
  readonly #histories = new Map<string, Operation[]>(this.ids.map((id) => [id, []]));
  /** For each row, the texts of its versions. The history uses the index of a text as the register's value. */
  readonly #versions = new Map<string, string[]>();
  /** The version of each row at the last pause. */
  readonly #current = new Map<string, string>();
  #clients: Promise<unknown> = Promise.resolve();
  #isOver = false;
  #isAbandoned = false;

  constructor(collection: string, gateways: readonly TestGateway[]) {
    this.#collection = collection;
    this.#gateways = gateways;
  }

  /** Starts the clients. The rows must already exist. */
  async start(): Promise<void> {
    await this.pause();
    for (const [id, version] of this.#current) this.#versions.set(id, [version]);
    this.resume();
  }

  /** Waits until a new request for each row has succeeded through each of these gateways. */
  async goOn(gateways = this.#gateways): Promise<void> {
    const since = microseconds();
    const hasWritten = (history: readonly Operation[], gateway: TestGateway): boolean =>
      history.some(
        (operation) =>
          this.#gateways[operation.client] === gateway && operation.write !== null && operation.call > since,
      );
    const writing = eventually(
      'the clients write',
      () =>
        this.#isOver ||
        [...this.#histories.values()].every((history) =>
          gateways.every((gateway) => hasWritten(history, gateway)),
        ),
    );
    await Promise.race([writing, this.#clients]);
  }

  /** Stops the clients when their open requests have finished, and reads the version of each row. */
  async pause(): Promise<void> {
    this.#isOver = true;
    await this.#clients;
    for (const id of this.ids) this.#current.set(id, await this.#read(this.#gateways[0]!, id));
  }

  /** Starts a client for each row on each of these gateways. It begins with the version read at the last pause. */
  resume(gateways = this.#gateways): void {
    this.#isOver = false;
    const clients = gateways.flatMap((gateway) => this.ids.map((id) => this.#client(gateway, id)));
    this.#clients = Promise.all([this.#clients, ...clients]);
    this.#clients.catch(() => undefined); // `goOn` and `pause` throw the error
  }

  /** Waits for the open requests. Returns the history of each row, with a last read. */
  async stop(): Promise<Operation[][]> {
    await this.pause();
    for (const [id, history] of this.#histories) {
      const call = microseconds();
      const found = this.#valueOf(id, this.#current.get(id)!);
      history.push({ client: 0, write: null, found, call, return: microseconds() });
    }
    return [...this.#histories.values()];
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isOver = this.#isAbandoned = true;
    await this.#clients;
  }

  async #client(gateway: TestGateway, id: string): Promise<void> {
    const client = this.#gateways.indexOf(gateway);
    const random = new Prng(client + 1);
    let expected = this.#current.get(id)!;
    while (!this.#isOver) {
      const call = microseconds();
      const { written, current } = await this.#compareAndSet(gateway, id, expected);
      if (this.#isAbandoned) return;
      const value = this.#valueOf(id, expected);
      const outcome =
        written === undefined
          ? { write: null, found: null, missed: value }
          : { write: this.#valueOf(id, written), found: value };
      this.#histories.get(id)!.push({ client, ...outcome, call, return: microseconds() });
      expected = written ?? current ?? expected;
      await sleep(random.below(pauseMsMax));
    }
  }

  async #compareAndSet(
    gateway: TestGateway,
    id: string,
    expected: string,
  ): Promise<{ written?: string; current?: string | undefined }> {
    const key = randomUUID();
    const request = {
      body: { metadata: { key } },
      headers: { 'if-match': expected, 'idempotency-key': key },
    };
    for (let tries = 0; !this.#isAbandoned; tries += 1) {
      const { status, body } = await gateway.send('PATCH', this.#path(id), request);
      if (tries > 0 && status < 500) this.repeated += 1;
      if (status === 200) return { written: (body as { version: { text: string } }).version.text };
      if (status === 412)
        return { current: /current version is (\S+)/.exec((body as { detail: string }).detail)?.[1] };
      expect({ status, body }).toMatchObject({ status: status === 503 ? 503 : 504 });
      await sleep(pauseMsMax);
    }
    return {};
  }

  #read(gateway: TestGateway, id: string): Promise<string> {
    return eventually('the row is read', async () => {
      const { body } = await gateway.send('GET', this.#path(id));
      return (body as { version?: { text: string } }).version?.text;
    });
  }

  #path(id: string): string {
    return `/v1/collections/${this.#collection}/vectors/${id}?consistency=quorum`;
  }

  #valueOf(id: string, version: string): number {
    const known = this.#versions.get(id)!;
    return known.includes(version) ? known.indexOf(version) : known.push(version) - 1;
  }
}
