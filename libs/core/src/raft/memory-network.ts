/** Connects Raft nodes of one process. For tests and examples, which can cut connections. */
import type { NodeId } from './core/quorum.ts';
import type { Letter } from './core/recovery.ts';
import type { RaftTransport } from './transport.ts';

export class MemoryNetwork {
  readonly #receivers = new Map<NodeId, (letter: Letter) => void>();
  readonly #cutOff = new Set<NodeId>();

  transport(node: NodeId): RaftTransport {
    return {
      start: (receive) => {
        this.#receivers.set(node, receive);
        return Promise.resolve();
      },
      send: (letters) => {
        for (const letter of letters) setImmediate(() => this.#deliver(node, letter));
      },
      stop: () => {
        this.#receivers.delete(node);
        return Promise.resolve();
      },
    };
  }

  /** Nothing reaches the node any more, and nothing that it sends arrives. */
  cutOff(node: NodeId): void {
    this.#cutOff.add(node);
  }

  reconnect(node: NodeId): void {
    this.#cutOff.delete(node);
  }

  #deliver(sender: NodeId, letter: Letter): void {
    if (!this.#cutOff.has(sender) && !this.#cutOff.has(letter.to)) this.#receivers.get(letter.to)?.(letter);
  }
}
