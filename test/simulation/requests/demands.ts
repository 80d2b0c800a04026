/**
 * The workload of copies and zones. Clients write at all levels, and repeat transactions with
 * other demands. It judges only the moment of each acknowledgement, because ONE promises no order.
 */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { levels, type Consistency } from '#core/platform/config/choices.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { sleep } from '#core/platform/runtime.ts';
import { decodeToken } from '#core/quorum/replica/token.ts';
import { metadataOf, patch, remove, request, upsert } from './client.ts';
import type { History, Workload } from './history.ts';

const stepsOfClient = 5;
const keys = ['a', 'b', 'c', 'd'];

export class Demands implements Workload {
  readonly #history: History;
  readonly #rows: CollectionRow;

  constructor(history: History) {
    const { cluster, prng } = (this.#history = history);
    cluster.serveTransactions();
    this.#rows = cluster.create(
      'rows',
      cluster.stores.length > 3 && prng.chance(60) ? { replicationFactor: 3 } : {},
    );
  }

  prepare(): Promise<unknown> {
    return request(this.#history, this.#rows, 'all', upsert(keys, 'first'), 'all');
  }

  async client(): Promise<void> {
    const history = this.#history;
    for (let step = 0; step < stepsOfClient; step++) {
      const key = history.oneOf(keys);
      const name = history.newName();
      const level = history.prng.chance(50) ? 'one' : history.oneOf(levels);
      const sends = [
        upsert([key], name),
        upsert(keys, name),
        remove(key),
        patch(key, { metadata: metadataOf(name) }),
      ];
      if (history.prng.chance(30)) await this.#transact(name, level);
      else await request(history, this.#rows, key, history.oneOf(sends), level);
      await sleep(history.prng.below(400));
    }
  }

  /** Each try draws its own demand, so a repeat may ask for more than the try that has committed. */
  async #transact(name: string, consistency: Consistency): Promise<void> {
    const history = this.#history;
    const vectors = keys.map((key) => ({ id: `${key} ${name}`, embedding: null }));
    for (; ; await sleep(history.prng.below(2500))) {
      const demand = history.drawDemand(this.#rows);
      const call = { principal: 'client', idempotencyKey: name, timeoutMs: 4000, consistency, ...demand };
      try {
        const { coordinator } = history.oneOf(history.gateways);
        const { tokens } = await coordinator.run([{ op: 'upsert', collection: 'rows', vectors }], call);
        for (const token of Object.values(tokens))
          history.checkDurable(this.#rows, { ...demand, level: 'one' }, decodeToken(token));
        history.note('transaction');
        if (!history.prng.chance(35)) return;
      } catch (cause) {
        // A transaction that had no demand and was redone cannot get one afterwards.
        if (hasCode(cause, 'not_supported') && cause.extra['committed'] === true) return;
        if (!hasRetryCode(cause)) throw cause;
      }
    }
  }

  async check(): Promise<void> {
    const { cluster } = this.#history;
    const isSettled = () => cluster.control.nodes.every(({ prepared }) => prepared.length === 0);
    await until(() => isSettled() && cluster.replicate(), { everyMs: 500 });
    for (const key of keys) this.#history.checkConverged(this.#rows, key);
  }
}
