/** The workload of requests: upserts, deletes, patches, increments and reads of a few keys. */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { StoredVector } from '#core/quorum/reads/stored-vector.ts';
import type { Consistency } from '#core/platform/config/choices.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { monotonicMs, sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import type { Token } from '#core/quorum/replica/token.ts';
import { anomaliesOf, type Step, type Write } from '../../harness/checkers/order.ts';
import { metadataOf, patch, remove, request, upsert, type Send } from './client.ts';
import { itemOf, type History, type Workload } from './history.ts';

const stepsOfClient = 10;

export class Rows implements Workload {
  readonly #history: History;
  readonly #rows: CollectionRow;
  readonly #counted: CollectionRow;
  readonly #steps: Step[] = [];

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
    return request(this.#history, this.#counted, 'counter', upsert(['counter'], 'first'), 'all');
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
        () => this.#write('upsert', key, (name) => upsert([key, 'b1', 'b2'], name)),
        () => this.#write('upsert', key, (name) => upsert([key], name)),
        () => this.#write('upsert', key, (name) => upsert([key], name)),
        () => this.#write('delete', key, () => remove(key)),
        () => this.#write('patch', key, (name) => patch(key, { metadata: metadataOf(name) })),
        () => this.#compareAndSet(key),
        () =>
          this.#write('increment', 'counter', () =>
            patch('counter', { operations: '{"views": {"increment": 1}}' }),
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

  async #write(kind: Write['kind'], key: string, sendOf: (name: string) => Send): Promise<Write> {
    const name = this.#history.newName();
    const began = monotonicMs();
    const { ended, tries, refusal } = await request(
      this.#history,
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
      patch(key, { metadata: metadataOf(name), ifMatch: found.version }),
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
    const name = this.#history.newName();
    const { token } = await request(this.#history, this.#rows, key, upsert([key], name));
    const found = (await this.#get(this.#rows, key, 'one', token))?.metadata?.text;
    if (found !== metadataOf(name))
      this.#history.violations.push(`read your writes: a read with the token of ${name} finds ${found}`);
    this.#history.note('read with a token');
  }
}
