/**
 * Starts, restarts and stops the loops of a replicator. When a node joins, leaves or gets a new node number, only two
 * kinds of loops are affected: those of that node, and those that depend on the list of all nodes. Replication between
 * the other nodes keeps running.
 */
import { openCluster, type OpenedCluster } from '#core/membership/index.pg.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { Replication } from '#host/replicator/replication.ts';
import { wantedLoops, keyOf, servedOf, type LoopOptions } from './loops.ts';
import { ClusterView } from '#host/replicator/cluster-view.ts';
import { backoffMs } from '#core/platform/backoff.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import { monotonicMs, pause, setTimer } from '#core/platform/runtime.ts';
import { ProcessReporter } from '#core/nodes/index.pg.ts';

const againMs = 1000;

export class Supervisor {
  readonly #replication: Replication;
  readonly #loops = new Map<string, Loop>();
  readonly #stopping = new AbortController();
  #isStale = false;
  #reconciling: Promise<void> | null = null;
  #following = Promise.resolve();
  #reporter: ProcessReporter | undefined;
  #stopped: Promise<void> | undefined;

  constructor(replication: Replication) {
    this.#replication = replication;
  }

  start(): void {
    const r = this.#replication;
    // The nodes to which this process can report that it runs. The nodes that it serves come first, because they are
    // the nearest.
    const nodes = () => r.view.nodes.inOrder([...r.served, ...r.nodes].map(({ name }) => name));
    this.#reporter = new ProcessReporter({ application: 'replicator', nodes, logger: r.logger });
    this.#startLoops();
    r.tooOld.promise
      .then((err) => {
        r.logger.fatal({ err }, err.detail);
        return this.stop();
      })
      .catch((err: unknown) => r.logger.error({ err }, 'the loops did not stop cleanly'));
  }

  #startLoops(wanted = wantedLoops(this.#replication)): void {
    for (const [key, options] of wanted)
      if (!this.#loops.has(key)) this.#loops.set(key, new Loop(this.#replication, options));
  }

  /** Call this if the nodes of the cluster may have changed. */
  nodesChanged(): void {
    this.#isStale = true;
    this.#reconciling ??= this.#reconcile().finally(() => (this.#reconciling = null));
  }

  /** Call this if the peers of a served node have changed. */
  edgesChanged(): void {
    void this.#follow();
  }

  /** Stops the loops that are no longer wanted, and then starts the new ones. Calls run one at a time. */
  #follow(): Promise<void> {
    const follow = async (): Promise<void> => {
      const wanted = wantedLoops(this.#replication);
      const gone = [...this.#loops].filter(([key]) => !wanted.has(key));
      await Promise.all(gone.map(([, loop]) => loop.stop()));
      for (const [key] of gone) this.#loops.delete(key);
      if (!this.#stopping.signal.aborted) this.#startLoops(wanted);
    };
    return (this.#following = this.#following.then(follow));
  }

  stop(): Promise<void> {
    return (this.#stopped ??= this.#stop());
  }

  async #stop(): Promise<void> {
    this.#stopping.abort();
    await this.#reconciling;
    await this.#following;
    await Promise.all([...this.#loops.values()].map((loop) => loop.stop()));
    await this.#reporter?.stop();
    await this.#replication.view.close();
  }

  async #reconcile(): Promise<void> {
    const { opening, logger } = this.#replication;
    const { signal } = this.#stopping;
    const isCurrent = async (): Promise<boolean> => {
      this.#isStale = false;
      try {
        const opened = await openCluster({ ...opening, signal });
        if (!signal.aborted) await this.#adopt(opened);
      } catch (error) {
        if (signal.aborted) return true;
        logger.warn({ err: error, retryInMs: againMs }, 'the nodes of the cluster could not be read');
        this.#isStale = true;
      }
      return !this.#isStale;
    };
    // Check `#isStale` again, because another change may have been reported just after the last check.
    while (this.#isStale && !signal.aborted) await until(isCurrent, { everyMs: againMs, stop: signal });
  }

  async #adopt({ nodes: found, removed, waiting, topology }: OpenedCluster): Promise<void> {
    const r = this.#replication;
    // Keep the old object of an unchanged node, because the database sessions that loops share are looked up by the
    // identity of its address object.
    const nodes = found.map((node) => r.nodes.find((old) => keyOf(old) === keyOf(node)) ?? node);
    const oldView = r.view;
    Object.assign(r, { removed, waiting, topology });
    if (nodes.length !== r.nodes.length || nodes.some((node) => !r.nodes.includes(node))) {
      r.logger.info({ nodes: nodes.map(keyOf) }, 'the nodes of the cluster or their numbers have changed');
      Object.assign(r, { nodes, served: servedOf(nodes, r.settings) });
      r.view = new ClusterView(r, oldView);
    }
    await this.#follow();
    if (r.view !== oldView) await oldView.close();
  }
}

const restartBackoff = { firstMs: 100, maxMs: 5000 };

/** After a loop has run for this long, the pause before a restart is reset to its minimum. */
const healthyMs = 30_000;

/** A loop that takes longer to stop is named in the log. */
const slowStopMs = 15_000;

/** Runs one loop until it is stopped. After an error it restarts the loop, with a growing pause. */
class Loop {
  readonly #abort = new AbortController();
  readonly #done: Promise<void>;
  readonly #warnOfSlowStop: () => void;

  constructor(replication: Replication, options: LoopOptions) {
    const { name, does } = options;
    this.#warnOfSlowStop = () => replication.logger.warn({ loop: name, does }, `${name} has not stopped yet`);
    this.#done = this.#run(replication, options);
  }

  async #run({ logger, metrics }: Replication, { name, everyMs, does, run }: LoopOptions): Promise<void> {
    const { signal } = this.#abort;
    const schedule = { everyMs, signal, healthy: () => metrics.running.set({ loop: name }, 1) };
    let pauses = 0;
    let logged = '';
    metrics.running.set({ loop: name }, 0);
    while (!signal.aborted) {
      const started = monotonicMs();
      try {
        await run(schedule);
      } catch (error) {
        if (signal.aborted) break;
        metrics.restarts.inc({ loop: name });
        if (monotonicMs() - started > healthyMs) {
          pauses = 0;
          logged = '';
        }
        const pauseMs = backoffMs(restartBackoff, pauses++);
        // If the same error occurs again, log it only at debug level.
        const message = error instanceof Error ? error.message : String(error);
        const awaited = awaitedBy(error);
        logger[message === logged ? 'debug' : awaited === null ? 'error' : 'warn'](
          { loop: name, does, err: error, retryInMs: pauseMs },
          awaited === null ? `${name} failed and will be restarted` : `${name} waits: ${awaited}`,
        );
        logged = message;
        metrics.running.set({ loop: name }, 0);
        await pause(pauseMs, signal);
      }
    }
    metrics.running.remove({ loop: name });
  }

  async stop(): Promise<void> {
    this.#abort.abort();
    using _ = setTimer(this.#warnOfSlowStop, slowStopMs);
    await this.#done;
  }
}

/** For a temporary error, returns what the loop waits for. For any other error, returns null. */
function awaitedBy(error: unknown): string | null {
  if (isPgquorumError(error)) return error.entry.retry ? error.detail : null;
  return isConnectionError(error) ? 'there is no connection to a node' : null;
}
