/**
 * Keeps the loops of a replicator in step with the nodes of the cluster. When a node joins, leaves or takes another
 * number, only the loops that concern it start or stop, and those that work with all nodes. The edges between the
 * other nodes go on.
 */
import { openCluster, type OpenedCluster } from '#core/membership/founding/open-cluster.pg.ts';
import { pause } from '#core/platform/turns.ts';
import type { Replication } from './tokens.ts';
import { Loop } from './loop.ts';
import { wantedLoops, keyOf, servedOf } from './loops.ts';
import { ClusterView } from './cluster-view.ts';

const againMs = 1000;

export class Following {
  readonly #replication: Replication;
  readonly #loops = new Map<string, Loop>();
  readonly #stopping = new AbortController();
  #isMoved = false;
  #following: Promise<void> | null = null;

  constructor(replication: Replication) {
    this.#replication = replication;
  }

  start(): void {
    for (const [key, options] of wantedLoops(this.#replication))
      if (!this.#loops.has(key)) this.#loops.set(key, new Loop(this.#replication, options));
  }

  /** The nodes may have changed. */
  moved(): void {
    this.#isMoved = true;
    this.#following ??= this.#follow().finally(() => (this.#following = null));
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    await this.#following;
    await Promise.all([...this.#loops.values()].map((loop) => loop.stop()));
    await this.#replication.view.close();
  }

  async #follow(): Promise<void> {
    const { opening, logger } = this.#replication;
    const { signal } = this.#stopping;
    while (this.#isMoved && !signal.aborted) {
      this.#isMoved = false;
      try {
        const opened = await openCluster({ ...opening, signal });
        if (!signal.aborted) await this.#adopt(opened);
      } catch (error) {
        if (signal.aborted) return;
        logger.warn({ err: error, retryInMs: againMs }, 'the nodes of the cluster could not be read');
        this.#isMoved = true;
      }
      if (this.#isMoved) await pause(againMs, signal);
    }
  }

  async #adopt({ nodes: found, removed, waiting, topology }: OpenedCluster): Promise<void> {
    const r = this.#replication;
    // Loops share their sessions by the object of a node.
    const nodes = found.map((node) => r.nodes.find((old) => keyOf(old) === keyOf(node)) ?? node);
    const oldView = r.view;
    Object.assign(r, { removed, waiting, topology });
    if (nodes.length !== r.nodes.length || nodes.some((node) => !r.nodes.includes(node))) {
      r.logger.info({ nodes: nodes.map(keyOf) }, 'the nodes of the cluster or their numbers have changed');
      Object.assign(r, { nodes, served: servedOf(nodes, r.settings) });
      r.view = new ClusterView(r);
    }
    const wanted = wantedLoops(r);
    const gone = [...this.#loops].filter(([key]) => !wanted.has(key));
    await Promise.all(gone.map(([, loop]) => loop.stop()));
    for (const [key] of gone) this.#loops.delete(key);
    this.start();
    if (r.view !== oldView) await oldView.close();
  }
}
