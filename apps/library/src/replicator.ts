/**
 * Replication inside another program: the loops of apps/replicator and the operations of apps/gateway, without their
 * servers. They are loaded by `start()`, so that programs which only use the algorithms do not load them.
 */
import { fenceText, type LeaseInfo } from '#core/topology/index.ts';
import { errorCodes, type ErrorCode } from '#core/platform/errors/codes.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { JobView } from '#core/jobs/job.ts';
import type { ClusterEvent, EventType } from '#core/jobs/events/event.ts';
import { anonymous, Rights } from '#core/platform/access/rights.ts';
import { until } from '#core/platform/loops.ts';
import type { ReplicaView } from '#core/health/index.ts';
import type { ItemResult } from '#core/quorum/index.ts';
import type { Operations } from '../../gateway/src/embedded.ts';
import type { Loops } from '../../replicator/src/embedded.ts';
import type { LagView } from '../../gateway/src/controllers/status.ts';
import {
  loggerOf,
  requireRuntime,
  settingsOf,
  type ReplicaAddress,
  type ReplicationConfig,
} from './replication-config.ts';

export interface VectorEntry {
  readonly id: string;
  /**
   * An array of numbers, or another form from docs/guides/search.md. If null, vector searches do not find the entry.
   */
  readonly embedding?: unknown;
  readonly metadata?: Readonly<Record<string, unknown>>;
  readonly model?: string;
}

export interface WriteOptions {
  readonly collection: string;
  readonly consistency?: 'one' | 'quorum' | 'all';
  /** The write also waits until this many replicas have it, and until it is in this many zones. */
  readonly copies?: number;
  readonly zones?: number;
  readonly timeoutMs?: number;
  readonly coordinator?: 'primary' | 'nearest';
  /** Writes with the same idempotency key count as one write, even if different processes send them. */
  readonly idempotencyKey?: string;
  /** Pass true if the idempotency key may have been used before. It is then looked up on all nodes, not only on one. */
  readonly isRetry?: boolean;
  /** The write fails with `fenced` unless this lease is still held. */
  readonly lease?: Pick<LeaseInfo, 'resource' | 'epoch'>;
}

/** The result for a written entry. Entries that were not written have `error` instead. */
export type WriteResult = ItemResult;
export type WrittenResult = Exclude<WriteResult, { readonly error: unknown }>;

export interface EventsOptions {
  /** Id of the last event that was received. Default: only new events. */
  readonly after?: string;
  readonly types?: readonly EventType[];
  readonly signal?: AbortSignal;
}

/** A database to add as a node. */
export interface AddedReplica extends ReplicaAddress {
  /**
   * `sequences`: add the node even if attached tables draw keys from sequences that can give the same key on two nodes.
   */
  readonly allow?: { readonly sequences: boolean };
}

export interface RemoveOptions {
  /** The node cannot be reached and will not come back. */
  readonly lost?: boolean;
  /**
   * With `lost`: removes the node although a server still answers at its address. Without `despite`, that case fails
   * with the error `node_answers`. Pass the field `answer` of that error.
   */
  readonly despite?: string;
  /** With Kafka: also delete the topics of the node. */
  readonly deleteTopics?: boolean;
}

const jobPollMs = 100;
/** The limit matters only if somebody else has meanwhile added a node of the same name. */
const unlistedWithinMs = 30_000;

/** The caller for all operations of the library. Its name appears in the history of the cluster's decisions. */
export const ownCall = { principal: 'library', tenant: null, rights: Rights.all };

export interface Running {
  readonly operations: Operations;
  readonly loops: Loops;
  readonly ended: AbortController;
}

export class Replicator {
  readonly #config: ReplicationConfig;
  readonly #settings: ReturnType<typeof settingsOf>;
  #starting: Promise<Running> | null = null;
  /** Null unless the start is complete. */
  protected started: Running | null = null;

  /** Throws `settings_invalid`, which lists every mistake in the configuration. */
  constructor(config: ReplicationConfig) {
    this.#config = config;
    this.#settings = settingsOf(config);
  }

  /**
   * Updates the schema on all nodes, creates the cluster if it is new, and starts replication. Further calls wait for
   * the same start.
   */
  async start(): Promise<void> {
    this.#starting ??= this.#start().catch((cause: unknown) => {
      this.#starting = null;
      throw cause;
    });
    await this.#starting;
  }

  async #start(): Promise<Running> {
    requireRuntime('Replicator');
    const [{ startReplicator }, { openOperations }] = await Promise.all([
      import('../../replicator/src/embedded.ts'),
      import('../../gateway/src/embedded.ts'),
    ]);
    const logger = loggerOf('replicator', this.#config, this.#settings);
    const loops = await startReplicator(this.#settings, logger);
    try {
      const operations = await openOperations(this.#settings, logger);
      this.started = { operations, loops, ended: new AbortController() };
      return this.started;
    } catch (cause) {
      await loops.close();
      throw cause;
    }
  }

  /**
   * Ends event streams, finishes the current work of the loops, and closes all connections. Changes that were not
   * replicated yet are replicated after the next start.
   */
  async stop(): Promise<void> {
    const starting = this.#starting;
    this.#starting = null;
    const running = await starting?.catch(() => null); // the caller of start() got the error
    if (running === null || running === undefined) return;
    if (this.started === running) this.started = null;
    running.ended.abort();
    await running.operations.close();
    await running.loops.close();
  }

  /**
   * Creates the collection on every node. Resolves with false if it already exists with this definition. The definition
   * is the body of `PUT /v1/collections/{name}`.
   */
  async createCollection(
    name: string,
    definition: { readonly dimension: number } & object,
  ): Promise<boolean> {
    const { collections, input } = (await this.running()).operations;
    return (await collections.put(input('putCollection', { ...definition, name }), ownCall)).created;
  }

  /** Throws if the entry was not written. */
  async write(entry: VectorEntry, options: WriteOptions): Promise<WrittenResult> {
    const [result] = await this.writeBatch([entry], options);
    if (result === undefined) throw new PgquorumError('internal', 'a write gave no result');
    if ('error' in result) throw result.error;
    return result;
  }

  /**
   * Returns one result per entry. An invalid entry gets an error; the valid ones are written atomically on each node.
   */
  async writeBatch(
    entries: readonly VectorEntry[],
    { collection, idempotencyKey, isRetry, lease, ...options }: WriteOptions,
  ): Promise<readonly WriteResult[]> {
    const { operations } = await this.running();
    const body = { vectors: entries };
    const { results } = await operations.vectors.upsert(operations.aliases.resolve(collection), body, {
      caller: { principal: 'anonymous', tenant: null },
      options,
      idempotencyKey: idempotencyKey ?? null,
      isRetry,
      lease: lease === undefined ? undefined : fenceText(lease),
      body: idempotencyKey === undefined ? '' : JSON.stringify(body),
    });
    return results;
  }

  /** The greatest lag, and the lag of each edge. */
  async lag(): Promise<LagView> {
    return (await this.running()).operations.status.lag();
  }

  async replicas(): Promise<readonly ReplicaView[]> {
    return (await this.running()).operations.status.replicas();
  }

  /** Yields the events of the cluster until the caller leaves the loop, the signal aborts or the replicator stops. */
  async *events({ after = '', types, signal }: EventsOptions = {}): AsyncGenerator<ClusterEvent, void> {
    const { operations, ended } = await this.running();
    const left = new AbortController();
    const signals = [ended.signal, left.signal, ...(signal === undefined ? [] : [signal])];
    const opened = await operations.events
      .open({
        after,
        types: types?.join(','),
        rights: Rights.all,
        caller: { principal: anonymous, tenant: null, signal: AbortSignal.any(signals) },
      })
      .catch((cause: unknown) => {
        // The caller gave up before the stream began.
        if (AbortSignal.any(signals).aborted) return null;
        throw cause;
      });
    if (opened === null) return;
    try {
      for await (const page of opened.pages) yield* page;
    } finally {
      left.abort();
    }
  }

  /**
   * Adds a database as a new node, without stopping anything. Resolves when the node has all data and serves requests.
   * Throws if the node cannot be added.
   */
  async addReplica(node: AddedReplica): Promise<void> {
    const { replication, input } = (await this.running()).operations;
    await this.finished(replication.add(input('addReplica', node), ownCall));
  }

  /**
   * Removes a node. Resolves when the other nodes have everything that it had, and have removed all traces of it. Use
   * `lost` for a node that cannot be reached any more.
   */
  async removeReplica(
    name: string,
    { lost = false, despite, deleteTopics = false }: RemoveOptions = {},
  ): Promise<void> {
    const { operations, ended } = await this.running();
    await this.finished(
      operations.replication.remove(
        { node: name, lost, despite, topics: deleteTopics ? 'delete' : 'keep' },
        ownCall,
      ),
    );
    // This process learns of the removal from its next probe, and keeps a reading of the status for a moment.
    const isUnlisted = async () => (await operations.status.replicas()).every(({ id }) => id !== name);
    await until(isUnlisted, { everyMs: jobPollMs, withinMs: unlistedWithinMs, stop: ended.signal });
  }

  /** Makes a node copy the states of all keys from all other nodes. */
  async forceSync(name: string): Promise<void> {
    await this.finished((await this.running()).operations.replication.sync({ node: name }));
  }

  /** Waits for a job. If this replicator stops, the job continues in the next process that serves the job's node. */
  protected async finished(started: Promise<{ readonly job: JobView }>): Promise<void> {
    const { id } = (await started).job;
    const { operations, ended } = await this.running();
    const isDone = async (): Promise<boolean> => {
      const { state, error } = await operations.jobs.get({ id }, ownCall);
      if (state === 'failed' && error !== undefined)
        throw new PgquorumError(
          error.code in errorCodes ? (error.code as ErrorCode) : 'internal',
          error.detail,
        );
      if (state === 'failed' || state === 'cancelled')
        throw new PgquorumError('job_cancelled', `job ${id} is ${state}`);
      return state === 'done';
    };
    if (!(await until(isDone, { everyMs: jobPollMs, stop: ended.signal })))
      throw new PgquorumError('shutting_down', `job ${id} goes on without this process`);
  }

  protected running(): Promise<Running> {
    return (
      this.#starting ??
      Promise.reject(new PgquorumError('not_ready', 'the replicator is not started: call start() first'))
    );
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.stop();
  }
}
