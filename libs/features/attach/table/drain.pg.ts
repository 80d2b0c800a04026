/**
 * Finds out for a detach or an uninstall whether every node has all rows of a collection. Each check throws a refusal
 * that names the obstacle. The sessions must not be in a transaction, because setting a barrier in the change log
 * commits a heartbeat.
 */
import type pg from 'pg';
import { cutover, lastingFence } from '#core/nodes/index.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { actions } from '#core/platform/errors/actions.ts';
import { hasCode, PgquorumError } from '#core/platform/errors/error.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { Session } from '#core/postgres/sessions.pg.ts';
import { deadlineIn, within } from '#core/postgres/deadline.ts';
import { sessionTimeoutMs } from '#core/postgres/timeouts.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { versionTable } from '#core/tables/trigger.ts';
import type { CollectionTable } from '#core/tables/definition.ts';
import { drain, emptyReport, kindsText, type Lag } from '#core/replication/index.ts';
import { CollectionPass, logsOf, reachedOn } from '#core/replication/index.pg.ts';
import { settleIfInDoubt } from '#core/two-phase/index.pg.ts';

export type DrainReason = 'behind' | 'parked' | 'dead_letters' | 'rows' | 'writes';

/** The error code with which a detach or an uninstall refuses, and the hint on how to override the refusal. */
export interface Refusal {
  readonly code: 'detach_refused' | 'uninstall_refused';
  readonly force: string;
}

/** Returns a function that makes errors with the code and the hint of a `Refusal`. */
export const refusing =
  <Reason extends string>({ code, force }: Refusal) =>
  (reason: Reason, detail: string, extra: object = {}): PgquorumError =>
    new PgquorumError(code, `${detail}; or ${force}, which leaves each node with the rows that it has`, {
      extra: { reason, ...extra },
    });

const ofDetach: Refusal = { code: 'detach_refused', force: 'send {"force": true}' };
export const detachRefused = refusing<DrainReason>(ofDetach);

/** This signal never aborts. All waits have a time limit instead. */
const signal = new AbortController().signal;
const keysListed = 5;
/** The time that the statements of one poll of all nodes may take. */
const statementsMs = 5000;

interface WaitOptions {
  readonly parked: boolean;
  readonly origin?: string;
}

export interface Closing {
  /** The name of the node on which writers are locked out first. */
  readonly writer: string;
  readonly withinMs: number;
  /** Locks out the writers of one node, or of all. The caller releases the locks. */
  readonly lock: (node?: string) => Promise<void>;
  readonly commit: () => Promise<void>;
}

/** The last changes have not arrived while writers were locked out of the table. */
export class Behind extends Error {}

export class Drain {
  readonly #table: CollectionTable;
  readonly #cluster: string;
  readonly #nodes: readonly Session<ClusterNode>[];
  readonly #code: Refusal['code'];
  readonly #refused: typeof detachRefused;

  private constructor(
    table: CollectionTable,
    cluster: string,
    nodes: readonly Session<ClusterNode>[],
    refusal: Refusal,
  ) {
    this.#code = refusal.code;
    this.#refused = refusing(refusal);
    this.#table = table;
    this.#cluster = cluster;
    this.#nodes = nodes;
  }

  static async on(
    sessions: readonly Session<NodeAddress>[],
    table: CollectionTable,
    refusal = ofDetach,
  ): Promise<Drain> {
    const found = await reachedOn(sessions);
    return new Drain(table, found[0]!.cluster, found, refusal);
  }

  /**
   * Waits until the other nodes have received what `origin`, or every node, has committed until now. Returns the nodes
   * that are still behind. With `parked`, changes that a node could not apply yet count too.
   */
  wait(withinMs: number, { parked, origin }: WaitOptions): Promise<Lag[]> {
    const logs = logsOf(this.#nodes);
    const origins = logs.filter(({ name }) => origin === undefined || name === origin);
    const collections = parked ? [this.#table.collection] : [];
    return this.#unlessHanging(withinMs, drain(origins, logs, { collections, withinMs }));
  }

  /**
   * Locks out the table's writers with `lock`, and drains the last changes. Throws `Behind` if they do not arrive in
   * time. The lock blocks replicated changes too. So the table is locked first on the node `writer`, and on the other
   * nodes only when they have that node's changes.
   */
  close({ writer, withinMs, lock, commit }: Closing): Promise<void> {
    const query = (client: pg.Client) =>
      ((text: string, values?: unknown[]) =>
        this.#unlessHanging(withinMs, client.query(text, values))) as pg.Client['query'];
    const logs = logsOf(this.#nodes.map(({ node, client }) => ({ node, client: { query: query(client) } })));
    return cutover({
      origins: logs,
      targets: logs,
      collections: [this.#table.collection],
      drainMs: withinMs,
      refuse: () => new Behind(),
      fence: lastingFence(async () => {
        await lock(writer);
        if ((await this.wait(withinMs, { parked: false, origin: writer })).length > 0) throw new Behind();
        await lock();
      }),
      compare: () => this.requireNoDeadLetters(),
      commit,
    });
  }

  /**
   * Throws if `work` hangs, because writers of the table may be locked out during that time. The sessions cannot be
   * used after that.
   */
  async #unlessHanging<T>(withinMs: number, work: Promise<T>): Promise<T> {
    const moreMs = Math.max(...this.#nodes.map(({ node }) => sessionTimeoutMs(node.address, statementsMs)));
    try {
      return await within(deadlineIn(withinMs + moreMs), work);
    } catch (cause) {
      if (!hasCode(cause, 'timeout')) throw cause;
      throw new PgquorumError(
        this.#code,
        'a node has not answered or committed in time: pgquorum status says which; repair it, and repeat ' +
          'the request',
        { cause, extra: { reason: 'behind' } },
      );
    }
  }

  /**
   * Like `requireSettled`, but never refuses. A transaction that stays prepared still blocks the caller's table lock.
   */
  async trySettling(withinMs: number): Promise<void> {
    await this.requireSettled(withinMs).catch((cause: unknown) => {
      if (!hasCode(cause, this.#code)) throw cause;
    });
  }

  /**
   * Waits until no transaction is in doubt. Such a transaction may count as committed although no node has its rows
   * yet.
   */
  async requireSettled(withinMs: number): Promise<void> {
    try {
      await settleIfInDoubt(this.#nodes, { collection: this.#table.collection, withinMs });
    } catch (cause) {
      if (!hasCode(cause, 'timeout')) throw cause;
      throw this.#refused('behind', `${cause.detail}: pgquorum status says why; repeat the request`);
    }
  }

  /** Throws unless everything that is committed now is applied on all nodes within `withinMs`. */
  async requireApplied(withinMs: number): Promise<void> {
    await this.requireSettled(withinMs);
    const [lag] = await this.wait(withinMs, { parked: true });
    if (lag === undefined) return this.requireNoDeadLetters();
    const { origin, target } = lag;
    const { collection } = this.#table;
    if (origin !== null)
      throw this.#refused(
        'behind',
        `changes of ${origin} have not reached ${target} within ${withinMs} ms: check with pgquorum status ` +
          'that a replicator runs, and repeat the request',
      );
    const { client } = this.#nodes.find(({ node }) => node.name === target)!;
    const { rows } = await client.query<{ reason: string }>(
      'select p.reason from pgquorum.pause p where p.collection = $1 limit 1',
      [collection],
    );
    throw this.#refused(
      'parked',
      `node ${target} cannot apply some changes of ${collection} yet ` +
        `(${rows[0]?.reason ?? 'they wait for a lock, or for another row'}): remove the cause, and repeat the request`,
    );
  }

  async requireNoDeadLetters(): Promise<void> {
    const { collection } = this.#table;
    for (const { node, client } of this.#nodes) {
      const { rows } = await client.query<{ count: number }>(
        'select count(*)::int as count from pgquorum.dead_letter d where d.collection = $1',
        [collection],
      );
      const { count } = rows[0]!;
      if (count > 0)
        throw this.#refused(
          'dead_letters',
          `node ${node.name} has ${count} dead ${count === 1 ? 'letter' : 'letters'} of ${collection}: read the ` +
            `reasons with pgquorum dead-letters list, remove them, and replay the letters`,
        );
    }
  }

  /**
   * Compares all rows while writes go on. A table that was dropped, renamed or replaced, or whose key was changed,
   * cannot be read by its versions, and is left out.
   */
  async requireSameRows(catchUpMs: number): Promise<void> {
    const { collection } = this.#table;
    const nodes = await this.#readable();
    if (nodes.length < 2) return;
    const report = emptyReport();
    try {
      // The logger is silent, because the comparison logs only repairs, and makes none here. The logger's module is
      // imported only now, so that commands such as `pgquorum status` start without loading it.
      const { createLogger } = await import('#core/platform/observability/logger.ts');
      const logger = createLogger({ app: 'detach', level: 'silent' });
      const options = { cluster: this.#cluster, collection, nodes, catchUpMs, logger, signal };
      await using pass = await CollectionPass.open(
        { ...options, deep: true, repair: { kind: 'none' } },
        report,
      );
      if (!pass.complete) throw new PgquorumError('not_ready', 'a node is joining or was lost: try again');
      await pass.compare();
    } catch (cause) {
      if (!hasCode(cause, 'schema_drift')) throw cause;
      throw this.#refused('rows', `${cause.detail}: make the tables alike`);
    }
    const { differences, byKind, behind, listed } = report;
    if (differences === 0 && behind.length > 0)
      throw this.#refused(
        'behind',
        `changes did not arrive in time (${behind.join(', ')}): repeat the request`,
      );
    if (differences === 0) return;
    const job =
      byKind['unversioned-row'] === undefined ? '' : 'if an attach job runs, wait for it; otherwise ';
    throw this.#refused(
      'rows',
      `at least ${differences} ${differences === 1 ? 'row differs' : 'rows differ'} between the nodes ` +
        `(${kindsText(report)}): ${job}repair them with ${actions.prefer(collection, '<node>').command}`,
      { keys: listed.slice(0, keysListed).map(({ key }) => key) },
    );
  }

  async #readable(): Promise<ClusterNode[]> {
    const found = await this.#ask(
      `select from pgquorum.collection c where c.name = $1 and not exists (
        select from pgquorum.changed_table t where t.collection = c.name and t.change <> 'triggers')`,
    );
    return this.#nodes.filter((_, at) => found[at]!.length > 0).map(({ node }) => node);
  }

  /** The node on which the table was written last. */
  async lastWriter(): Promise<string> {
    const registered = await this.#ask('select from pgquorum.collection c where c.name = $1');
    const times = await awaitAll(
      this.#nodes.map(async ({ client }, at) => {
        if (registered[at]!.length === 0) return 0;
        const { rows } = await client.query<{ ms: number }>(
          `select coalesce(max(v.hlc) >> 16, 0)::float8 as ms from ${versionTable(this.#table)} v
            where not v.applied`,
        );
        return rows[0]!.ms;
      }),
    );
    return this.#nodes[times.indexOf(Math.max(...times))]!.node.name;
  }

  #ask(text: string): Promise<unknown[][]> {
    const values = [this.#table.collection];
    return awaitAll(
      this.#nodes.map(async ({ client }) => (await client.query(text, values)).rows as unknown[]),
    );
  }
}
