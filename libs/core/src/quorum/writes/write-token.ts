/**
 * Makes the token for a write, with which a later read can wait for that write. The token of a small batch lists the
 * versions of its keys. The token of a large batch lists the WAL positions of the nodes that committed it.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { deadlineIn, remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { sessionTimeoutMs } from '../../postgres/timeouts.ts';
import type { Replicas } from '../replica/port.ts';
import { fitsInToken, type Token, type TokenPosition } from '../replica/token.ts';
import type { CommittedWrite, LevelContext } from './acknowledgement.ts';

/** How long to wait for a node's WAL position. The wait is short, because the writes are valid without a token. */
const positionTimeoutMs = 2000;

/**
 * Returns null if the token could not cover all writes. Must be called after the commits, so that the positions include
 * them.
 */
export async function tokenOfWrites(
  { collection: { name: collection }, deadline }: Pick<LevelContext, 'collection' | 'deadline'>,
  done: readonly CommittedWrite[],
  replicas: Replicas,
): Promise<Token | null> {
  if (fitsInToken(done.map(({ id }) => id)))
    return {
      collection,
      // Sorted, so that a repeated request gets the same token.
      writes: done
        .flatMap(({ id, dots }) => dots.map((dot) => ({ id, dot })))
        .toSorted((a, b) => (a.id < b.id ? -1 : a.id > b.id ? 1 : 0)),
      positions: [],
    };
  const names = [...new Set(done.map(({ coordinator }) => coordinator))];
  const positions = await positionsOf(
    replicas,
    names.map((name) => replicas.nodes.byName(name)),
    deadline,
  );
  // A node that got a new node number after the commit cannot give a position for writes under its old number.
  const origins = new Set(positions?.map(({ origin }) => origin));
  const isAll = done.every(({ dots }) => dots.every(({ origin }) => origins.has(origin)));
  return positions !== null && isAll ? { collection, writes: [], positions } : null;
}

/** The current WAL positions of the nodes. Null if one of them does not answer. */
export async function positionsOf(
  replicas: Replicas,
  nodes: readonly (RoutedNode | undefined)[],
  deadline: Deadline,
): Promise<TokenPosition[] | null> {
  const found = await Promise.all(
    nodes.map(async (node) => {
      if (node?.isUp !== true) return null;
      const withinMs = Math.min(sessionTimeoutMs(node.address, positionTimeoutMs), remainingMs(deadline));
      return replicas
        .of(node)
        .position(deadlineIn(withinMs, deadline.signal))
        .catch(() => null); // no token then
    }),
  );
  return found.every((position) => position !== null) ? found : null;
}
