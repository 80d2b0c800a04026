/**
 * Keeps a gateway from running patches of one row on two nodes at the same time.
 *
 * A patch sees the writes of its row that a majority has, and those that its own node has. If the gateway switches to
 * another node, for example because the primary is back, its last patches on the first node may not have reached a
 * majority yet. A patch on the new node would then be in conflict with them, and one side would lose. So the new patch
 * waits until the earlier patches are answered.
 */
import type { RoutedNode } from '../../cluster/nodes/index.ts';
import { until } from '../../platform/loops.ts';
import { remainingMs, type Deadline } from '../../postgres/deadline.ts';
import { isFitToWrite } from './write-order.ts';

const pollMs = 5;

/** Records on which node one patch runs, until the patch is answered. */
export interface Place extends Disposable {
  /** Call this before the patch is sent to a node. Waits while the row has patches on other nodes. */
  take(node: RoutedNode, deadline: Deadline): Promise<void>;
}

export class PatchedRows {
  /** By row: its patches, and their nodes. */
  readonly #rows = new Map<string, Map<Place, RoutedNode>>();

  placeIn(collection: string, id: string): Place {
    const row = JSON.stringify([collection, id]);
    const leave = (): void => {
      const places = this.#rows.get(row);
      if (places?.delete(place) === true && places.size === 0) this.#rows.delete(row);
    };
    const enter = (node: RoutedNode): true => {
      this.#rows.set(row, (this.#rows.get(row) ?? new Map<Place, RoutedNode>()).set(place, node));
      return true;
    };
    // Whether no other node runs a patch of the row. A failed node does not count: its patches go to another node, or
    // are answered when it is back.
    const isFree = ({ name }: RoutedNode): boolean =>
      [...(this.#rows.get(row)?.values() ?? [])].every(
        (other) => other.name === name || !isFitToWrite(other),
      );
    const place: Place = {
      async take(node, deadline) {
        // Remove this patch's entry for its previous node before waiting, so that two patches never wait for each
        // other.
        leave();
        const patience = { everyMs: pollMs, withinMs: remainingMs(deadline) / 2, deadline };
        if (!(await until(() => isFree(node) && enter(node), patience))) enter(node);
      },
      [Symbol.dispose]: leave,
    };
    return place;
  }
}
