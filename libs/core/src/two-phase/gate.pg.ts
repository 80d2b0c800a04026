/**
 * Keeps transactions off some shards while another node takes the shards over. Each shard has a gate, a row of
 * pgquorum.transaction_gate, which a transaction locks to pass. Plain writes go on meanwhile. Shard moves and the
 * hand-over of a shard's lease use this file.
 *
 * Invariant: while `whileClosed` runs its work, no transaction that has passed these gates is open or prepared. A gate
 * opens by itself after a time, so a process that dies leaves nothing closed. Only a sealed gate needs a newer entry of
 * the shard map to open (rebalancing/moves/upkeep.pg.ts).
 */
import type pg from 'pg';
import { PgquorumError } from '../platform/errors/error.ts';
import { until } from '../platform/loops.ts';
import { listLockOwners } from '../postgres/lock-owners.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { transactionWith } from '../postgres/transaction.pg.ts';
import type { Reached } from '../replication/index.pg.ts';

export interface Gates {
  /** The nodes that may run transactions on the shards until now. */
  readonly nodes: readonly (Reached & { readonly client: pg.ClientBase })[];
  readonly collections: readonly string[];
  /** If omitted, all shards. */
  readonly shard?: number;
  /** Aborts the wait for open transactions. */
  readonly signal?: AbortSignal | undefined;
}

/**
 * Keeps the gates closed until their node has an entry of the shard map that is newer than `epoch`. Throws `not_ready`
 * if a gate has opened meanwhile.
 */
export type Seal = (epoch: number) => Promise<void>;

/**
 * How long each attempt waits, with the gates closed, for open transactions to end. A longer attempt is made only if
 * the transactions that were in the way have ended, and others have taken their place. So one long transaction delays
 * the others only once.
 */
const attemptsMs = [1000, 2000, 4000, 8000, 16_000, 32_000];
const openWaitMs = 30_000;
/** How long the gates stay closed for the work. After a seal, the new shard map gets the same time to arrive. */
const workMs = 10_000;
const everyMs = 20;

const ofGates = 'g.collection = any ($1) and g.shard = coalesce($2, g.shard)';

const closeSql = `update pgquorum.transaction_gate g
  set closed_until = statement_timestamp() + $3 * interval '1 ms' where ${ofGates}
  returning g.closed_until::text as until`;

/** Opens only the gates that this process has closed. If another process closed them later, `closed_until` differs. */
const openSql = `update pgquorum.transaction_gate g set closed_until = '-infinity'
  where ${ofGates} and g.closed_until = $3`;

const sealSql = `update pgquorum.transaction_gate g
  set closed_until = statement_timestamp() + interval '${workMs} ms', sealed_epoch = greatest(g.sealed_epoch, $4)
  where ${ofGates} and g.closed_until = $3 and g.closed_until > clock_timestamp()
  returning g.closed_until::text as until`;

const heldSql = `select where (select count(*) from pgquorum.transaction_gate g where ${ofGates})
  > (select count(*) from (select from pgquorum.transaction_gate g where ${ofGates} for update skip locked) free)`;

/** Throws `overloaded` if transactions hold the shards for too long. */
export async function whileClosed<T>(gates: Gates, work: (seal: Seal) => Promise<T>): Promise<T> {
  const ofNodes = gates.nodes.map((node) => new NodeGates(gates, node));
  const { collections, shard, signal } = gates;
  let isSealed = false;
  const seal: Seal = async (epoch) => {
    await awaitAll(ofNodes.map((nodeGates) => nodeGates.seal(epoch)));
    isSealed = true;
  };
  for (const withinMs of attemptsMs) {
    let staysClosed = false;
    try {
      await awaitAll(ofNodes.map((nodeGates) => nodeGates.close(withinMs + workMs)));
      const isFree = await awaitAll(
        ofNodes.map((nodeGates) => until(() => nodeGates.isFree(), { everyMs, withinMs, signal })),
      );
      if (!isFree.includes(false)) {
        const result = await work(seal);
        staysClosed = isSealed;
        return result;
      }
      await awaitAll(ofNodes.map((nodeGates) => nodeGates.notePassed()));
    } finally {
      // Ignore errors: if a node fails now, its gates open by themselves at `closed_until`.
      if (!staysClosed) await Promise.allSettled(ofNodes.map((nodeGates) => nodeGates.open()));
    }
    const patience = { everyMs: 5 * everyMs, withinMs: openWaitMs, signal };
    const haveEnded = await awaitAll(
      ofNodes.map((nodeGates) => until(async () => (await nodeGates.notePassed(true)) === 0, patience)),
    );
    if (haveEnded.includes(false)) break;
  }
  throw new PgquorumError(
    'overloaded',
    `open or prepared transactions have held ${shard === undefined ? '' : `shard ${shard} of `}` +
      `${collections.join(', ')} for too long`,
  );
}

/** The gates of one node. */
class NodeGates {
  readonly #name: string;
  readonly #client: pg.ClientBase;
  readonly #which: readonly unknown[];
  /** The `closed_until` that this process has written, and the number of gates that it has closed. */
  #closed: { readonly until: string; readonly count: number } | null = null;
  #passed: readonly string[] = [];

  constructor({ collections, shard }: Gates, { node, client }: Gates['nodes'][number]) {
    this.#name = node.name;
    this.#client = client;
    this.#which = [collections, shard ?? null];
  }

  async close(forMs: number): Promise<void> {
    const { rows } = await this.#client.query<{ until: string }>(closeSql, [...this.#which, forMs]);
    this.#closed = rows[0] === undefined ? null : { until: rows[0].until, count: rows.length };
  }

  async isFree(): Promise<boolean> {
    return (await this.#client.query(heldSql, [...this.#which])).rows.length === 0;
  }

  /**
   * Records the transactions that hold a gate, and returns their number. With `again`, only the transactions that the
   * previous call recorded are kept.
   */
  async notePassed(again = false): Promise<number> {
    // This lists the owners of any gate on the node, because the table lock does not show which gates they hold.
    this.#passed = await listLockOwners(this.#client, {
      table: 'pgquorum.transaction_gate',
      mode: 'RowShareLock',
      among: again ? this.#passed : null,
    });
    return this.#passed.length;
  }

  async seal(epoch: number): Promise<void> {
    const client = this.#client;
    const closed = this.#closed;
    if (closed === null) return;
    const which = [...this.#which];
    this.#closed = await transactionWith(client, { settings: { lock_timeout: workMs } }, async () => {
      // These row locks keep out a newer shard entry, and any new transaction, between the checks and the commit.
      const roles = await client.query<{ epoch: number }>(
        `select g.epoch::float8 from pgquorum.shard_role g where ${ofGates} for share`,
        which,
      );
      if (roles.rows.some((role) => role.epoch > epoch))
        throw new PgquorumError('stale_shard_map', 'another process changed the shard at the same time');
      await client.query(`select from pgquorum.transaction_gate g where ${ofGates} for update`, which);
      const { rows } = await client.query<{ until: string }>(sealSql, [...which, closed.until, epoch]);
      if (rows.length !== closed.count)
        throw new PgquorumError('not_ready', `node ${this.#name} has admitted transactions again`);
      return { ...closed, until: rows[0]!.until };
    });
  }

  /** Reopens the gates. A seal stays, because the change of the shard map that it waits for may still be decided. */
  async open(): Promise<void> {
    if (this.#closed !== null) await this.#client.query(openSql, [...this.#which, this.#closed.until]);
    this.#closed = null;
  }
}

/** The shards whose gates are sealed for a change of the shard map that has not arrived in time. */
export async function sealedShards(client: pg.ClientBase): Promise<{ collection: string; shard: number }[]> {
  const { rows } = await client.query<{ collection: string; shard: number }>(
    `select g.collection, g.shard from pgquorum.transaction_gate g
     where g.sealed_epoch is not null and g.closed_until < statement_timestamp()`,
  );
  return rows;
}
