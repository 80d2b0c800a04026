/** Methods for conflicts, dead letters, replication, the cluster and jobs. */
import { sentEmbedding } from './embedding.ts';
import { localError, PgquorumError } from './error.ts';
import { pause, type CallOptions, type Request, type Transport } from './transport.ts';
import type {
  Conflict,
  ConflictCounts,
  ConflictPage,
  ConflictQuery,
  ConflictSelection,
  DeadLetter,
  DeadLetterPage,
  DeadLetterQuery,
  Decision,
  DecisionPage,
  Health,
  HotShard,
  HotShardPage,
  InspectedDeadLetter,
  Job,
  JobPage,
  JobQuery,
  Lag,
  Leader,
  MoveRequest,
  NewLearner,
  NewReplica,
  NewWitness,
  Node,
  NodePage,
  NodeRole,
  Overview,
  RebalanceMode,
  RebalanceModeRequest,
  RebalancePlan,
  RebalanceRequest,
  RemoveQuery,
  Replica,
  ReplicaPage,
  ReplayedDeadLetter,
  Resolution,
  ResolvedConflict,
  RestoredConflict,
  Shard,
  ShardOfKey,
  ShardPage,
  ShardWriter,
  Resumed,
  Stable,
  StartedJob,
  Throttle,
  ThrottleRequest,
  Topology,
  TopologyQuery,
  TransferRequest,
  VerifyRequest,
  WriteQuery,
  WriterPage,
  WriterTransfer,
} from './types.ts';
import { leaseHeader, segment, type Fenceable } from './vectors.ts';

export const read = (path: string, query?: object): Request => ({
  method: 'GET',
  path,
  query: (query ?? {}) as Record<string, string>,
  repeatable: true,
});
const start = (path: string, body?: unknown): Request => ({ method: 'POST', path, body, repeatable: false });

/** The fields of a query that select items, without those that select a page. */
type Filter<Query> = Omit<Query, 'limit' | 'cursor'>;

interface Page<T> {
  readonly items: readonly T[];
  readonly nextCursor?: string;
}

/** Returns all items of a list, page by page. */
export async function* pages<T>(
  list: (cursor: string | undefined) => Promise<Page<T>>,
): AsyncGenerator<T, void> {
  let cursor: string | undefined;
  do {
    const page = await list(cursor);
    yield* page.items;
    cursor = page.nextCursor;
  } while (cursor !== undefined);
}

export interface IfMatch extends CallOptions {
  readonly ifMatch?: string;
}

export type SettleOptions = IfMatch & Fenceable & Omit<WriteQuery, 'coordinator'>;

const settling = (
  request: Request,
  { ifMatch, lease, consistency, timeoutMs, onTimeout }: SettleOptions,
): Request => ({
  ...request,
  headers: { 'if-match': ifMatch, lease: leaseHeader(lease) },
  query: { consistency, timeoutMs, onTimeout },
});

export class Conflicts {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  list(query: ConflictQuery = {}, options?: CallOptions): Promise<ConflictPage> {
    return this.#transport.json(read('/v1/conflicts', query), options);
  }

  all(filter: Filter<ConflictQuery> = {}, options?: CallOptions): AsyncGenerator<Conflict, void> {
    return pages((cursor) => this.list({ ...filter, cursor, limit: 1000 }, options));
  }

  count(filter: Filter<ConflictQuery> = {}, options?: CallOptions): Promise<ConflictCounts> {
    return this.#transport.json(read('/v1/conflicts/count', filter), options);
  }

  get(id: string, options?: CallOptions): Promise<Conflict> {
    return this.#transport.json(read(`/v1/conflicts/${segment(id)}`), options);
  }

  /** Writes the losing row again, whatever the current row is. */
  restore(id: string, options: SettleOptions = {}): Promise<RestoredConflict> {
    const request = start(`/v1/conflicts/${segment(id)}/restore`);
    return this.#transport.json(settling(request, options), options);
  }

  resolve(id: string, resolution: Resolution = {}, options: SettleOptions = {}): Promise<ResolvedConflict> {
    const { embedding } = resolution;
    const body =
      embedding === undefined ? resolution : { ...resolution, embedding: sentEmbedding(embedding) };
    const request = start(`/v1/conflicts/${segment(id)}/resolve`, body);
    return this.#transport.json(settling(request, options), options);
  }

  /** For each key, restores the latest loser that is selected. */
  restoreMany(selection: ConflictSelection, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/conflicts/restore', selection), options);
  }

  /** Closes the open conflicts that are selected. The rows do not change. */
  resolveMany(selection: ConflictSelection, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/conflicts/resolve', selection), options);
  }
}

export class DeadLetters {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  list(query: DeadLetterQuery = {}, options?: CallOptions): Promise<DeadLetterPage> {
    return this.#transport.json(read('/v1/dead-letters', query), options);
  }

  all(filter: Filter<DeadLetterQuery> = {}, options?: CallOptions): AsyncGenerator<DeadLetter, void> {
    return pages((cursor) => this.list({ ...filter, cursor, limit: 1000 }, options));
  }

  get(id: string, options?: CallOptions): Promise<InspectedDeadLetter> {
    return this.#transport.json(read(`/v1/dead-letters/${segment(id)}`), options);
  }

  replay(id: string, options?: CallOptions): Promise<ReplayedDeadLetter> {
    return this.#transport.json(start(`/v1/dead-letters/${segment(id)}/replay`), options);
  }

  discard(id: string, options?: CallOptions): Promise<void> {
    const path = `/v1/dead-letters/${segment(id)}`;
    return this.#transport.json({ method: 'DELETE', path, repeatable: false }, options);
  }
}

export class Replication {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  lag(options?: CallOptions): Promise<Lag> {
    return this.#transport.json(read('/v1/replication/lag'), options);
  }

  async replicas(options?: CallOptions): Promise<readonly Replica[]> {
    return (await this.#transport.json<ReplicaPage>(read('/v1/replication/replicas'), options)).items;
  }

  addReplica(replica: NewReplica, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/replication/replicas', replica), options);
  }

  removeReplica(
    node: string,
    { lost, despite, topics, ...options }: CallOptions & RemoveQuery = {},
  ): Promise<StartedJob> {
    const path = `/v1/replication/replicas/${segment(node)}`;
    return this.#transport.json(
      { method: 'DELETE', path, query: { lost, despite, topics }, repeatable: false },
      options,
    );
  }

  /** Copies the states of all keys from all other nodes to this node. */
  syncReplica(node: string, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start(`/v1/replication/replicas/${segment(node)}/sync`), options);
  }

  throttle(options?: CallOptions): Promise<Throttle> {
    return this.#transport.json(read('/v1/replication/throttle'), options);
  }

  setThrottle(limits: ThrottleRequest, options: IfMatch = {}): Promise<Throttle> {
    return this.#transport.json(
      {
        method: 'PUT',
        path: '/v1/replication/throttle',
        body: limits,
        headers: { 'if-match': options.ifMatch },
        repeatable: options.ifMatch === undefined,
      },
      options,
    );
  }

  verify(request: VerifyRequest = {}, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/verify', request), options);
  }

  preflight(options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/preflight'), options);
  }
}

/** For a call during which the gateway waits. Without a deadline of its own, it may last longer than that. */
export const waiting = (timeoutMs = 25_000, options: CallOptions = {}): CallOptions => ({
  deadlineMs: timeoutMs + 10_000,
  ...options,
});

export class Cluster {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  health(options?: CallOptions): Promise<Health> {
    return this.#transport.json(read('/v1/cluster/health'), options);
  }

  async nodes(options?: CallOptions): Promise<readonly Node[]> {
    return (await this.#transport.json<NodePage>(read('/v1/cluster/nodes'), options)).items;
  }

  leader(options?: CallOptions): Promise<Leader> {
    return this.#transport.json(read('/v1/cluster/leader'), options);
  }

  /** Without `to`, any other voter becomes the leader. */
  transferLeader(request: TransferRequest = {}, options?: CallOptions): Promise<Leader> {
    return this.#transport.json(start('/v1/cluster/leader/transfer', request), options);
  }

  /** Lets voters that wait after a restart take part without the missing ones. All leases end then. */
  resumeVoters(options?: CallOptions): Promise<Resumed> {
    return this.#transport.json({ method: 'POST', path: '/v1/cluster/resume', repeatable: true }, options);
  }

  /** With `since`, waits for a greater index. If none comes in time, resolves with the present topology. */
  topology({ since, timeoutMs, ...options }: CallOptions & TopologyQuery = {}): Promise<Topology> {
    const request = read('/v1/cluster/topology', { since, timeoutMs });
    return this.#transport.json(request, since === undefined ? options : waiting(timeoutMs, options));
  }

  /** The last decisions, newest first. */
  async history({ limit, ...options }: CallOptions & { readonly limit?: number } = {}): Promise<
    readonly Decision[]
  > {
    return (await this.#transport.json<DecisionPage>(read('/v1/cluster/history', { limit }), options)).items;
  }

  /** Resolves when there is a leader and no change is under way. Throws `timeout` with the reasons. */
  waitForStable({
    timeoutMs,
    ...options
  }: CallOptions & { readonly timeoutMs?: number } = {}): Promise<Stable> {
    // A repeat would wait for the whole time again.
    const request = { ...read('/v1/cluster/stable', { timeoutMs }), repeatable: false };
    return this.#transport.json(request, waiting(timeoutMs, options));
  }

  /** Takes the vote from a node. With a `url`, starts a job that adds a new node as a learner. */
  addLearner(learner: NewLearner & { readonly url: string }, options?: CallOptions): Promise<StartedJob>;
  addLearner(learner: Pick<NewLearner, 'name'>, options?: CallOptions): Promise<NodeRole>;
  addLearner(learner: NewLearner, options?: CallOptions): Promise<NodeRole | StartedJob> {
    const repeatable = learner.url === undefined;
    return this.#transport.json({ ...start('/v1/cluster/learners', learner), repeatable }, options);
  }

  /** Lets a learner vote again. */
  removeLearner(name: string, options?: CallOptions): Promise<NodeRole> {
    const path = `/v1/cluster/learners/${segment(name)}`;
    return this.#transport.json({ method: 'DELETE', path, repeatable: true }, options);
  }

  addWitness(witness: NewWitness, options?: CallOptions): Promise<NodeRole> {
    return this.#transport.json({ ...start('/v1/cluster/witness', witness), repeatable: true }, options);
  }

  removeWitness(name: string, options?: CallOptions): Promise<void> {
    const path = `/v1/cluster/witness/${segment(name)}`;
    return this.#transport.json({ method: 'DELETE', path, repeatable: false }, options);
  }

  async shards(collection: string, options?: CallOptions): Promise<readonly Shard[]> {
    const path = `/v1/cluster/shards/${segment(collection)}`;
    return (await this.#transport.json<ShardPage>(read(path), options)).items;
  }

  /** The node that writes each shard of a leased collection. */
  async writers(collection: string, options?: CallOptions): Promise<readonly ShardWriter[]> {
    const path = `/v1/cluster/writers/${segment(collection)}`;
    return (await this.#transport.json<WriterPage>(read(path), options)).items;
  }

  /** Resolves when the node writes the shards. After the error `timeout`, the wish stays. */
  async transferWriters(
    collection: string,
    transfer: WriterTransfer,
    options?: CallOptions,
  ): Promise<readonly ShardWriter[]> {
    const request = start(`/v1/cluster/writers/${segment(collection)}/transfer`, transfer);
    return (await this.#transport.json<WriterPage>(request, waiting(transfer.timeoutMs, options))).items;
  }

  shardOf(collection: string, key: string, options?: CallOptions): Promise<ShardOfKey> {
    return this.#transport.json(
      read(`/v1/cluster/shards/${segment(collection)}/of/${segment(key)}`),
      options,
    );
  }

  moveShard(
    collection: string,
    shard: number,
    request: MoveRequest,
    options?: CallOptions,
  ): Promise<StartedJob> {
    return this.#transport.json(
      start(`/v1/cluster/shards/${segment(collection)}/${shard}/move`, request),
      options,
    );
  }

  rebalance(request: Omit<RebalanceRequest, 'dryRun'> = {}, options?: CallOptions): Promise<StartedJob> {
    return this.#transport.json(start('/v1/cluster/rebalance', request), options);
  }

  /** Returns what `rebalance` would do, and why. */
  planRebalance(
    request: Omit<RebalanceRequest, 'dryRun'> = {},
    options?: CallOptions,
  ): Promise<RebalancePlan> {
    const dryRun = start('/v1/cluster/rebalance', { ...request, dryRun: true });
    return this.#transport.json({ ...dryRun, repeatable: true }, options);
  }

  rebalanceMode(options?: CallOptions): Promise<RebalanceMode> {
    return this.#transport.json(read('/v1/cluster/rebalance/mode'), options);
  }

  setRebalanceMode(mode: RebalanceModeRequest['mode'], options?: CallOptions): Promise<RebalanceMode> {
    const path = '/v1/cluster/rebalance/mode';
    return this.#transport.json({ method: 'PUT', path, body: { mode }, repeatable: true }, options);
  }

  async hotShards(options?: CallOptions): Promise<readonly HotShard[]> {
    return (await this.#transport.json<HotShardPage>(read('/v1/cluster/hot-shards'), options)).items;
  }

  overview(options?: CallOptions): Promise<Overview> {
    return this.#transport.json(read('/v1/overview'), options);
  }
}

export interface WaitOptions extends CallOptions {
  readonly onProgress?: (job: Job) => void;
}

const lookMinMs = 100;
const lookMaxMs = 2000;
const waitMsDefault = 600_000;

export class Jobs {
  readonly #transport: Transport;

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  list(query: JobQuery = {}, options?: CallOptions): Promise<JobPage> {
    return this.#transport.json(read('/v1/jobs', query), options);
  }

  get(id: string, options?: CallOptions): Promise<Job> {
    return this.#transport.json(read(`/v1/jobs/${segment(id)}`), options);
  }

  cancel(id: string, options?: CallOptions): Promise<StartedJob> {
    const path = `/v1/jobs/${segment(id)}`;
    return this.#transport.json({ method: 'DELETE', path, repeatable: true }, options);
  }

  /**
   * Resolves when the job is done. Throws the job's error if it has failed, and `job_cancelled` if somebody has
   * cancelled it.
   */
  async wait(
    started: StartedJob | string,
    { onProgress, deadlineMs = waitMsDefault, ...options }: WaitOptions = {},
  ): Promise<Job> {
    const id = typeof started === 'string' ? started : started.job.id;
    const over = AbortSignal.timeout(deadlineMs);
    const signal = options.signal === undefined ? over : AbortSignal.any([over, options.signal]);
    for (let lookMs = lookMinMs; ; lookMs = Math.min(lookMaxMs, lookMs * 1.5)) {
      const job = await this.get(id, options);
      onProgress?.(job);
      if (job.state === 'done') return job;
      if (job.state === 'failed' || job.state === 'cancelled') throw endedJob(job);
      await pause(lookMs, signal);
      options.signal?.throwIfAborted();
      if (over.aborted) throw localError('deadline_exceeded', `job ${id} is ${job.state}`);
    }
  }
}

const endedJob = (job: Job): PgquorumError =>
  new PgquorumError({
    code: job.state === 'cancelled' ? 'job_cancelled' : (job.error?.code ?? 'internal'),
    status: 0,
    detail: job.error?.detail ?? `job ${job.id} is ${job.state}`,
    body: { job },
  });
