/** Ways to hold a transaction at a chosen step while the topology changes. */
import type { TransactionManager } from '#features/transactions/protocol/transactions.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { loadSettings } from '#testing/settings.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { openOperations } from '../../../apps/library/src/transactions.ts';
import type { Cluster } from '../../harness/cluster.ts';

export const me = { principal: 'me', timeoutMs: 120_000 };

let keys = 0;
export function keyIn(shard: number): string {
  for (;;) {
    const key = `k${keys++}`;
    if (shardOf(key, testDefinition) === shard) return key;
  }
}

export const put = (collection: string, id: string, cents: number) => ({
  op: 'upsert',
  collection,
  vectors: [{ id, embedding: [1, 2, 3], metadata: { cents } }],
});
export const lock = (collection: string, id: string) => ({
  op: 'get',
  collection,
  ids: [id],
  forUpdate: true,
});

export class Steps {
  readonly cluster: Cluster;
  readonly coordinator: TransactionManager;
  readonly #undo: (() => Promise<unknown>)[] = [];

  private constructor(cluster: Cluster, coordinator: TransactionManager) {
    this.cluster = cluster;
    this.coordinator = coordinator;
  }

  /** Opens a coordinator, which ends with the cluster. */
  static async on(cluster: Cluster): Promise<Steps> {
    const settings = loadSettings({
      ...cluster.env(),
      PGQUORUM_TRANSACTION_LOCK_TIMEOUT_MS: '60000',
      // At QUORUM, the commit itself would bring its rows to a new replica, and a move would have nothing to wait for.
      PGQUORUM_CONSISTENCY_LEVEL: 'one',
    });
    const operations = await openOperations(settings, createLogger({ app: 'test', level: 'error' }));
    cluster.use({ [Symbol.asyncDispose]: () => operations.close() });
    return new Steps(cluster, operations.transactions);
  }

  finds(what: string, place: number, text: string, values: unknown[] = []): Promise<unknown> {
    return eventually(what, async () => (await this.cluster.query(place, text, values)).length > 0);
  }

  /** The balance that a transaction reads under lock. */
  async locked(collection: string, id: string): Promise<unknown> {
    const { results } = await this.coordinator.run([lock(collection, id)], me);
    return (results[0]!.vectors![0]?.metadata as { cents: number } | undefined)?.cents;
  }

  /** Begins a transaction, and leaves it open after the operations. */
  async open(...operations: object[]): Promise<string> {
    const { id } = this.coordinator.begin(me);
    this.#undo.push(() => this.coordinator.rollback(id, me).catch(() => undefined)); // it may have committed
    for (const operation of operations) await this.coordinator.execute(id, operation, me);
    return id;
  }

  /** Runs a statement in a transaction of a user, and returns a function that ends it. */
  async hold(place: number, text: string): Promise<() => Promise<void>> {
    const client = await this.cluster.session(place);
    const release = () => client.end();
    this.#undo.push(release);
    await client.query(`begin; ${text}`);
    return release;
  }

  /** Blocks the prepare on this node until the returned function is called. The other parts stay prepared meanwhile. */
  async holdPreparing(place: number): Promise<() => Promise<void>> {
    await this.cluster.query(
      place,
      `create function public.held() returns trigger language plpgsql
         as $$ begin perform pg_advisory_xact_lock_shared(37); return null; end $$;
       create constraint trigger held after insert on pgquorum.transaction_marker deferrable initially deferred
         for each row execute function public.held()`,
    );
    this.#undo.push(() => this.cluster.query(place, 'drop function public.held cascade'));
    return this.hold(place, 'select pg_advisory_xact_lock(37)');
  }

  isPrepared(place: number): Promise<unknown> {
    return this.finds(
      'a part is prepared',
      place,
      'select from pg_prepared_xacts where database = current_database()',
    );
  }

  /**
   * Resolves when an operation such as a move waits for the open transactions on this node. By then it has closed the
   * gates of the shards to new transactions, and opened them again.
   */
  async isAwaited(place: number): Promise<void> {
    await this.finds(
      'transactions are waited for',
      place,
      `select from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()
        and query like '%l.virtualtransaction = any%'`,
    );
    // The waiting statement first runs while the gates are still closed, so also wait until they are open.
    await this.finds(
      'the gates are open again',
      place,
      'select where not exists (select from pgquorum.transaction_gate where closed_until > clock_timestamp())',
    );
  }

  /** Ends all transactions and locks that the test has left open. */
  async release(): Promise<void> {
    for (const undo of this.#undo.splice(0).toReversed()) await undo();
  }
}
