/**
 * Settles the transactions in doubt, for work that must not overtake them: moves, removals, changes of tables, backups.
 */
import { hasRetryCode, PgquorumError } from '../platform/errors/error.ts';
import { until } from '../platform/loops.ts';
import { isNodeFailure } from '../postgres/classify.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { awaitAll } from '../postgres/await-all.ts';
import type { Reached } from '../replication/index.pg.ts';
import { Nodes } from '../nodes/index.pg.ts';
import { postgresDecisions } from './replica.pg.ts';
import { Round, type RoundOptions } from './round.ts';
import { askUp } from './survey.pg.ts';

export interface SettleOptions extends Omit<RoundOptions, 'replicas'> {
  /** The names of the nodes on which nothing may be in doubt. They must answer. Default: all nodes that answer. */
  readonly on?: readonly string[] | undefined;
  /** Only waits for transactions that use this collection. */
  readonly collection?: string | undefined;
  /** Default: one minute. */
  readonly withinMs?: number | undefined;
}

const everyMs = 100;

/**
 * Resolves when no transaction that was prepared or decided before the call is in doubt on the nodes. Then no such
 * transaction is still prepared on these nodes. Each committed part in their shards was either committed on the node
 * that prepared it, or redone on these nodes. The parts of the node `gone` are redone, and that node is not asked. This
 * does not wait for the change log.
 *
 * This function runs the recovery itself, so it needs no replicator. Only an abort needs a majority of the Raft group.
 * Throws `timeout` after `withinMs`. One node in `seeds` is enough, because the others are found in the topology.
 */
export async function settleTransactions(
  seeds: Nodes | readonly ClusterNode[],
  options: SettleOptions = {},
): Promise<void> {
  if (seeds instanceof Nodes) return new Settling(seeds, options).run();
  const nodes = new Nodes(seeds, { poolMax: 1, application: 'pgquorum recovery' });
  try {
    await nodes.probeBriefly();
    await new Settling(nodes, options).run();
  } finally {
    await nodes.close();
  }
}

/** Like `settleTransactions`, for a caller with sessions. It opens connections only if there is something to settle. */
export async function settleIfInDoubt(
  sessions: readonly (Reached & { readonly node: ClusterNode })[],
  options: SettleOptions = {},
): Promise<void> {
  const found = await awaitAll(
    sessions.map(({ client }) => client.query('select from pgquorum.transaction_in_doubt limit 1')),
  );
  const nodes = sessions.map(({ node }) => node);
  if (found.some(({ rows }) => rows.length > 0)) await settleTransactions(nodes, options);
}

class Settling {
  readonly #nodes: Nodes;
  readonly #options: SettleOptions;
  /** By node: the transactions that were prepared there when it first answered. */
  readonly #prepared = new Map<string, readonly string[]>();
  /** The log index of the newest decision at the first round. */
  #index: number | undefined;

  constructor(nodes: Nodes, options: SettleOptions) {
    this.#nodes = nodes;
    this.#options = options;
  }

  async run(): Promise<void> {
    const { withinMs = 60_000, signal, only } = this.#options;
    let obstacle: string | undefined;
    const isSettled = async (): Promise<boolean> => {
      obstacle = await this.#round().catch((cause: unknown) => {
        if (!isNodeFailure(cause) && !hasRetryCode(cause)) throw cause;
        return (cause as Error).message;
      });
      signal?.throwIfAborted();
      return obstacle === undefined;
    };
    if (!(await until(isSettled, { everyMs, withinMs, signal })))
      throw new PgquorumError(
        'timeout',
        `${only === undefined ? 'transactions in doubt must be settled first' : 'it is decided'}, but ${obstacle}`,
      );
  }

  /**
   * Runs one round of recovery. Returns a text that says what was still in doubt when the round began, or undefined.
   */
  async #round(): Promise<string | undefined> {
    const { collection, gone } = this.#options;
    const round = await Round.begin({ ...this.#options, replicas: postgresDecisions(this.#nodes) });
    const reached = [...round.overviews.keys()].map(({ name }) => name);
    if (reached.length === 0) return 'no node answers';
    const on = (this.#options.on ?? reached).filter((name) => name !== gone);
    const obstacles = on.flatMap((name) => (reached.includes(name) ? [] : `node ${name} does not answer`));
    this.#index ??= Math.max(...[...round.overviews.values()].map(({ index }) => index));
    obstacles.push(...(await this.#stillPrepared(round, on)));
    const early = new Set([...this.#prepared.values()].flat());
    for await (const { decisions, progress } of round.pages(-1))
      for (const { id, index, parts } of decisions) {
        if (index > this.#index && !early.has(id)) continue;
        for (const part of parts) {
          if (collection !== undefined && !part.collections.some((share) => share.collection === collection))
            continue;
          const name = progress.get(part)!.lacking.find((nodeName) => on.includes(nodeName));
          if (name !== undefined) obstacles.push(`node ${name} lacks a part of transaction ${id}`);
        }
      }
    if (obstacles.length === 0) return undefined;
    await round.endPrepared();
    const [failure] = round.failures;
    return (
      obstacles[0] +
      (failure === undefined ? '' : ` (node ${failure.node}: ${(failure.cause as Error).message})`)
    );
  }

  async #stillPrepared({ overviews }: Round, on: readonly string[]): Promise<string[]> {
    const { collection } = this.#options;
    const obstacles: string[] = [];
    for (const [node, { prepared }] of overviews) {
      const ids = prepared.map(({ id }) => id);
      if (!this.#prepared.has(node.name)) this.#prepared.set(node.name, ids);
      let left = ids.filter((id) => on.includes(node.name) && this.#prepared.get(node.name)!.includes(id));
      if (left.length > 0 && collection !== undefined) {
        const asked = this.#nodes.all.filter((candidate) => candidate === node);
        const [others] = (
          await askUp(asked, (client) => client.query<{ id: string }>(othersSql, [collection]))
        ).values();
        left = left.filter((id) => others?.rows.some((row) => row.id === id) !== true);
      }
      obstacles.push(...left.map((id) => `transaction ${id} is still prepared on node ${node.name}`));
    }
    return obstacles;
  }
}

const othersSql = `select d.id from pgquorum.transaction_in_doubt d group by d.id
  having not bool_or($1 = any (d.collections))`;
