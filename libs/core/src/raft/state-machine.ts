/** What a Raft group replicates: each node applies the same commands in the same order. */
export interface StateMachine {
  /**
   * Applies one command. It must do the same on every node, so it uses no clock, no randomness and nothing else that
   * differs between them. It should be short: the node does nothing else meanwhile, and can lose its leadership. What
   * it returns is for whoever proposed the command. If it throws, the node stops.
   */
  apply(command: Uint8Array, index: number): unknown;
  /**
   * Called when the group has begun a new generation, before its first command. Commands before it may have been lost.
   * `index` is above all of theirs. `leaps` is the number of generations by which the group has advanced.
   */
  beginGeneration?(index: number, leaps: number): void | Promise<void>;
  /** Everything that was applied so far. */
  snapshot(): Uint8Array | Promise<Uint8Array>;
  /** Replaces everything with a snapshot. Also called when the node starts. */
  restore(snapshot: Uint8Array): void | Promise<void>;
}
