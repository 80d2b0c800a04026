/** The operations on collections. `by` is the caller, for the history of decisions. */
import type { AttachPreview } from '#core/schema/attach/attach.pg.ts';
import { attachJob } from '#core/schema/attach/attach-job.pg.ts';
import { parseAttach, parseDetach } from '#core/schema/attach/attach-request.ts';
import type { CollectionRow } from '#core/collections/catalog.pg.ts';
import {
  indexesToBuild,
  parseChange,
  parseDefinition,
  type DefinitionDefaults,
} from '#core/data/collections/definition-request.ts';
import type { CollectionDefinition } from '#core/collections/definition.ts';
import type { CollectionDirectory } from '#core/data/collections/directory.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import type { JobBoard } from '#core/data/jobs/board.pg.ts';
import type { JobView } from '#core/jobs/job.ts';
import { deadlineIn } from '#core/postgres/session.pg.ts';
import { indexJob, type IndexArguments } from '#core/schema/ddl/defined-index.pg.ts';
import { ddlRequest } from '#core/schema/ddl/request.ts';
import { ddlJob } from '#core/schema/ddl/work.pg.ts';
import type { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { ShardPlacement } from '#core/cluster/topology/shard-placement.ts';
import { checkCollectionName, isObject, parseWith } from '#core/platform/requests/fields.ts';
import { defaultTimeoutMs } from '#core/data/writes/consistency.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import type { WriterOperations } from './writers.ts';

export interface CollectionView {
  readonly name: string;
  readonly definition: CollectionDefinition;
  readonly shards: number;
  readonly createdAt: string;
}

export interface MeasuredCollectionView extends CollectionView {
  readonly rows: number;
  readonly bytes: number;
}

/**
 * Enough for all unfinished jobs, since there are only few. If one is missed, a second job for the same collection does
 * no harm.
 */
const jobsSeenMax = 1000;

export interface AttachView {
  /** The job that copies the rows to all nodes. */
  readonly job: JobView;
  /** Nodes on which the table was created. */
  readonly created: readonly string[];
  readonly warnings: readonly string[];
}

const view = ({ name, definition, createdAt }: CollectionRow): CollectionView => ({
  name,
  definition,
  shards: definition.shards,
  createdAt: createdAt.toISOString(),
});

export class CollectionOperations {
  readonly #settings: Settings;
  readonly #directory: CollectionDirectory;
  readonly #jobs: JobBoard;
  readonly #nodes: Nodes;
  readonly #writers: WriterOperations;

  constructor(parts: {
    settings: Settings;
    directory: CollectionDirectory;
    jobs: JobBoard;
    nodes: Nodes;
    writers: WriterOperations;
  }) {
    this.#writers = parts.writers;
    this.#settings = parts.settings;
    this.#directory = parts.directory;
    this.#jobs = parts.jobs;
    this.#nodes = parts.nodes;
  }

  async put(
    name: string,
    body: unknown,
    by: string,
  ): Promise<{ created: boolean; collection: CollectionView }> {
    checkCollectionName(name);
    const definition = parseDefinition(body, await this.#defaults(name));
    const { created } = await this.#directory.create(name, {
      definition,
      replicas: this.#replicasFor(name, definition),
      by,
    });
    if (definition.writes === 'leased') await this.#writers.waitUntilOpen(name);
    return { created, collection: view(await this.#directory.get(name, deadlineIn(defaultTimeoutMs))) };
  }

  /**
   * If the collection exists, it keeps every value that a request leaves out, also after nodes were added. So the
   * request that made the collection can always be repeated.
   */
  async #defaults(name: string): Promise<DefinitionDefaults> {
    const { numShards: shards, conflictResolution: strategy, replicationFactor } = this.#settings;
    const there = await this.#directory.get(name, deadlineIn(defaultTimeoutMs)).catch((cause: unknown) => {
      if (isPgquorumError(cause) && cause.code === 'collection_not_found') return null;
      throw cause;
    });
    if (there === null) return { shards, strategy, replicationFactor, nodes: this.#nodes.settled.length };
    const { definition } = there;
    return {
      shards: definition.shards,
      // `crdt` cannot be a default, because the request must name the fields.
      strategy: definition.conflicts.strategy === 'crdt' ? strategy : definition.conflicts.strategy,
      replicationFactor: definition.replicationFactor,
      nodes: definition.replicationFactor === undefined ? 0 : Infinity,
    };
  }

  /** Places the shards on nodes that are not joining. A joining node takes shards when it is active. */
  #replicasFor(name: string, { shards, replicationFactor }: CollectionDefinition): (readonly string[])[] {
    if (replicationFactor === undefined) return [];
    const placement = new ShardPlacement(this.#nodes.settled, this.#settings);
    return Array.from({ length: shards }, (_, shard) =>
      placement.nodesOf(name, shard as ShardNumber).slice(0, replicationFactor),
    );
  }

  /** Changes the definition. If this needs new indexes, the returned job builds them. */
  async change(
    name: string,
    body: unknown,
    by: string,
  ): Promise<{ readonly collection: CollectionView; readonly job: JobView | null }> {
    await this.#directory.change(name, (before) => parseChange(body, before), by);
    if (isObject(body) && body['writes'] === 'leased') await this.#writers.waitUntilOpen(name);
    const collection = view(await this.#directory.get(name, deadlineIn(defaultTimeoutMs)));
    // The owner of an attached table manages its indexes.
    const parts = collection.definition.attached === undefined ? indexesToBuild(body) : [];
    if (parts.length === 0) return { collection, job: null };
    const asked: IndexArguments = { collection: name, parts };
    return { collection, job: await this.#jobs.start({ kind: indexJob, arguments: asked, unit: 'indexes' }) };
  }

  async get(name: string): Promise<MeasuredCollectionView> {
    const found = await this.#directory.measure(name, deadlineIn(defaultTimeoutMs));
    return { ...view(found), rows: found.rows, bytes: Number(found.bytes) };
  }

  async list(): Promise<CollectionView[]> {
    return (await this.#directory.list(deadlineIn(defaultTimeoutMs))).map(view);
  }

  /** Makes an existing table a collection. A job then copies its rows. A dry run starts no job. */
  async attach(name: string, body: unknown, by: string): Promise<AttachView | AttachPreview> {
    checkCollectionName(name);
    const request = parseAttach(body, {
      shards: this.#settings.numShards,
      strategy: this.#settings.conflictResolution,
    });
    if (request.dryRun) return this.#directory.previewAttach(name, request);
    const { created, warnings } = await this.#directory.attach(name, request, by);
    const job =
      (await this.#attaching(name)) ??
      (await this.#jobs.start({ kind: attachJob, arguments: { collection: name }, unit: 'rows' }));
    return { job, created, warnings };
  }

  /** Returns the job that is already attaching the table, if there is one. */
  async #attaching(name: string): Promise<JobView | undefined> {
    for (const state of ['running', 'waiting'] as const) {
      const { items } = await this.#jobs.list({ state, kind: attachJob, limit: jobsSeenMax, after: null });
      const found = items.find((job) => (job.arguments as { collection?: string }).collection === name);
      if (found !== undefined) return found;
    }
    return undefined;
  }

  /** Removes the collection but keeps the table with its rows, as it was before. */
  async detach(name: string, body: unknown, by: string): Promise<void> {
    await this.#directory.detach(name, parseDetach(body), by);
  }

  /** Runs a statement on the collection's table on all nodes. Fails at once if something is known to prevent it. */
  async ddl(name: string, body: unknown, by: string): Promise<JobView> {
    const { statement } = parseWith(ddlRequest, body);
    await this.#directory.checkDdl(name, statement, deadlineIn(defaultTimeoutMs));
    return this.#jobs.start({ kind: ddlJob, arguments: { collection: name, statement, by }, unit: 'nodes' });
  }

  async drop(name: string, by: string): Promise<void> {
    await this.#directory.drop(name, by);
  }
}
