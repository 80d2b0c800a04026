/** Serves the operations on collections. */
import { isDeepStrictEqual } from 'node:util';
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { newReplicas, ShardPlacement } from '#core/topology/index.ts';
import { shardsFrom } from '#core/model/placement/partitioning.ts';
import { indexesToBuild, parseChange, parseDefinition, type DefinitionDefaults } from '#core/ddl/index.ts';
import { CollectionDirectory, indexJob, sizesOf, statesOf, type IndexArguments } from '#core/ddl/index.pg.ts';
import { RenewedLeases } from '#core/leases/index.ts';
import { changeFactorJob } from '#core/rebalancing/index.ts';
import { readWriters } from '#core/writer/index.pg.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import type { CollectionDefinition } from '#core/tables/definition.ts';
import {
  checkDefinedDemand,
  defaultTimeoutMs,
  probeWithinMs,
  type TextEmbedder,
} from '#core/quorum/index.ts';
import { parseRowFilter } from '#core/rows/index.ts';
import { JobBoard } from '#core/health/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { RowScanner } from '#core/rows/index.pg.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import { hasCode, isPgquorumError } from '#core/platform/errors/error.ts';
import { checkCollectionName } from '#core/platform/requests/fields.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { SETTINGS, TEXT_EMBEDDER } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { parseEmbedder, type EmbedderRequest } from '#core/tables/embedder.ts';

const openWithinMs = 5000;

const view = ({ name, definition, createdAt, table }: CollectionRow) => ({
  name,
  definition,
  shards: definition.shards,
  createdAt: createdAt.toISOString(),
  ...(definition.attached && { table: { schema: table.schema, name: table.table } }),
});

/** Hides `partitioning` from tenants: its split points are row keys, which may contain the names of other tenants. */
function viewFor({ tenant }: Call, row: CollectionRow) {
  const { partitioning: _, ...definition } = row.definition;
  return view(tenant === null ? row : { ...row, definition });
}

const isKnown = ({ rights, tenant }: Call, { name, definition }: CollectionRow): boolean =>
  rights.knows(name) && (tenant === null || definition.tenant !== undefined);

@Controller()
export class CollectionsController {
  constructor(
    @Inject(SETTINGS) private readonly settings: Settings,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(JobBoard) private readonly jobs: JobBoard,
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(RenewedLeases) private readonly leases: RenewedLeases,
    @Inject(ReplicaRouter) private readonly router: ReplicaRouter,
    @Inject(TEXT_EMBEDDER) private readonly embedders: TextEmbedder,
  ) {}

  @Serves(api.putCollection)
  async put(
    { name, ...request }: Input<'putCollection'>,
    { principal: by }: Call,
  ): Promise<Result<'putCollection'>> {
    checkCollectionName(name);
    const there = await this.#find(name);
    const { embedder, dimension } = await this.#tried(request, there?.definition);
    const { embeddingColumn, spareColumn } = there?.definition ?? {};
    const definition = {
      ...parseDefinition({ ...request, embedder, dimension }, this.#defaults(there)),
      ...(embeddingColumn !== undefined && { embeddingColumn }),
      ...(spareColumn !== undefined && { spareColumn }),
    };
    if (there === null) checkDefinedDemand(name, definition, this.nodes);
    const { created } = await this.directory.create(name, {
      definition,
      place: (topology) => newReplicas(topology, { name, definition }, this.settings),
      by,
    });
    if (definition.writes === 'leased') await this.#waitUntilOpen(name);
    return { created, collection: view(await this.directory.get(name, deadlineIn(defaultTimeoutMs))) };
  }

  #find(name: string): Promise<CollectionRow | null> {
    return this.directory.get(name, deadlineIn(defaultTimeoutMs)).catch((cause: unknown) => {
      if (hasCode(cause, 'collection_not_found')) return null;
      throw cause;
    });
  }

  /**
   * Fills in the defaults of the requested embedder, and tests it with one text unless the collection already uses it.
   */
  async #tried(
    {
      embedder: requested,
      dimension,
    }: { embedder?: EmbedderRequest | undefined; dimension?: number | undefined },
    before: CollectionDefinition | undefined,
  ) {
    if (requested === undefined) return { embedder: undefined, dimension };
    const embedder = parseEmbedder(requested, this.embedders.known, before?.embedder);
    if (isDeepStrictEqual(embedder, before?.embedder))
      return { embedder, dimension: dimension ?? before!.dimension };
    const deadline = deadlineIn(probeWithinMs);
    return { embedder, dimension: await this.embedders.dimensionOf(embedder, deadline, dimension) };
  }

  /**
   * The defaults for a definition. If the collection exists, they are its current values, also after nodes were added.
   * So the request that created the collection can always be repeated.
   */
  #defaults(there: CollectionRow | null): DefinitionDefaults {
    const { numShards: shards, conflictResolution: strategy, replicationFactor } = this.settings;
    if (there === null) return { shards, strategy, replicationFactor };
    const { definition } = there;
    return {
      shards: definition.shards,
      // The strategy `crdt` cannot be a default, because the request must then list the CRDT fields.
      strategy: definition.conflicts.strategy === 'crdt' ? strategy : definition.conflicts.strategy,
      replicationFactor: definition.replicationFactor,
    };
  }

  /**
   * Lists the replicas of each shard for a collection that every node holds. The nodes keep their current order, so
   * that no shard gets another primary or writer.
   */
  #everywhere(name: string, definition: CollectionDefinition): (readonly string[])[] {
    const placement = new ShardPlacement(this.nodes.all, this.settings);
    const collection = { name, definition: { writes: definition.writes } };
    return shardsFrom(definition, 0).map((shard) => placement.replicasOf(collection, shard));
  }

  @Serves(api.changeCollection)
  async change(
    { name, ...change }: Input<'changeCollection'>,
    { principal }: Call,
  ): Promise<Result<'changeCollection'>> {
    const { definition } = change.embedder
      ? await this.directory.get(name, deadlineIn(defaultTimeoutMs))
      : {};
    const embedder =
      change.embedder && parseEmbedder(change.embedder, this.embedders.known, definition!.embedder);
    if (embedder) {
      // Validate the change before the embedder is tested. Validation errors are more helpful than the test's error
      // about a wrong dimension.
      parseChange({ ...change, embedder }, definition!);
      await this.#tried({ embedder, dimension: definition!.dimension }, definition);
    }
    const changed = (before: CollectionDefinition): CollectionDefinition => {
      const after = parseChange({ ...change, embedder }, before);
      // Other changes stay possible after the cluster has become too small for the demand.
      if ((change.copies ?? change.zones ?? change.replicationFactor) !== undefined)
        checkDefinedDemand(name, after, this.nodes);
      return after;
    };
    await this.directory.change(name, changed, {
      by: principal,
      order: (definition) => this.#everywhere(name, definition),
      ...((change.readOnly === true || change.replicationFactor !== undefined) && {
        needsAll: 'this change needs all nodes, also learners, so that none goes on taking writes as before',
      }),
    });
    if (change.writes === 'leased') await this.#waitUntilOpen(name);
    const collection = view(await this.directory.get(name, deadlineIn(defaultTimeoutMs)));
    const parts = indexesToBuild(change, collection.definition);
    const placing =
      change.replicationFactor === undefined
        ? undefined
        : await this.jobs.start(changeFactorJob.request({ collection: name }));
    if (parts.length === 0) return { ...collection, ...(placing && { job: placing }) };
    const asked: IndexArguments = { collection: name, parts };
    return {
      ...collection,
      job: await this.jobs.start(indexJob.request(asked)),
    };
  }

  /** Waits a few seconds until every shard of a leased collection accepts SQL writes. A timeout is not an error. */
  async #waitUntilOpen(collection: string): Promise<void> {
    try {
      await readWriters({
        nodes: this.nodes.all,
        reader: this.leases.reader,
        collection,
        waitMs: openWithinMs,
      });
    } catch (cause) {
      // Ignore a PgquorumError: the nodes do not answer, or another caller has changed the collection again.
      if (!isPgquorumError(cause)) throw cause;
    }
  }

  @Serves(api.getCollection)
  async get({ name }: Input<'getCollection'>, call: Call): Promise<Result<'getCollection'>> {
    const deadline = deadlineIn(defaultTimeoutMs);
    if (call.tenant !== null) {
      const collection = await this.directory.get(name, deadline);
      const filter = parseRowFilter(collection, null, call.tenant);
      const rows = await new RowScanner(this.router).count({ collection, deadline, filter });
      return { ...viewFor(call, collection), rows, bytes: 0 };
    }
    const found = await this.directory.measure(name, deadline);
    const measured = { ...view(found), rows: found.rows, bytes: Number(found.bytes) };
    return { ...measured, ...(await statesOf(this.nodes, found)) };
  }

  @Serves(api.listCollections)
  async list(query: Input<'listCollections'>, call: Call): Promise<Result<'listCollections'>> {
    const known = (await this.directory.list(deadlineIn(defaultTimeoutMs))).filter((row) =>
      isKnown(call, row),
    );
    return pageOf(
      known.map((row) => viewFor(call, row)),
      query,
      ({ name }) => name,
    );
  }

  @Serves(api.listCollectionSizes)
  async sizes(query: Input<'listCollectionSizes'>, call: Call): Promise<Result<'listCollectionSizes'>> {
    const deadline = deadlineIn(defaultTimeoutMs);
    const known = (await this.directory.list(deadline)).filter((row) => isKnown(call, row));
    const sizes = call.tenant === null ? await sizesOf(this.nodes, known, deadline) : undefined;
    const items = known.map((row) => ({ ...viewFor(call, row), size: sizes?.get(row.name) }));
    return pageOf(items, query, ({ name }) => name);
  }

  @Serves(api.dropCollection)
  async drop({ name }: Input<'dropCollection'>, { principal }: Call): Promise<Result<'dropCollection'>> {
    await this.directory.drop(name, principal);
  }
}

@Module({ controllers: [CollectionsController] })
export class CollectionsModule {}
