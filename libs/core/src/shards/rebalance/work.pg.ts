/**
 * The job `rebalance` carries out the steps of a plan. The shard map shows which steps are done, so the job continues
 * after a kill at any point. It never plans again: it moves no more than its plan has said. It skips a step whose shard
 * has other replicas than the plan expected, or whose nodes have failed or come back.
 *
 * Invariant: only the job that the topology names begins moves. A job whose home is down cannot be asked, so a later
 * job may take its place. The later job then undoes the moves that have begun.
 */
import { jobWaits, type JobHandle, type JobWork } from '../../jobs/job.ts';
import { replaced, shardText, type ShardEntry } from '../../model/shards/entry.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { decideOn, newestTopology, TopologyStore } from '../../cluster/control/store.pg.ts';
import { collectionNamed, nodeNamed, shardMaps, type Topology } from '../../cluster/topology/topology.ts';
import { changeEntry } from '../moves/change.pg.ts';
import type { ShardChange } from '../moves/move-request.ts';
import {
  lookAtMembers,
  runChanges,
  undo,
  waitIfAway,
  type SpreadOptions,
  type SpreadWorkOptions,
} from '../moves/spread.pg.ts';
import { replicasAfter } from '../plan/planner.ts';
import { sum } from '../plan/shares.ts';
import type { RebalanceJob } from '../moves/rebalance-job.ts';
import { failedNodes, isUp, revisionOf, stored, storing, type RebalanceArguments } from '../plan/state.ts';

type Step = RebalanceArguments['steps'][number];
type Options = SpreadOptions & SpreadWorkOptions;

/** After this many moves the job looks at the cluster again. */
const movesPerRound = 16;

export const rebalanceWork =
  (options: SpreadWorkOptions): JobWork<RebalanceJob> =>
  async (job, { nodes }) => {
    const rebalance = new Rebalance({ ...options, nodes, signal: job.signal }, job);
    if (job.isRollback) return rebalance.end().then(() => null);
    try {
      return await rebalance.run().catch(waitIfAway);
    } catch (cause) {
      // An error that will not go away ends the job. Undo its moves here, because nobody else would.
      if (!job.signal.aborted && isPgquorumError(cause) && !cause.entry.retry) await rebalance.end();
      throw cause;
    }
  };

const nameOf = ({ collection, shard, to }: ShardChange): string => `${collection} ${shard} ${to}`;

const entryOf = (topology: Topology, { collection, shard }: Step): ShardEntry | undefined =>
  collectionNamed(topology, collection).live?.map[shard];

const isBegun = ({ replicas, next }: ShardEntry, { kind, from, to }: Step): boolean =>
  kind === 'move' && next?.join() === replaced(replicas, from, to).join();

function isDone(topology: Topology, step: Step): boolean {
  const { replicas = [] } = entryOf(topology, step) ?? {};
  if (step.kind === 'prefer') return replicas[0] === step.to;
  return replicas.includes(step.to) && !replicas.includes(step.from);
}

class Rebalance {
  readonly #options: Options;
  readonly #job: JobHandle<RebalanceJob>;
  readonly #given: RebalanceArguments;
  readonly #copies: RebalanceJob['checkpoint']['copies'];
  readonly #finished = new Set<Step>();

  constructor(options: Options, job: JobHandle<RebalanceJob>) {
    this.#options = options;
    this.#job = job;
    this.#given = job.arguments;
    this.#copies = job.checkpoint?.copies ?? {};
  }

  async run(): Promise<RebalanceJob['result']> {
    const { by, steps } = this.#given;
    while (await this.#round());
    await this.end();
    const moves = [...this.#finished].filter(({ kind }) => kind === 'move');
    return {
      by,
      moved: moves.length,
      bytes: sum(moves, ({ bytes }) => bytes),
      preferred: this.#finished.size - moves.length,
      skipped: steps.length - this.#finished.size,
    };
  }

  /** Undoes the moves that have begun. Shards that were switched stay where they are. */
  async end(): Promise<void> {
    const topology = await newestTopology(this.#options.nodes);
    const last = stored(topology, 'rebalance-job');
    if (last?.job !== this.#job.id || last.ended) return;
    await this.#undoBegun(topology, this.#given.steps);
    await decideOn(this.#options.nodes, storing(topology, 'rebalance-job', { ...last, ended: true }));
  }

  /** Returns false if nothing is left to do. */
  async #round(): Promise<boolean> {
    const topology = await this.#claimed();
    const { steps } = this.#given;
    for (const step of steps) if (isDone(topology, step)) this.#finished.add(step);
    await this.#report();
    const failed = failedNodes(topology, this.#options, Date.now());
    const due = steps.filter((step) => isDue(topology, step, failed));
    if (due.length === 0) return false;
    if ((await lookAtMembers(this.#options.nodes)).moving)
      throw jobWaits('a node joins or leaves: the job continues afterwards');
    const preferred = due.filter(({ kind }) => kind === 'prefer');
    for (const step of preferred) {
      this.#job.signal.throwIfAborted();
      const from = entryOf(topology, step)!;
      await changeEntry({
        ...this.#options,
        from,
        to: { replicas: replicasAfter(from.replicas, step), next: null },
      });
    }
    if (preferred.length > 0) return true;
    await this.#undoBegun(
      topology,
      steps.filter((step) => !due.includes(step)),
    );
    await this.#move(topology, due.slice(0, movesPerRound));
    return true;
  }

  async #move(topology: Topology, moves: readonly Step[]): Promise<void> {
    // Another move of the shard may be waiting for the failed node. Its job plans it again.
    for (const step of moves) {
      const entry = entryOf(topology, step)!;
      if (step.cause === 'failure' && entry.next !== null && !isBegun(entry, step))
        await undo(this.#options, entry);
    }
    await runChanges(this.#options, moves, {
      placeOf: (move) => this.#copies[nameOf(move)] ?? null,
      onCopied: (move, place) => {
        this.#copies[nameOf(move)] = place;
        return this.#report();
      },
      onSwitched: (move) => {
        delete this.#copies[nameOf(move)];
        this.#finished.add(move);
        return this.#report();
      },
    });
  }

  /** Returns a topology that names this job. Throws `rebalance_running` if another job was first. */
  async #claimed(): Promise<Topology> {
    await using store = new TopologyStore(this.#options.nodes);
    // A new replica must have heard of its switch before its shard changes again (`roleAfter`).
    await store.reconcileNodes();
    const topology = await store.read();
    const last = stored(topology, 'rebalance-job');
    if (last?.job === this.#job.id) return topology;
    if (revisionOf(topology, 'rebalance-job') !== this.#given.revision)
      throw new PgquorumError('rebalance_running', `job ${last?.job} has run since this job was planned`);
    if (last?.ended === false)
      for (const entry of [...shardMaps(topology).values()].flat())
        if (entry.next !== null) await undo(this.#options, entry);
    const command = storing(topology, 'rebalance-job', { job: this.#job.id, ended: false });
    return await store.decide(command).catch((cause: unknown) => {
      if (isPgquorumError(cause) && cause.code === 'version_mismatch') return this.#claimed();
      throw cause;
    });
  }

  async #undoBegun(topology: Topology, steps: readonly Step[]): Promise<void> {
    const begun = steps.flatMap((step) => {
      const entry = entryOf(topology, step);
      return entry !== undefined && isBegun(entry, step) ? [[shardText(entry), entry] as const] : [];
    });
    for (const entry of new Map(begun).values()) await undo(this.#options, entry);
  }

  #report(): Promise<void> {
    const { steps } = this.#given;
    // The last key of a step is its switch.
    const keysOf = ({ rows }: Step): number => Math.max(1, rows);
    const done = sum(steps, (step) =>
      this.#finished.has(step)
        ? keysOf(step)
        : Math.min(keysOf(step) - 1, this.#copies[nameOf(step)]?.keys ?? 0),
    );
    const checkpoint = { copies: this.#copies, finished: this.#finished.size };
    return this.#job.report({ done, total: sum(steps, keysOf), unit: 'keys' }, checkpoint);
  }
}

/** Of the moves of one shard, only one is due at a time, because each expects the result of the one before. */
function isDue(topology: Topology, step: Step, failed: readonly string[]): boolean {
  const entry = entryOf(topology, step);
  if (entry?.replicas.toSorted().join() !== step.replicas.toSorted().join()) return false;
  if (nodeNamed(topology, step.to)?.change !== null || failed.includes(step.to)) return false;
  if (step.kind === 'prefer') return entry.replicas[0] === step.from && entry.next === null;
  if (step.cause === 'failure' && isUp(topology, step.from)) return false;
  return entry.replicas.filter((name) => failed.includes(name)).length * 2 <= entry.replicas.length;
}
