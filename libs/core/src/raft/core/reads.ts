/**
 * Reads that wait until a majority confirms that this node is still the leader. Heartbeats carry how many reads were
 * asked for so far. Who answers a heartbeat confirms all reads up to that number, so reads share heartbeats. Pure.
 */
import { committedIndex, type VoterSets, type NodeId } from './quorum.ts';

export interface WaitingRead {
  readonly from: NodeId;
  readonly request: string;
  /** What was committed when the read was asked for. */
  readonly index: number;
}

export class WaitingReads {
  #waiting: WaitingRead[] = [];
  #confirmed = 0;
  readonly #confirmedBy = new Map<NodeId, number>();

  /** What the next heartbeat carries. 0 if no read waits. */
  get asked(): number {
    return this.#waiting.length === 0 ? 0 : this.#confirmed + this.#waiting.length;
  }

  add(read: WaitingRead): void {
    this.#waiting.push(read);
  }

  confirm(node: NodeId, reads: number): void {
    this.#confirmedBy.set(node, Math.max(this.#confirmedBy.get(node) ?? 0, reads));
  }

  /** Returns the reads that a majority has confirmed by now. */
  take(voters: VoterSets): WaitingRead[] {
    const confirmed = committedIndex(voters, (node) => this.#confirmedBy.get(node));
    const taken = this.#waiting.splice(0, Math.max(0, confirmed - this.#confirmed));
    this.#confirmed += taken.length;
    return taken;
  }
}
