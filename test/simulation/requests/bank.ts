/**
 * The workload of transactions. Each has an idempotency key, and is repeated until it is acknowledged, and often after
 * that too.
 *
 * - A **transfer** locks two accounts, and adds its name to the list of each. Some write another row first. An
 *   **audit** locks all, and reads them.
 * - A **count** takes no lock, and adds one to two counters. It is sent as a whole, or step by step.
 */
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { parseTransactionId, type TransactionManager } from '#features/transactions/protocol/transactions.ts';
import type { OperationResult } from '#features/transactions/protocol/operations.ts';
import type { CommitAnswer } from '#features/transactions/protocol/outcome.ts';
import { hasCode, hasRetryCode } from '#core/platform/errors/error.ts';
import { retry, until } from '#core/platform/loops.ts';
import { sleep } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { decodeToken } from '#core/quorum/replica/token.ts';
import { itemOf, type History, type Workload } from './history.ts';

const stepsOfClient = 3;
const accounts = ['a', 'b', 'c', 'd'];
const counters = ['x', 'y'];
const call = { principal: 'client', consistency: 'quorum', timeoutMs: 8000 } as const;

type Execute = (operation: object) => Promise<OperationResult>;
/** Sends one attempt of a transaction. */
type Send = (coordinator: TransactionManager, idempotencyKey: string | undefined) => Promise<CommitAnswer>;

export class Bank implements Workload {
  readonly #history: History;
  readonly #bank: CollectionRow;
  readonly #counted: CollectionRow;
  /** The accounts of each transfer that has begun. */
  readonly #transfers = new Map<string, readonly string[]>();
  readonly #acknowledged = new Set<string>();
  /** The uuids of the transactions whose commit was answered with `transaction_aborted`. */
  readonly #aborted = new Set<string>();
  #counts = 0;

  constructor(history: History) {
    const { cluster } = (this.#history = history);
    const replicationFactor = history.oneOf([undefined, undefined, 3, 1]);
    this.#bank = cluster.create('bank', replicationFactor === undefined ? {} : { replicationFactor });
    this.#counted = cluster.create('counted', {
      conflicts: { strategy: 'crdt', crdt: { views: 'g-counter' } },
    });
  }

  async prepare(): Promise<void> {
    const { cluster } = this.#history;
    cluster.serveTransactions(({ happened }) => this.#history.note(`${happened} by recovery`));
    const operations = [
      upsert(
        'bank',
        accounts.map((id) => [id, []]),
      ),
      upsert(
        'counted',
        counters.map((id) => [id, []]),
      ),
    ];
    await this.#repeat('first', (coordinator, idempotencyKey) =>
      coordinator.run(operations, { ...call, idempotencyKey }),
    );
    await until(() => cluster.replicate(), { everyMs: 100 });
  }

  async client(client: number): Promise<void> {
    const history = this.#history;
    for (let step = 0; step < stepsOfClient; step++) {
      const name = `t${client}.${step}`;
      const transfer = () => this.#transfer(name);
      await history.oneOf([
        transfer,
        transfer,
        transfer,
        () => this.#count(name),
        () => this.#count(name),
        () => this.#audit(),
      ])();
      await sleep(history.prng.below(1500));
    }
  }

  async check(): Promise<void> {
    const history = this.#history;
    const { cluster } = history;
    await this.#audit();
    await until(() => cluster.control.nodes.every(({ prepared }) => prepared.length === 0), { everyMs: 500 });
    await until(() => cluster.replicate(), { everyMs: 100 });
    for (const id of accounts) history.checkConverged(this.#bank, id);
    for (const id of counters) {
      const read = () => {
        const options = { level: 'one', token: null, siblings: false, deadline: deadlineIn(4000) } as const;
        return history.gateways[0]!.reader.get(this.#counted, itemOf(this.#counted, id), options);
      };
      // The gateway may not have noticed yet that the nodes are back.
      const { crdt } = await retry(read, { on: hasRetryCode, everyMs: 500, withinMs: 10_000 });
      const { views } = crdt as { views: number };
      if (views !== this.#counts)
        history.violations.push(`once only: ${this.#counts} counts have made ${id} ${views}`);
    }
    for (const uuid of this.#aborted)
      if (cluster.control.nodes.some((node) => node.answersOf(uuid).length > 0))
        history.violations.push(`atomic: ${uuid} has committed, but was reported as aborted`);
    for (const [what, times] of Object.entries(cluster.control.counts)) if (times > 0) history.note(what);
  }

  async #transfer(name: string): Promise<void> {
    const first = this.#history.oneOf(accounts);
    const ids = [first, this.#history.oneOf(accounts.filter((id) => id !== first))];
    this.#transfers.set(name, ids);
    const send = this.#stepByStep(async (execute) => {
      if (this.#history.prng.chance(20)) await execute(upsert('bank', [[name, ids]]));
      const lists = await lock(execute, ids);
      await execute(
        upsert(
          'bank',
          [...lists].map(([id, names]) => [id, [...names, name]]),
        ),
      );
    });
    await this.#repeat(name, send, () => this.#acknowledged.add(name));
  }

  async #count(name: string): Promise<void> {
    const operations = counters.map((id) => ({
      op: 'patch',
      collection: 'counted',
      id,
      crdt: { views: { increment: 1 } },
    }));
    const whole: Send = (coordinator, idempotencyKey) =>
      coordinator.run(operations, { ...call, idempotencyKey });
    const stepByStep = this.#stepByStep(async (execute) => {
      for (const operation of operations) await execute(operation);
    });
    this.#counts += 1;
    await this.#repeat(name, this.#history.oneOf([whole, stepByStep, stepByStep]));
  }

  async #audit(): Promise<void> {
    const before = [...this.#acknowledged];
    let lists = new Map<string, string[]>();
    await this.#repeat(
      undefined,
      this.#stepByStep(async (execute) => void (lists = await lock(execute, accounts))),
    );
    const found = JSON.stringify(Object.fromEntries(lists));
    this.#history.say(`an audit finds ${found}`);
    for (const [name, ids] of this.#transfers) {
      const times = ids.map((id) => lists.get(id)!.filter((transfer) => transfer === name).length);
      const violated = (guarantee: string) =>
        this.#history.violations.push(`${guarantee}: ${name} in ${found}`);
      if (times.some((count) => count > 1)) violated('once only');
      else if (times.includes(0) && before.includes(name)) violated('no lost update');
      else if (times[0] !== times[1]) violated('atomic');
    }
  }

  /**
   * Sends a transaction one operation at a time. The client pauses before it commits. If the outcome of the commit is
   * unclear, the client may retry the commit at any gateway.
   */
  #stepByStep(work: (execute: Execute) => Promise<void>): Send {
    const history = this.#history;
    return async (coordinator, idempotencyKey) => {
      const { id } = coordinator.begin({ ...call, timeoutMs: undefined });
      await work((operation) => coordinator.execute(id, operation, call));
      await sleep(history.prng.below(history.prng.chance(20) ? 2000 : 100));
      const commit = (at: TransactionManager) =>
        at.commit(id, { ...call, idempotencyKey }).catch((cause: unknown) => {
          if (hasCode(cause, 'transaction_aborted')) this.#aborted.add(parseTransactionId(id).uuid);
          throw cause;
        });
      return commit(coordinator).catch((cause: unknown) => {
        if (!hasCode(cause, 'write_outcome_unknown', 'consistency_not_met') || history.prng.chance(50))
          throw cause;
        history.note('repeated commit');
        return commit(history.oneOf(history.gateways).coordinator);
      });
    };
  }

  /** Repeats the whole transaction through any gateway. Some acknowledgements are lost on their way to the client. */
  async #repeat(key: string | undefined, send: Send, onAcknowledged?: () => unknown): Promise<void> {
    const history = this.#history;
    for (; ; await sleep(history.prng.below(2500))) {
      const gateway = history.oneOf(history.gateways);
      const name = `a try of ${key ?? 'an audit'} at ${gateway.name}`;
      history.say(`${name} begins`);
      try {
        const { id, nodes, tokens } = await send(gateway.coordinator, key);
        history.say(`${name} is acknowledged as ${id} on ${nodes.join()}`);
        for (const [collection, token] of Object.entries(tokens))
          history.checkDurable(
            history.cluster.collections.get(collection)!,
            { level: 'quorum' },
            decodeToken(token),
          );
        if (nodes.length > 1) history.note('commit on several nodes');
        onAcknowledged?.();
        if (key === undefined || !history.prng.chance(35)) return;
      } catch (cause) {
        history.say(`${name}: ${String(cause)}`);
        if (!hasRetryCode(cause)) throw cause;
        history.note(cause.code);
      }
    }
  }
}

const upsert = (collection: string, lists: readonly (readonly [string, readonly string[]])[]) => ({
  op: 'upsert',
  collection,
  vectors: lists.map(([id, names]) => ({ id, embedding: [1, 2, 3], metadata: { names } })),
});

async function lock(execute: Execute, ids: readonly string[]): Promise<Map<string, string[]>> {
  const { vectors } = await execute({ op: 'get', collection: 'bank', ids, forUpdate: true });
  return new Map(vectors!.map(({ id, metadata }) => [id, (metadata as { names: string[] }).names]));
}
