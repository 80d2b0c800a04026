/** The workload of requests: upserts, deletes, patches, increments and reads of a few keys. */
import type { CollectionRow } from '#core/collections/catalog.pg.ts';
import type { StoredVector } from '#core/data/reads/stored-vector.ts';
import { identify, type WriteContext, type ItemResult } from '#core/data/writes/request.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { decodeToken, type Token } from '#core/replica/token.ts';
import { anomaliesOf, type Step, type Write } from '../../harness/checkers/order.ts';
import type { Gateway } from './cluster.ts';
import { itemOf, type History, type Workload } from './history.ts';

const stepsOfClient = 10;

/** Sends one attempt of a request. */
type Send = (
  gateway: Gateway,
  context: WriteContext,
) => Promise<{ readonly result: ItemResult; readonly token: Token | null }>;

export class Rows implements Workload {
  readonly #history: History;
  readonly #rows: CollectionRow;
  readonly #counted: CollectionRow;
  readonly #steps: Step[] = [];
  #names = 0;

  constructor(history: History) {
    const { cluster, prng } = (this.#history = history);
    this.#rows = cluster.create(
      'rows',
      cluster.stores.length > 3 && prng.chance(60) ? { replicationFactor: 3 } : {},
    );
    this.#counted = cluster.create('counted', {
      conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
    });
  }

  prepare(): Promise<unknown> {
    return this.#request(this.#counted, 'counter', this.#upsert('counter', 'first'), 'all');
  }

  async check(): Promise<void> {
    for (const key of new Set(this.#steps.map((step) => step.key))) {
      await (key === 'counter' ? this.#count() : this.#read(key));
      this.#history.checkConverged(key === 'counter' ? this.#counted : this.#rows, key);
    }
    this.#history.violations.push(...anomaliesOf(this.#steps).map((text) => `ordered, once only: ${text}`));
  }

  async client(client: number): Promise<void> {
    for (let step = 0; step < stepsOfClient; step++) {
      const key = `k${Number(this.#history.prng.chance(15))}`;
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
      await this.#history.oneOf(steps)();
      await sleep(this.#history.prng.below(400));
    }
  }

  #upsert(id: string, name: string): Send {
    return async ({ writer }, context) => {
      const item = {
        ...itemOf(context.collection, id),
        embedding: null,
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

  #patch(id: string, patch: { metadata?: string; operations?: string; ifMatch?: string }): Send {
    return async ({ writer }, context) => {
      const empty = { metadata: null, embedding: undefined, operations: null, ifMatch: null };
      const result = await writer.patch(
        { ...context, coordinator: 'primary' },
        { ...itemOf(context.collection, id), ...empty, ...patch },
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
    level: Consistency = this.#history.prng.chance(90) ? 'quorum' : 'all',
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
      const gateway = this.#history.oneOf(this.#history.gateways);
      const name = `try ${tries} of ${identify(context).id} on ${id}`;
      this.#history.say(`${gateway.name} begins ${name} at ${level}`);
      const { result, token } = await send(gateway, context).catch((error: unknown) => ({
        result: { error },
        token: null,
      }));
      this.#history.say(
        `${name}: ${'error' in result ? String(result.error) : `${result.version.text} on ${result.acks.join()}`}`,
      );
      if (!('error' in result)) {
        this.#history.checkDurable(collection, level, token!);
        ended = Math.min(ended, monotonicMs());
        if (!this.#history.prng.chance(35)) return { ended, tries, token };
        this.#history.note('lost acknowledgement');
      } else if (hasCode(result.error, 'vector_not_found', 'version_mismatch'))
        return { ended, tries, token: null, refusal: result.error.code };
      else if (hasRetryCode(result.error)) this.#history.note(result.error.code);
      else throw result.error;
      await sleep(this.#history.prng.below(2500));
    }
  }

  async #write(kind: Write['kind'], key: string, sendOf: (name: string) => Send): Promise<Write> {
    const name = `w${(this.#names += 1)}`;
    const began = monotonicMs();
    const { ended, tries, refusal } = await this.#request(
      kind === 'increment' ? this.#counted : this.#rows,
      key,
      sendOf(name),
    );
    const write = { kind, key, name, began, ended };
    // If a retry is refused, an earlier attempt may still have taken effect.
    if (refusal === undefined || tries > 1) this.#steps.push(write);
    else if (refusal === 'vector_not_found')
      this.#steps.push({ kind: 'read', key, began, ended: monotonicMs(), last: null, earlier: [] });
    this.#history.note(refusal ?? kind);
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
        return await this.#history
          .oneOf(this.#history.gateways)
          .reader.get(collection, itemOf(collection, id), options);
      } catch (cause) {
        if (hasCode(cause, 'vector_not_found')) return null;
        if (!hasRetryCode(cause)) throw cause;
        await sleep(this.#history.prng.below(1000));
      }
    }
  }

  async #read(key: string) {
    const began = monotonicMs();
    const row = await this.#get(this.#rows, key, 'quorum');
    const { last = null, ...names } = JSON.parse(row?.metadata!.text ?? '{}') as { last?: string };
    const shown = { last, earlier: Object.keys(names).filter((name) => name !== last) };
    this.#history.say(`a read of ${key} since ${began % 1e6} finds ${last}`);
    this.#steps.push({ kind: 'read', key, began, ended: monotonicMs(), ...shown });
    return row && { shown, version: row.version!.text };
  }

  async #count(): Promise<void> {
    const began = monotonicMs();
    const row = await this.#get(this.#counted, 'counter', 'quorum');
    if (row == null) return void this.#history.violations.push('durable: the counter is gone');
    const { views } = row.crdt as { views: number };
    this.#steps.push({ kind: 'count', key: 'counter', began, ended: monotonicMs(), value: views });
  }

  /** Writes a key that no other client writes. A read at ONE with the token of the write must return that write. */
  async #readOwnWrite(key: string): Promise<void> {
    const name = `w${(this.#names += 1)}`;
    const { token } = await this.#request(this.#rows, key, this.#upsert(key, name));
    const found = (await this.#get(this.#rows, key, 'one', token))?.metadata?.text;
    if (found !== metadataOf(name))
      this.#history.violations.push(`read your writes: a read with the token of ${name} finds ${found}`);
    this.#history.note('read with a token');
  }
}

const metadataOf = (name: string): string => JSON.stringify({ last: name, [name]: true });
