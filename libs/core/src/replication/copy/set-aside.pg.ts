/**
 * Copies parked changes and dead letters to other nodes, in place of an origin that cannot send them. They count for
 * pgquorum.await_replicas, so they may be the only copy of an acknowledged write, and no copy of states contains them.
 * The removal of a node, the move of a shard, and the resync of a restored node use this.
 *
 * Invariant: a change moves only from the parked changes to the dead letters, and from both into the states. They are
 * read in the same order, so no change is missed. The caller must copy or compare the states afterwards.
 */
import { createHash } from 'node:crypto';
import type pg from 'pg';
import { keyText } from '../../model/changes/change.ts';
import { originPrefix } from '../../model/names.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { countRowByRow } from '../../platform/observability/row-by-row.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import { applyInParts, splitBatch } from '../apply/parking/apply-in-parts.pg.ts';
import {
  park,
  payloadOf,
  readSetAside,
  setAsideTables,
  type ApplyItem,
} from '../apply/parking/parking.pg.ts';
import { ApplySession } from '../apply/target/session.pg.ts';
import { applyTransaction } from '../apply/transaction/transaction.pg.ts';

export interface SetAsideCopy {
  readonly cluster: string;
  readonly sources: readonly ClusterNode[];
  readonly targets: readonly ClusterNode[];
  /** The node numbers whose changes are left out, because the caller gets their writes from these nodes themselves. */
  readonly except: readonly number[];
  /** Default: all shards of all collections. */
  readonly only?: { readonly collection: string; readonly shard: number };
  readonly logger: Logger;
  readonly signal: AbortSignal;
}

const connection = { application: 'pgquorum copy', answerWithinMs: 60_000 };
const lockTimeoutMs = 300;

/**
 * $1: the numbers to leave out. $2: a collection, or null. $3: the last id. A change is parked under the present number
 * of its node. So if that node has had other numbers, only the payload tells which of them has made the change.
 */
const candidatesSql = `not w.lacks_row and w.id <= $3 and ($2::text is null or w.collection = $2)
  and (w.origin <> all($1::smallint[]) or w.origin in (
    select m.number from pgquorum.member m join pgquorum.member f on f.name = m.name where f.retired))`;

const digestsSql = setAsideTables
  .map(
    (
      table,
    ) => `select encode(sha256(coalesce(w.whole_state, w.payload)), 'hex') as digest from pgquorum.${table} w
      where w.collection = any($1) and w.key = any($2)`,
  )
  .join(' union ');

/** Resolves when each target has the changes on disk: applied, parked, or as dead letters. It is safe to repeat. */
export async function copySetAside(options: SetAsideCopy): Promise<void> {
  for (const source of options.sources)
    await withConnection(source.address, connection, async (client) => {
      for await (const page of pagesOf(client, options))
        for (const target of options.targets)
          if (target.name !== source.name) await deliver(target, page, options);
    });
}

async function* pagesOf(
  client: pg.Client,
  { except, only, signal }: SetAsideCopy,
): AsyncGenerator<ApplyItem[]> {
  const isWanted = ({ change, commit }: ApplyItem): boolean =>
    !except.includes(commit.origin) && (only === undefined || change.shard === only.shard);
  for (const table of setAsideTables) {
    // Stop at the last id of this moment, because further changes may be set aside all the time.
    const { rows } = await client.query<{ id: string | null }>(
      `select max(id)::text as id from pgquorum.${table}`,
    );
    if (rows[0]!.id === null) continue;
    const values = [except, only?.collection ?? null, rows[0]!.id];
    for (let after: string | undefined = '0'; after !== undefined;) {
      signal.throwIfAborted();
      const page = await readSetAside(client, { table, after, where: candidatesSql, values });
      if (page.some(isWanted)) yield page.filter(isWanted);
      after = page.at(-1)?.id;
    }
  }
}

async function deliver(
  target: ClusterNode,
  items: readonly ApplyItem[],
  { cluster, logger, signal }: SetAsideCopy,
): Promise<void> {
  const session = await ApplySession.open({
    node: target.address,
    application: connection.application,
    originName: originPrefix(cluster, target.name),
  });
  try {
    await applyInParts(await notSetAside(session.client, items), {
      node: target.address,
      logger,
      signal,
      retries: 1,
      session: () => session,
      partsOf: splitBatch,
      apply: async (part) => {
        const changes = part.map(({ change }) => change);
        const request = { kind: 'copy', changes, lockTimeoutMs, mayLackData: false } as const;
        countRowByRow(target.name, 'copy', (await applyTransaction(session, request)).written);
      },
      // The target retries the change like one from the log, and makes it a dead letter if necessary.
      left: ([item]) => park(session, item!.commit.origin, [item!]),
    });
    signal.throwIfAborted();
    await waitFlushed(session.client);
  } finally {
    await session.close();
  }
}

/** Leaves out the changes that the node keeps already. Otherwise each repeat of the copy would park them again. */
async function notSetAside(client: pg.Client, items: readonly ApplyItem[]): Promise<ApplyItem[]> {
  const { rows } = await client.query<{ digest: string }>(digestsSql, [
    items.map(({ change }) => change.collection),
    items.map(({ change }) => keyText(change.key)),
  ]);
  const kept = new Set(rows.map(({ digest }) => digest));
  return items.filter((item) => !kept.has(createHash('sha256').update(payloadOf(item)).digest('hex')));
}
