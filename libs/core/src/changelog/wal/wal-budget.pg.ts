/**
 * Drops the slot of a peer that does not read, if the node keeps more WAL for it than the budget allows. The peer then
 * misses changes, but it notices: a missing or recreated slot is reported as `position_lost`, and the peer resyncs. A
 * slot that is being read is never dropped.
 */
import type pg from 'pg';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { slotPrefix } from '../../model/names.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';

/** A slot counts as abandoned after this long without a reader. A peer that only restarts reads again sooner. */
const deadAfterMs = 10_000;

export interface Released {
  readonly target: number;
  readonly slot: string;
  readonly bytes: number;
}

/**
 * Finds the peers' slots that have no reader. $1 is the prefix of slot names, $2 the names of the peers. Former node
 * numbers match too, because a slot keeps its name when a node gets another number.
 */
const unreadSql = `select r.slot_name as slot, m.name from pg_replication_slots r
  join pgquorum.member m on r.slot_name ~ ('^' || $1 || '[0-9]+_' || m.number || '$')
   where m.name = any($2::text[]) and not r.active and r.database = current_database()`;

/**
 * One statement records the event and drops the slot, so that neither happens without the other, unless the server
 * crashes in between.
 */
const releaseSql = `with slots as (
     select * from unnest($1::text[], $2::smallint[], $3::numeric[]) s(slot, target, budget)),
   over as (
     select s.slot, s.target, s.budget, (pg_current_wal_lsn() - r.restart_lsn)::float8 as bytes from slots s
     join pg_replication_slots r on r.slot_name = s.slot
     where not r.active and r.database = current_database() and pg_current_wal_lsn() - r.restart_lsn > s.budget
   ), emitted as (
     insert into pgquorum.event (type, body)
     select 'resync', jsonb_build_object('happened', 'released', 'from', n.number, 'to', o.target, 'slot', o.slot,
     'bytes', o.bytes, 'budgetBytes', o.budget)
     from over o, pgquorum.node n
   )
   select o.target, o.slot, o.bytes, pg_drop_replication_slot(o.slot) from over o`;

export interface WalBudgetOptions {
  readonly cluster: string;
  readonly origin: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  /** How much WAL the node may keep for this peer. */
  readonly budgetOf: (peer: string) => number;
}

const connection = { application: 'pgquorum wal budget', answerWithinMs: 10_000 };

/** Runs until the signal aborts or the connection to the node is lost. */
export async function runWalBudget(
  { logger, ...options }: WalBudgetOptions & { readonly logger: Logger },
  schedule: Schedule,
): Promise<void> {
  const budget = new WalBudget(options);
  await withConnection(options.origin.address, connection, (client) =>
    every(schedule, async () => {
      for (const released of await budget.release(client))
        logger.warn(
          released,
          'released the WAL that this node kept for a peer: the peer was away, and the WAL exceeded the budget; ' +
            'the peer is resynced when it returns',
        );
    }),
  );
}

/** Checks the slots of one node. Call `release` repeatedly. */
export class WalBudget {
  readonly #options: WalBudgetOptions;
  /** Slots without a reader, and since when. */
  #unread: ReadonlyMap<string, number> = new Map();

  constructor(options: WalBudgetOptions) {
    this.#options = options;
  }

  async release(client: Pick<pg.ClientBase, 'query'>): Promise<Released[]> {
    const { cluster, origin, nodes, budgetOf } = this.#options;
    const peers = new Map(
      nodes
        .filter((node) => node.number !== origin.number && budgetOf(node.name) < Infinity)
        .map((node) => [node.name, node.number as number]),
    );
    const now = monotonicMs();
    const unread = await client.query<{ slot: string; name: string }>(unreadSql, [
      slotPrefix(cluster),
      [...peers.keys()],
    ]);
    const targets = new Map(unread.rows.map(({ slot, name }) => [slot, name]));
    this.#unread = new Map(unread.rows.map(({ slot }) => [slot, this.#unread.get(slot) ?? now]));
    const dead = [...this.#unread].filter(([, since]) => now - since >= deadAfterMs).map(([slot]) => slot);
    if (dead.length === 0) return [];
    try {
      const { rows } = await client.query<Released>(releaseSql, [
        dead,
        dead.map((slot) => peers.get(targets.get(slot)!)),
        dead.map((slot) => budgetOf(targets.get(slot)!)),
      ]);
      return rows.map(({ target, slot, bytes }) => ({ target, slot, bytes }));
    } catch (cause) {
      // Someone else has dropped the slot, or reads it again.
      if (!hasCondition(cause, 'undefined_object', 'object_in_use')) throw cause;
      return [];
    }
  }
}
