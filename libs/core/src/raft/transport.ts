/**
 * How Raft nodes reach each other. A port; memory-network.ts and mailbox.pg.ts implement it. Letters
 * may get lost, arrive twice and in any order. Raft sends again what matters.
 */
import type { Letter } from './core/recovery.ts';

export interface RaftTransport {
  start(receive: (letter: Letter) => void): Promise<void>;
  /** Returns at once, and never throws. */
  send(letters: readonly Letter[]): void;
  stop(): Promise<void>;
}
