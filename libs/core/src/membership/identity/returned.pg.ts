/**
 * Handles a node that was declared lost, was removed, and now answers again. This code notifies the node that it was
 * removed. From then on, the node accepts no writes of users, because nobody would replicate them. Processes that reach
 * only this node learn that it is not a member. A node that left normally has no schema any more, and is not touched.
 *
 * Two addresses of the node are polled: the one in the settings, and the one that the members used when the node was
 * declared lost.
 *
 * A new node may have the name and the address of one that has left, and this process may not have heard of it yet. So
 * a removed node is recognized by the number in its database. For a lost node the name is enough, because that name is
 * never used again.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { hasRetryCode } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import { isConnectionError } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { decideOn } from '../../topology/index.pg.ts';
import { closeNode } from './close.pg.ts';
import { isLost, isRemovedNumber, openAddress, type NodeTopology } from '../../topology/index.ts';

const connection = { application: 'pgquorum membership', patience: 'brief', answerWithinMs: 10_000 } as const;
const problem =
  'this node was removed from the cluster or declared lost, and the other nodes no longer replicate with it';

type Place = Pick<NodeAddress, 'name' | 'url'>;

export interface ReturnedOptions {
  /** Nodes that are still in the settings although they were removed. */
  readonly listed: readonly Place[];
  readonly members: readonly NodeAddress[];
  /** Returns the newest topology that this process knows. */
  readonly known: () => Promise<NodeTopology> | NodeTopology;
  readonly cluster: string;
  readonly logger: Logger;
}

/** Runs until the signal aborts or an error occurs that is not a lost connection. */
export async function watchReturned(options: ReturnedOptions, schedule: Schedule): Promise<void> {
  const { listed, members, cluster, logger } = options;
  const notified = new Set<string>();
  await every(schedule, async () => {
    const known = await options.known();
    const lost = lostPlaces(known, members);
    const places = [...listed, ...lost].filter(({ name }) => !notified.has(name));
    for (const place of places)
      if (!notified.has(place.name) && (await notifyRemoved(place, cluster, known))) {
        notified.add(place.name);

        logger.error(
          { node: place.name },
          'a node that was removed is running: it is not part of the cluster and now refuses writes ' +
            '(docs/operating/nodes.md#adding-removing-and-restoring-nodes)',
        );
      }
    // Forget the addresses of lost nodes only. The removal of a leaving node still needs the address.
    for (const { name } of lost)
      if (notified.has(name)) await decideOn(members, { kind: 'forget-address', name });
  });
}

const lostPlaces = ({ nodes }: NodeTopology, members: readonly Place[]): Place[] =>
  [...nodes.values()].flatMap(({ name, url, role, removed, change }) =>
    removed && role !== 'witness' && change === 'lost' && url !== null
      ? [{ name, url: openAddress(url, members) }]
      : [],
  );

/**
 * Closes a removed node that has come back. The first statement stops all replication from the node. Closing the node
 * to writes may have to wait for a long transaction. The reason is stored in the transaction that closes the node, so
 * once the reason is visible, no write is accepted. May be repeated.
 */
export async function closeReturned(client: pg.Client, name: string): Promise<void> {
  await client.query('update pgquorum.node set started = null where started is not null');
  await closeNode(client, name, problem, async () => {
    await client.query('update pgquorum.node set identity_problem = $1', [problem]);
  });
  await client.query('update pgquorum.member set retired = true where name = $1', [name]);
}

/** Returns false if the node does not answer, or if the database is not that of the removed node. */
async function notifyRemoved(node: Place, cluster: string, known: NodeTopology): Promise<boolean> {
  try {
    return await withConnection(node, connection, async (client) => {
      const { rows } = await client.query<{ can: boolean }>(
        `select to_regclass('pgquorum.node') is not null as can`,
      );
      if (!rows[0]!.can) return false;
      const found = await client.query<{ number: number }>(
        'select number from pgquorum.node where name = $1 and cluster = $2',
        [node.name, cluster],
      );
      const number = found.rows[0]?.number;
      if (number === undefined || !(isRemovedNumber(known, number) || isLost(known, node.name))) return false;
      await closeReturned(client, node.name);
      return true;
    });
  } catch (cause) {
    if (isConnectionError(cause)) return false;
    if (hasRetryCode(cause)) return false; // unreachable or in use: tried again later
    throw cause;
  }
}
