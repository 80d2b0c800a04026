/**
 * Lets a node join a cluster that has collections. Initialization calls this under the membership locks, after all
 * nodes know the identity of the new node.
 *
 * The steps run in this order. Each can be repeated, so after a kill at any point the next start of any process
 * finishes them.
 * 1. The peers get their slots on the node (initialize.pg.ts). In a cluster with replica sets, the node may have no
 *    peer yet.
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
import { putSources, readTopology } from '../../topology/index.pg.ts';
import type { Topology } from '../../topology/index.ts';
import { dryRun, transaction } from '../../postgres/transaction.pg.ts';
import { lockBriefly, lockCollections } from '../../tables/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import type { FoundNode } from '../../model/node-numbers.ts';
import { reconcileCollection, takesCollections } from '../../ddl/index.pg.ts';

export interface JoinOptions {
  readonly topology: Topology;
  readonly joiner: FoundNode;
  readonly client: pg.Client;
  /** A connection to a node that is not joining itself. */
  readonly like: pg.Client | undefined;
}

export async function joinNode({ like, ...options }: JoinOptions): Promise<void> {
  const { client, joiner } = options;
  // Creating the collections and beginning the edges is one transaction. If an earlier run has committed it, nothing is
  // left to do: every later change of the collections includes this node.
  if (await takesCollections(client)) return;
  if (like === undefined)
    throw new PgquorumError(
      'node_misfit',
      `node ${joiner.name} joins an existing cluster, but PGQUORUM_NODES lists no other node of it: list all nodes`,
    );
  // The transaction on the existing node (`like`) only holds a lock, so it is rolled back.
  await dryRun(like, () =>
    transaction(client, async () => {
      // The tables of the other node must stay as they are while they are copied.
      for (const nodeClient of [like, client])
        await lockBriefly(nodeClient, () => lockCollections(nodeClient));
      for (const decided of (await readTopology(like)).collections.values())
        await reconcileCollection(client, decided, { node: joiner.name, when: 'joining', like });
      failpoint('join-collections-made');
      await beginEdges(options);
    }),
  );
}

async function beginEdges({ topology, joiner, client }: Omit<JoinOptions, 'like'>): Promise<void> {
  await putSources(client, topology, joiner.name);
  await client.query(
    `with lacking as (update pgquorum.source set state = 'resync' where log <> 'capture' returning origin, log)
     insert into pgquorum.resync (origin, log, reason, phase) select origin, log, $1, 'noting' from lacking`,
    [`${joiner.name} joins the cluster`],
  );
}
