/**
 * Kills and restarts processes and drops slots, one after the other, as the seed decides. A killed process is started
 * again before the next fault.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { Choice } from '../harness/choice.ts';
import { dropSlot } from '../harness/faults/database.ts';
import type { Cluster } from '../harness/cluster.ts';

export type FaultKind = 'kill replicator' | 'kill node' | 'restart node' | 'drop slot';

export class Faults {
  readonly #cluster: Cluster;
  readonly #choice: Choice;
  readonly #without: ReadonlySet<string>;
  readonly counts: Partial<Record<FaultKind, number>> = {};
  isDown = false;
  /** True until the first fault is over, if the scenario has faults. A round does not end before. */
  isPending = false;
  /** The last time that a process was down, as a value of `performance.now()`. */
  lastMs = 0;

  constructor(cluster: Cluster, choice: Choice, without: ReadonlySet<string>) {
    this.#cluster = cluster;
    this.#choice = choice;
    this.#without = without;
  }

  async run(signal: AbortSignal): Promise<void> {
    // A third of the scenarios have no faults. In those, no fault can excuse a delay of the control collection.
    const restMs = this.#choice.of([null, 3000, 15_000]);
    if (restMs === null) return;
    const pause = (ms: number): Promise<void> => sleep(ms, undefined, { signal }).catch(() => undefined); // aborted
    for (let at = 0; !signal.aborted; at += 1) {
      const choice = this.#choice.fork(at);
      this.isPending = at === 0;
      await pause(choice.between(restMs / 2, restMs * 2) / (at === 0 ? 4 : 1));
      const kind = choice.weighted<FaultKind>({
        'kill replicator': 4,
        'kill node': 3,
        'restart node': 2,
        'drop slot': 2,
      });
      if (signal.aborted || this.#without.has(kind)) continue;
      this.isDown = true;
      await this.#fault(kind, choice, pause);
      this.isDown = false;
      this.lastMs = performance.now();
      this.counts[kind] = (this.counts[kind] ?? 0) + 1;
    }
  }

  async #fault(kind: FaultKind, choice: Choice, pause: (ms: number) => Promise<void>): Promise<void> {
    const replicator = choice.of(this.#cluster.replicators);
    const node = choice.of(this.#cluster.servers);
    switch (kind) {
      case 'kill replicator':
        await replicator.kill();
        await pause(choice.below(1000));
        return replicator.start();
      case 'kill node':
        await node.kill9();
        await pause(choice.below(1000));
        return node.start();
      case 'restart node':
        return node.restart(choice.of(['fast', 'immediate']));
      case 'drop slot':
        await dropSlot(node, choice);
    }
  }
}
