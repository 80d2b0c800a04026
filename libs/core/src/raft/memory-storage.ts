/** Keeps the state of a Raft node in memory, beyond the node's own life. For tests and examples. */
import { PgquorumError } from '../platform/errors/error.ts';
import { afterWrite, nothingStored, type RaftStorage, type RaftWrite, type StoredRaft } from './storage.ts';

/** Several nodes may open it one after the other. Only the last one can write. */
export class MemoryRaftDisk {
  #stored: StoredRaft | undefined;
  #epoch = 0;

  /** Whoever starts with the backup may have forgotten votes and entries. */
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
