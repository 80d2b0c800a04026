/** A storage and a network in memory, for tests and examples. */
import { PgquorumError } from '../platform/errors/error.ts';
import {
  afterWrite,
  nothingStored,
  type RaftStorage,
  type RaftWrite,
  type StoredRaft,
  type RaftTransport,
} from './ports.ts';
import type { NodeId } from './core/quorum.ts';
import type { Envelope } from './core/recovery.ts';

/**
 * A disk in memory, which outlives its Raft node. Several nodes may open it one after the other, and only the last one
 * can write.
 */
export class MemoryRaftDisk {
  #stored: StoredRaft | undefined;
  #epoch = 0;

  /** A node that starts from the backup may have forgotten votes and entries. */
  backup(): MemoryRaftDisk {
    const backup = new MemoryRaftDisk();
    backup.#stored = { ...(this.#stored ?? nothingStored), mayHaveLost: true };
    return backup;
  }

  /** Returns the storage for one run of a node. */
  storage(): RaftStorage {
    let epoch = 0;
    return {
      open: () => {
        this.#epoch += 1;
        epoch = this.#epoch;
        return Promise.resolve(this.#stored);
      },
      write: (write: RaftWrite) => {
        if (epoch !== this.#epoch)
          return Promise.reject(new PgquorumError('lock_lost', 'another node has opened this Raft storage'));
        this.#stored = afterWrite(this.#stored ?? nothingStored, write);
        return Promise.resolve();
      },
      close: () => Promise.resolve(),
    };
  }
}

/** Connects the Raft nodes of one process. Tests can cut the connections. */
export class MemoryNetwork {
  readonly #receivers = new Map<NodeId, (envelope: Envelope) => void>();
  readonly #cutOff = new Set<NodeId>();

  transport(node: NodeId): RaftTransport {
    return {
      start: (receive) => {
        this.#receivers.set(node, receive);
        return Promise.resolve();
      },
      send: (envelopes) => {
        for (const envelope of envelopes) setImmediate(() => this.#deliver(node, envelope));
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

  #deliver(sender: NodeId, envelope: Envelope): void {
    if (!this.#cutOff.has(sender) && !this.#cutOff.has(envelope.to))
      this.#receivers.get(envelope.to)?.(envelope);
  }
}
