/**
 * Gives the nodes of an empty cluster new node numbers, higher than every node number in a backup. The restored
 * versions keep their dots, so a new write must not get any of these dots, or a dot that the old cluster used after the
 * restored moment.
 *
 * This file only begins the renumbering. The replicator of each node finishes it, as it does for a node that was
 * restored from a physical backup (membership/identity/), and then restarts its loops. The restart interrupts the
 * restore job, and the job's next run finds the nodes renumbered.
 */
import { TopologyStore, type PeerIdentity } from '#core/topology/index.pg.ts';
import { nextNumber, nodeNamed } from '#core/topology/index.ts';
import { jobWaits, type JobNode } from '#core/jobs/job.ts';
import { startRenumbering } from '#core/membership/index.pg.ts';
import { until } from '#core/platform/loops.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import type { Session } from '#core/postgres/sessions.pg.ts';

const finishWithinMs = 30_000;
const reason = 'the cluster is being restored from a backup';

/** `open` has a session on every node. */
export async function takeNumbersAbove(
  highest: number,
  open: readonly Session<JobNode>[],
  signal: AbortSignal,
): Promise<void> {
  await using store = new TopologyStore(open.map(({ node }) => node));
  const drawn = [];
  for (const { name, client } of open) {
    const { rows } = await client.query<PeerIdentity>(
      'select n.name, n.number, n.spare, n.zone from pgquorum.node n where n.number <= $1 and n.former is null',
      [highest],
    );
    if (rows[0] === undefined) continue;
    const number = Math.max(highest + 1, nextNumber(await store.read()));
    await store.propose({ kind: 'draw-number', name, number });
    drawn.push({ client, own: rows[0], number });
  }
  // Also retire the spare node number (reserved for after a server restore or promotion), so the node gets a new spare.
  await awaitAll(
    drawn.map(({ client, own, number }) =>
      startRenumbering(client, own, { number, former: own.spare === null ? [] : [own.spare], reason }),
    ),
  );
  const isDone = async (): Promise<boolean> => {
    const topology = await store.read();
    for (const { name, node, client } of open) {
      if (node.number <= highest || nodeNamed(topology, name)?.number !== node.number) return false;
      // Wait for resyncs to end. A resync that is still running would copy all restored rows once more.
      const busy = await client.query(`select from pgquorum.source s where s.state <> 'ready'`);
      if (busy.rows.length > 0) return false;
    }
    return true;
  };
  if (!(await until(isDone, { everyMs: 100, withinMs: finishWithinMs, signal })))
    throw jobWaits('the nodes are taking new numbers: every node needs a running replicator for that');
}
