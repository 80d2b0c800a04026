/**
 * A program in one region, which uses our client at QUORUM and records its steps for order.ts. The first try of a
 * request goes to the gateway of its region, and each retry to any gateway. Some answers get lost on their way back.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { PgquorumClient } from '../../../libs/client/client.ts';
import { PgquorumError } from '../../../libs/client/error.ts';
import type { Prng } from '../../simulation/prng.ts';
import type { Step, Write } from './order.ts';

export const rowKeys = ['k0', 'k1', 'k2', 'k3', 'k4', 'k5'];
export const counterKey = 'counter';

/** Each request is repeated until it has an answer. */
const patient = { consistency: 'quorum', timeoutMs: 3000, retries: 1000, deadlineMs: 300_000 } as const;
const lostAnswers = { percent: 15, afterMsMax: 600 };

export interface RegionalOptions {
  readonly name: string;
  /** The ports of the gateways, that of its own region first. */
  readonly ports: readonly number[];
  readonly random: Prng;
  readonly history: Step[];
}

const hasCode = (cause: unknown, code: string): boolean =>
  cause instanceof PgquorumError && cause.code === code;

/** Sends one request at a time. */
export class RegionalClient {
  /** How many requests were sent again after they had been acknowledged. */
  repeats = 0;
  readonly #options: RegionalOptions;
  readonly #client: PgquorumClient;
  #writes = 0;
  #call = { tries: 0, acknowledged: Infinity };

  constructor(options: RegionalOptions) {
    this.#options = options;
    this.#client = new PgquorumClient({
      url: 'http://127.0.0.1',
      fetch: (url, init) => this.#fetch(url as string, init),
    });
  }

  async #fetch(url: string, init: RequestInit | undefined): Promise<Response> {
    const { ports, random } = this.#options;
    const port = ports[this.#call.tries++ === 0 ? 0 : random.below(ports.length)]!;
    const response = await fetch(Object.assign(new URL(url), { port: String(port) }), init);
    if (!response.ok || init?.method === 'GET' || this.#call.acknowledged < Infinity) return response;
    this.#call.acknowledged = performance.now();
    if (!random.chance(lostAnswers.percent)) return response;
    this.repeats += 1;
    await Promise.all([response.text(), sleep(random.below(lostAnswers.afterMsMax))]);
    throw new TypeError('the answer was lost');
  }

  async step(): Promise<void> {
    const { random } = this.#options;
    const { vectors } = this.#client;
    const key = rowKeys[random.below(rowKeys.length)]!;
    const chance = random.below(100);
    if (chance < 25)
      await this.#write('upsert', key, (metadata) =>
        vectors.upsert('docs', [{ id: key, embedding: [1, 2, 3], metadata }], patient),
      );
    else if (chance < 35) await this.#write('delete', key, () => vectors.delete('docs', key, patient));
    else if (chance < 45)
      await this.#write('patch', key, (metadata) => vectors.patch('docs', key, { metadata }, patient));
    else if (chance < 55) await this.#compareAndSet(key);
    else if (chance < 63)
      await this.#write('increment', counterKey, () =>
        vectors.patch('counted', counterKey, { crdt: { n: { increment: 1 } } }, patient),
      );
    else if (chance < 68) await this.count();
    else await this.read(key);
  }

  async #compareAndSet(key: string): Promise<void> {
    const found = await this.read(key);
    if (found === null) return;
    const { began, ended } = await this.#write('patch', key, (metadata) =>
      this.#client.vectors.patch('docs', key, { metadata }, { ...patient, ifMatch: found.version }),
    );
    if (ended < Infinity) this.#options.history.push({ kind: 'read', key, began, ended, ...found.shown });
  }

  async #write(
    kind: Write['kind'],
    key: string,
    send: (metadata: Record<string, string | boolean>) => Promise<unknown>,
  ): Promise<Write> {
    const { history } = this.#options;
    const name = `${this.#options.name}-${this.#writes++}`;
    const call = (this.#call = { tries: 0, acknowledged: Infinity });
    const began = performance.now();
    let isRefused = false;
    try {
      await send({ last: name, [name]: true });
    } catch (cause) {
      const isMissing = hasCode(cause, 'vector_not_found');
      if (!isMissing && !hasCode(cause, 'version_mismatch')) throw cause;
      // A refusal of a retry says nothing about the tries before it.
      isRefused = call.tries === 1;
      if (isRefused && isMissing)
        history.push({ kind: 'read', key, began, ended: performance.now(), last: null, earlier: [] });
    }
    const write = { kind, key, name, began, ended: call.acknowledged };
    if (!isRefused) history.push(write);
    return write;
  }

  async read(key: string) {
    const { row, times } = await this.#get('docs', key);
    const { last = null, ...names } = (row?.metadata ?? {}) as { last?: string };
    const shown = { last, earlier: Object.keys(names).filter((name) => name !== last) };
    this.#options.history.push({ kind: 'read', key, ...times, ...shown });
    return row === null ? null : { shown, version: row.version!.text };
  }

  async count(): Promise<void> {
    const { row, times } = await this.#get('counted', counterKey);
    this.#options.history.push({
      kind: 'count',
      key: counterKey,
      ...times,
      value: (row!.crdt as { n: number }).n,
    });
  }

  async #get(collection: string, key: string) {
    this.#call = { tries: 0, acknowledged: Infinity };
    const began = performance.now();
    const row = await this.#client.vectors.get(collection, key, patient).catch((cause: unknown) => {
      if (!hasCode(cause, 'vector_not_found')) throw cause;
      return null;
    });
    return { row, times: { began, ended: performance.now() } };
  }
}
