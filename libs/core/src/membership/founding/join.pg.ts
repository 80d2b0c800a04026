/**
 * Lets a node join a cluster that has collections. Founding calls this under the membership locks, after all nodes know
 * the identity of the new node.
 *
 * The steps run in this order. Each can be repeated, so after a kill at any point the next start of any process
 * finishes them.
 * 1. The peers get their slots on the node (found.pg.ts), so no write on it is older than the slot that must carry it.
 * 2. The collections are created as they are on the other nodes, with the columns that users have added, but without
 *    indexes. All this is one transaction.
 * 3. Each edge into the node begins like an edge that has missed everything. It notes a position on the origin, reads
 *    the log from there, and copies all states of the origin at the same time (replication/resync/). What was committed
 *    before the position is copied, and what came after it is in the log. So nothing is lost in between.
 *
 * Writes continue everywhere. `joining_since` marks the node as joining until finish-join.pg.ts finds that it is
 * complete.
 */
import type pg from 'pg';
import { dryRun, transaction } from '../../postgres/transaction.pg.ts';
import { lockBriefly, lockCollections } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { edgeSlot, type LogKind } from '../../model/names.ts';
import type { FoundNode } from '../../model/node-numbers.ts';
import { readTopology } from '../../cluster/control/tables.pg.ts';
import { reconcileCollection } from '../../schema/create/reconcile-collection.pg.ts';

export interface JoinOptions {
  readonly cluster: string;
  readonly log: LogKind;
  readonly joiner: FoundNode;
  readonly client: pg.Client;
  readonly others: readonly FoundNode[];
  /** A connection to a node that is not joining itself. */
  readonly like: pg.Client | undefined;
}

export async function joinNode({ like, ...options }: JoinOptions): Promise<void> {
  const { client, joiner } = options;
  if (await isBegun(options)) return;
  if (like === undefined)
    throw new PgquorumError(
      'node_misfit',
      `node ${joiner.name} joins an existing cluster, but PGQUORUM_NODES lists no other node of it: list all nodes`,
    );
  // The transaction on the other node only holds a lock.
  await dryRun(like, () =>
    transaction(client, async () => {
      // The tables of the other node must stay as they are while they are copied.
      for (const one of [like, client]) await lockBriefly(one, () => lockCollections(one));
      for (const decided of (await readTopology(like)).collections.values())
        await reconcileCollection(client, decided, { node: joiner.name, when: 'joining', like });
      failpoint('join-collections-made');
      await beginEdges(options);
    }),
  );
}

/**
 * All steps are in one transaction, which ends with the edges. If the edges exist, every later change of the
 * collections includes this node.
 */
async function isBegun({
  client,
  log,
  others,
}: Pick<JoinOptions, 'client' | 'log' | 'others'>): Promise<boolean> {
  const { rows } = await client.query<{ origin: number }>(
    'select origin from pgquorum.source where log = $1',
    [log],
  );
  return others.every(({ number }) => rows.some(({ origin }) => origin === number));
}

async function beginEdges({
  cluster,
  log,
  joiner,
  client,
  others,
}: Omit<JoinOptions, 'like'>): Promise<void> {
  for (const origin of others) {
    const made = await client.query(
      `insert into pgquorum.source (origin, log, state, slot, generation) values ($1, $2, 'resync', $3, '') on conflict
        do nothing`,
      [origin.number, log, log === 'wal' ? edgeSlot(cluster, origin.number, joiner.number) : null],
    );
    if (made.rowCount === 1)
      await client.query(
        `insert into pgquorum.resync (origin, log, reason, phase) values ($1, $2, $3, 'noting') on conflict do nothing`,
        [origin.number, log, `${joiner.name} joins the cluster`],
      );
  }
}
