/** One history: clients use the gateways of a cluster in memory while faults come and go, and then the checks run. */
import type { CollectionRow } from '#core/collections/catalog.pg.ts';
import type { StoredVector } from '#core/data/reads/stored-vector.ts';
import { identify, type WriteContext, type Written, type ItemResult } from '#core/data/writes/request.ts';
import { covers } from '#core/model/clocks/clock.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import type { Consistency } from '#core/platform/config/levels.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { decodeToken, type Token } from '#core/replica/token.ts';
import type { KeyItem } from '#core/replica/writes.ts';
import { anomaliesOf, type Step, type Write } from '../../harness/checkers/order.ts';
import { Prng } from '../prng.ts';
import { onVirtualClock } from './clock.ts';
import { MemoryCluster, type Gateway } from './cluster.ts';

export interface Report {
  /** `<guarantee>: <what happened>` */
  readonly violations: readonly string[];
  /** How often each thing has happened. */
  readonly counts: Readonly<Record<string, number>>;
  /** The faults, the tries of requests, the reads, and the writes in the logs, in the order of time. */
  readonly trace: readonly string[];
}

const clients = 8;
const stepsOfClient = 10;

export function playHistory(seed: number): Promise<Report> {
  const prng = new Prng(seed);
  return onVirtualClock(prng, 3_600_000, () => new History(prng).play());
}

/** Sends one try of a request. */
type Send = (
  gateway: Gateway,
  context: WriteContext,
) => Promise<{ readonly result: ItemResult; readonly token: Token | null }>;

class History {
  readonly #prng: Prng;
  readonly #cluster: MemoryCluster;
  readonly #gateways: readonly Gateway[];
  readonly #rows: CollectionRow;
  readonly #counted: CollectionRow;
  readonly #steps: Step[] = [];
  readonly #trace: string[] = [];
  readonly #violations: string[] = [];
  readonly #counts: Record<string, number> = {};
  readonly #traced = new Map<object, number>();
  #names = 0;
  #isCalm = false;

  constructor(prng: Prng) {
    this.#prng = prng;
    const cluster = (this.#cluster = new MemoryCluster(prng.chance(75) ? 3 : 5));
    const { stores } = cluster;
    cluster.latencyMs = this.#oneOf([1, 5, 40]);
    if (prng.chance(70)) for (const store of stores) store.skewMs = prng.between(0, 8000) - 4000;
    this.#rows = cluster.create('rows', stores.length > 3 && prng.chance(60) ? { replicationFactor: 3 } : {});
    this.#counted = cluster.create('counted', {
      conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
    });
    const hasZones = prng.chance(70);
    this.#gateways = [1, 2, 3].map((at) => cluster.gateway(`g${at}`, hasZones ? `n${at}` : undefined));
  }

  async play(): Promise<Report> {
    void this.#replicate();
    await this.#request(this.#counted, 'counter', this.#upsert('counter', 'first'), 'all');
    const faults = this.#disturb();
    await Promise.all(Array.from({ length: clients }, (_, client) => this.#client(client)));
    this.#isCalm = true;
    await faults;
    await until(() => this.#cluster.replicate(), { everyMs: 100 });
    for (const key of new Set(this.#steps.map((step) => step.key)))
      await (key === 'counter' ? this.#count() : this.#read(key));
    this.#checkConverged();
    const anomalies = anomaliesOf(this.#steps).map((text) => `ordered, once only: ${text}`);
    return { violations: [...this.#violations, ...anomalies], counts: this.#counts, trace: this.#trace };
  }

  #oneOf<T>(some: readonly T[]): T {
    return some[this.#prng.below(some.length)]!;
  }

  #say(text: string): void {
    const { stores, cut, stalled, down } = this.#cluster;
    for (const store of stores)
      for (const entry of store.log.slice(this.#traced.get(store) ?? 0))
        for (const { key, version, row } of 'kind' in entry ? [] : entry)
          this.#trace.push(
            `  ${store.name} has written ${key[0]}: ${dotText(version.dot)} at ${hlcMs(version.hlc) % 1e6}, ` +
              `${JSON.stringify(version.clock)} ${row?.values[0]!.toString() ?? 'deleted'} by ${version.request}`,
          );
    for (const store of stores) this.#traced.set(store, store.log.length);
    const faults =
      text === 'faults'
        ? `: cut ${[...cut].join()}; stalled ${[...stalled].join()}; down ${[...down].join()}`
        : '';
    this.#trace.push(`${monotonicMs() % 1e6} ${text}${faults}`);
  }

  #note(what: string): void {
    this.#counts[what] = (this.#counts[what] ?? 0) + 1;
  }

  async #replicate(): Promise<never> {
    const share = this.#oneOf([0.02, 0.3, 0.9]);
    for (;;) await sleep(this.#cluster.replicate(share) ? 50 : 15 + this.#cluster.latencyMs);
  }

  /** Two series of faults overlap. */
  async #disturb(): Promise<void> {
    const series = async (): Promise<void> => {
      while (!this.#isCalm) {
        const [name, begin] = this.#oneOf(Object.entries(this.#faults));
        this.#note(name);
        const end = begin();
        this.#say('faults');
        await sleep(this.#prng.between(100, 5000));
        await end();
        this.#say('faults');
        await sleep(this.#prng.below(800));
      }
    };
    await Promise.all([series(), series()]);
  }

  /** Each begins a fault, and returns the function that ends it. */
  readonly #faults: Readonly<Record<string, () => () => unknown>> = {
    partition: () => {
      const names = [...this.#cluster.stores, ...this.#gateways].map(({ name }) => name);
      const side = names.filter(() => this.#prng.chance(35));
      const pairs = side.flatMap((a) => names.filter((b) => !side.includes(b)).map((b) => [a, b]));
      const isOneWay = this.#prng.chance(30);
      return adding(
        this.#cluster.cut,
        pairs.flatMap(([a, b]) => (isOneWay ? [`${a} ${b}`] : [`${a} ${b}`, `${b} ${a}`])),
      );
    },
    'stalled log': () => {
      const names = this.#cluster.stores.map(({ name }) => name);
      return adding(
        this.#cluster.stalled,
        names.flatMap((a) => names.map((b) => `${a} ${b}`)).filter(() => this.#prng.chance(75)),
      );
    },
    crash: () => {
      const store = this.#oneOf(this.#cluster.stores);
      const end = adding(this.#cluster.down, [store.name]);
      store.crash();
      return async () => {
        end();
        await sleep(this.#prng.below(500));
        store.isConfirmed = true;
      };
    },
    'lost answers': () => {
      this.#cluster.lossRate = 0.15;
      return () => (this.#cluster.lossRate = 0);
    },
  };

  async #client(client: number): Promise<void> {
    for (let step = 0; step < stepsOfClient; step++) {
      const key = `k${Number(this.#prng.chance(15))}`;
      const steps = [
        () => this.#write('upsert', key, (name) => this.#upsert(key, name)),
        () => this.#write('upsert', key, (name) => this.#upsert(key, name)),
        () => this.#write('upsert', key, (name) => this.#upsert(key, name)),
        () => this.#write('delete', key, () => this.#delete(key)),
        () => this.#write('patch', key, (name) => this.#patch(key, { metadata: metadataOf(name) })),
        () => this.#compareAndSet(key),
        () =>
          this.#write('increment', 'counter', () =>
            this.#patch('counter', { operations: '{"views": {"increment": 1}}' }),
          ),
        () => this.#read(key),
        () => this.#read(key),
        () => this.#count(),
        () => this.#readOwnWrite(`own ${client}`),
      ];
      await this.#oneOf(steps)();
      await sleep(this.#prng.below(400));
    }
  }

  #upsert(id: string, name: string): Send {
    return async ({ writer }, context) => {
      const item = {
        ...itemOf(context.collection, id),
        embedding: null,
        model: null,
        metadata: metadataOf(name),
      };
      const { results, token } = await writer.upsert(context, [{ ok: true, item }]);
      return { result: results[0]!, token };
    };
  }

  #delete(id: string): Send {
    return async ({ writer, reader }, context) => {
      const parsed = [{ ok: true, item: itemOf(context.collection, id) }] as const;
      const { results, token } = await writer.remove(context, parsed, (missed) =>
        reader.locate(context, missed),
      );
      return { result: results[0]!, token };
    };
  }

  #patch(id: string, given: { metadata?: string; operations?: string; ifMatch?: string }): Send {
    return async ({ writer }, context) => {
      const empty = { metadata: null, embedding: undefined, model: null, operations: null, ifMatch: null };
      const result = await writer.patch(
        { ...context, coordinator: 'primary' },
        { ...itemOf(context.collection, id), ...empty, ...given },
      );
      return { result, token: decodeToken(result.token) };
    };
  }

  /**
   * Repeats a request through any gateway until it has an answer, as the client library does. Some answers are lost on
   * their way to the client. `ended` is the time of the first acknowledgement.
   */
  async #request(
    collection: CollectionRow,
    id: string,
    send: Send,
    level: Consistency = this.#prng.chance(90) ? 'quorum' : 'all',
  ) {
    const idempotencyKey = `request ${(this.#names += 1)}`;
    let ended = Infinity;
    for (let tries = 1; ; tries++) {
      const keyed = { principal: 'client', idempotencyKey, verb: 'write', body: id, isRetry: tries > 1 };
      const context = {
        collection,
        level,
        keyed,
        deadline: deadlineIn(4000),
        onTimeout: 'fail',
        coordinator: 'nearest',
      } as const;
      const gateway = this.#oneOf(this.#gateways);
      const name = `try ${tries} of ${identify(context).id} on ${id}`;
      this.#say(`${gateway.name} begins ${name} at ${level}`);
      const { result, token } = await send(gateway, context).catch((error: unknown) => ({
        result: { error },
        token: null,
      }));
      this.#say(
        `${name}: ${'error' in result ? String(result.error) : `${result.version.text} on ${result.acks.join()}`}`,
      );
      if (!('error' in result)) {
        this.#checkDurable(collection, level, result, token!);
        ended = Math.min(ended, monotonicMs());
        if (!this.#prng.chance(35)) return { ended, tries, token };
        this.#note('lost acknowledgement');
      } else if (hasCode(result.error, 'vector_not_found', 'version_mismatch'))
        return { ended, tries, token: null, refusal: result.error.code };
      else if (hasRetryCode(result.error)) this.#note(result.error.code);
      else throw result.error;
      await sleep(this.#prng.below(2500));
    }
  }

  async #write(kind: Write['kind'], key: string, sendOf: (name: string) => Send): Promise<Write> {
    const [name, began] = [`w${(this.#names += 1)}`, monotonicMs()];
    const { ended, tries, refusal } = await this.#request(
      kind === 'increment' ? this.#counted : this.#rows,
      key,
      sendOf(name),
    );
    const write = { kind, key, name, began, ended };
    // A refusal of a retry says nothing about the tries before it.
    if (refusal === undefined || tries > 1) this.#steps.push(write);
    else if (refusal === 'vector_not_found')
      this.#steps.push({ kind: 'read', key, began, ended: monotonicMs(), last: null, earlier: [] });
    this.#note(refusal ?? kind);
    return write;
  }

  async #compareAndSet(key: string): Promise<void> {
    const found = await this.#read(key);
    if (found === null) return;
    const { began, ended } = await this.#write('patch', key, (name) =>
      this.#patch(key, { metadata: metadataOf(name), ifMatch: found.version }),
    );
    if (ended < Infinity) this.#steps.push({ kind: 'read', key, began, ended, ...found.shown });
  }

  /** Repeats a read until it has an answer. Null: there is no row. */
  async #get(
    collection: CollectionRow,
    id: string,
    level: Consistency,
    token: Token | null = null,
  ): Promise<StoredVector | null> {
    for (;;) {
      const options = { level, token, siblings: false, deadline: deadlineIn(4000) };
      try {
        return await this.#oneOf(this.#gateways).reader.get(collection, itemOf(collection, id), options);
      } catch (cause) {
        if (hasCode(cause, 'vector_not_found')) return null;
        if (!hasRetryCode(cause)) throw cause;
        await sleep(this.#prng.below(1000));
      }
    }
  }

  async #read(key: string) {
    const began = monotonicMs();
    const row = await this.#get(this.#rows, key, 'quorum');
    const { last = null, ...names } = JSON.parse(row?.metadata!.text ?? '{}') as { last?: string };
    const shown = { last, earlier: Object.keys(names).filter((name) => name !== last) };
    this.#say(`a read of ${key} since ${began % 1e6} finds ${last}`);
    this.#steps.push({ kind: 'read', key, began, ended: monotonicMs(), ...shown });
    return row && { shown, version: row.version!.text };
  }

  async #count(): Promise<void> {
    const began = monotonicMs();
    const { views } = (await this.#get(this.#counted, 'counter', 'quorum'))!.crdt as { views: number };
    this.#steps.push({ kind: 'count', key: 'counter', began, ended: monotonicMs(), value: views });
  }

  /** Nobody else writes this key. */
  async #readOwnWrite(key: string): Promise<void> {
    const name = `w${(this.#names += 1)}`;
    const { token } = await this.#request(this.#rows, key, this.#upsert(key, name));
    const found = (await this.#get(this.#rows, key, 'one', token))?.metadata?.text;
    if (found !== metadataOf(name))
      this.#violations.push(`read your writes: a read with the token of ${name} finds ${found}`);
    this.#note('read with a token');
  }

  #checkDurable(
    { name: collection }: CollectionRow,
    level: Consistency,
    { shard }: Written,
    { writes }: Token,
  ): void {
    const holders = this.#cluster.holdersOf({ collection, shard });
    for (const { id, dot } of writes) {
      const having = holders.filter((store) => covers(store.key(collection, id, 'disk').seen, dot)).length;
      if (having < (level === 'all' ? holders.length : (holders.length + 1) / 2))
        this.#violations.push(
          `durable: ${dotText(dot)} of ${id} is acknowledged at ${level}, and is on ${having} disks`,
        );
    }
  }

  #checkConverged(): void {
    for (const key of new Set(this.#steps.map((step) => step.key))) {
      const collection = key === 'counter' ? this.#counted : this.#rows;
      const states = this.#cluster
        .holdersOf({ collection: collection.name, ...itemOf(collection, key) })
        .map((store) => {
          const { winner, losers } = store.key(collection.name, key);
          return [winner, ...losers].map((one) => one && `${dotText(one.version.dot)} ${one.row}`).join();
        });
      if (new Set(states).size > 1) this.#violations.push(`convergent: ${key} is ${states.join(' and ')}`);
    }
  }
}

const itemOf = ({ table }: CollectionRow, id: string): KeyItem => ({ id, shard: shardOf(id, table) });

const metadataOf = (name: string): string => JSON.stringify({ last: name, [name]: true });

/** Adds those values that the set lacks. Returns the function that removes them again. */
function adding(set: Set<string>, values: readonly string[]): () => void {
  const added = values.filter((value) => !set.has(value));
  for (const value of added) set.add(value);
  return () => added.forEach((value) => set.delete(value));
}
