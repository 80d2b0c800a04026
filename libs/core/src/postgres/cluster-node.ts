/** A node with its address, and the identity that the database at that address must have. */
import type { NodeAddress } from '../platform/config/settings.ts';
import type { FoundNode } from '../model/node-numbers.ts';

/** The identity that the database at an address must have. */
export interface ExpectedNode {
  readonly cluster: string;
  readonly name: string;
  /** The node numbers of removed nodes that had this name. A database with one of these numbers is refused. */
  readonly removed: readonly number[];
}

export interface ClusterNode extends FoundNode {
  readonly address: NodeAddress & {
    /**
     * Set if another database was found at the address. Every new connection is refused until the expected database is
     * back.
     */
    readonly expected?: ExpectedNode | undefined;
  };
  /** The node is still copying its data (membership/joining/), and serves no requests yet. */
  readonly joining?: boolean;
}

/** Why a node that answers cannot write (unwritable.pg.ts). */
export type Unwritable = 'read_only' | 'disk_full' | 'commits_hang';

/** A node from the configured list that cannot be used now, and the reason. */
export interface UnreachableNode {
  readonly name: string;
  readonly problem: string;
}

/** A node from the configured list that is not in the cluster yet, and what prevents it from joining. */
export interface WaitingNode extends UnreachableNode {
  readonly address: NodeAddress;
}
