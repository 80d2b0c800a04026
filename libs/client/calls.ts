/** The routes, and the methods that follow from them. `npm run generate` makes this file from libs/api. */
import { Calls, requestTo, type CallOptions, type Transport } from './transport.ts';
import type * as Api from './types.ts';

export const routes = {
  listCollections: { method: 'GET', path: '/v1/collections', repeatable: true },
  listCollectionSizes: { method: 'GET', path: '/v1/collection-sizes', repeatable: true },
  getCollection: { method: 'GET', path: '/v1/collections/{name}', repeatable: true },
  putCollection: { method: 'PUT', path: '/v1/collections/{name}', repeatable: true },
  changeCollection: { method: 'PATCH', path: '/v1/collections/{name}', repeatable: false },
  dropCollection: { method: 'DELETE', path: '/v1/collections/{name}', repeatable: false },
  listAliases: { method: 'GET', path: '/v1/aliases', repeatable: true },
  putAlias: { method: 'PUT', path: '/v1/aliases/{alias}', repeatable: true },
  deleteAlias: { method: 'DELETE', path: '/v1/aliases/{alias}', repeatable: true },
  changeAliases: { method: 'POST', path: '/v1/aliases', repeatable: true },
  upsertVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors', repeatable: false },
  deleteVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors/delete', repeatable: false },
  getVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors/get', repeatable: true },
  getVector: { method: 'GET', path: '/v1/collections/{collection}/vectors/{id}', repeatable: true },
  listRowReplicas: {
    method: 'GET',
    path: '/v1/collections/{collection}/vectors/{id}/replicas',
    repeatable: true,
  },
  patchVector: { method: 'PATCH', path: '/v1/collections/{collection}/vectors/{id}', repeatable: false },
  deleteVector: { method: 'DELETE', path: '/v1/collections/{collection}/vectors/{id}', repeatable: false },
  listVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors/list', repeatable: true },
  countVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors/count', repeatable: true },
  countFacets: { method: 'POST', path: '/v1/collections/{collection}/vectors/facets', repeatable: true },
  patchVectors: { method: 'POST', path: '/v1/collections/{collection}/vectors/patch', repeatable: false },
  listConflicts: { method: 'GET', path: '/v1/conflicts', repeatable: true },
  countConflicts: { method: 'GET', path: '/v1/conflicts/count', repeatable: true },
  restoreConflicts: { method: 'POST', path: '/v1/conflicts/restore', repeatable: false },
  resolveConflicts: { method: 'POST', path: '/v1/conflicts/resolve', repeatable: false },
  getConflict: { method: 'GET', path: '/v1/conflicts/{id}', repeatable: true },
  restoreConflict: { method: 'POST', path: '/v1/conflicts/{id}/restore', repeatable: false },
  resolveConflict: { method: 'POST', path: '/v1/conflicts/{id}/resolve', repeatable: false },
  listClashes: { method: 'GET', path: '/v1/clashes', repeatable: true },
  getClash: { method: 'GET', path: '/v1/clashes/{id}', repeatable: true },
  resolveClash: { method: 'POST', path: '/v1/clashes/{id}/resolve', repeatable: false },
  listDeadLetters: { method: 'GET', path: '/v1/dead-letters', repeatable: true },
  getDeadLetter: { method: 'GET', path: '/v1/dead-letters/{id}', repeatable: true },
  replayDeadLetter: { method: 'POST', path: '/v1/dead-letters/{id}/replay', repeatable: false },
  discardDeadLetter: { method: 'DELETE', path: '/v1/dead-letters/{id}', repeatable: false },
  getLag: { method: 'GET', path: '/v1/replication/lag', repeatable: true },
  listReplicas: { method: 'GET', path: '/v1/replication/replicas', repeatable: true },
  getThrottle: { method: 'GET', path: '/v1/replication/throttle', repeatable: true },
  setThrottle: { method: 'PUT', path: '/v1/replication/throttle', repeatable: false },
  addReplica: { method: 'POST', path: '/v1/replication/replicas', repeatable: false },
  resize: { method: 'POST', path: '/v1/replication/resize', repeatable: false },
  removeReplica: { method: 'DELETE', path: '/v1/replication/replicas/{node}', repeatable: false },
  syncReplica: { method: 'POST', path: '/v1/replication/replicas/{node}/sync', repeatable: false },
  verify: { method: 'POST', path: '/v1/verify', repeatable: false },
  preflight: { method: 'POST', path: '/v1/preflight', repeatable: false },
  getSchemaChanges: { method: 'GET', path: '/v1/schema-changes', repeatable: true },
  replicateSchemaChanges: { method: 'POST', path: '/v1/schema-changes', repeatable: true },
  stopSchemaChanges: { method: 'DELETE', path: '/v1/schema-changes', repeatable: true },
  streamEvents: { method: 'GET', path: '/v1/events', repeatable: true },
  getLeader: { method: 'GET', path: '/v1/cluster/leader', repeatable: true },
  transferLeader: { method: 'POST', path: '/v1/cluster/leader/transfer', repeatable: false },
  resumeVoters: { method: 'POST', path: '/v1/cluster/resume', repeatable: true },
  getTopology: { method: 'GET', path: '/v1/cluster/topology', repeatable: true },
  listDecisions: { method: 'GET', path: '/v1/cluster/history', repeatable: true },
  waitForStable: { method: 'GET', path: '/v1/cluster/stable', repeatable: false },
  addLearner: { method: 'POST', path: '/v1/cluster/learners', repeatable: false },
  removeLearner: { method: 'DELETE', path: '/v1/cluster/learners/{name}', repeatable: false },
  addWitness: { method: 'POST', path: '/v1/cluster/witness', repeatable: true },
  removeWitness: { method: 'DELETE', path: '/v1/cluster/witness/{name}', repeatable: false },
  getVersions: { method: 'GET', path: '/v1/cluster/versions', repeatable: true },
  raiseVersion: { method: 'POST', path: '/v1/cluster/versions/raise', repeatable: true },
  moveToKafka: { method: 'POST', path: '/v1/cluster/move-to-kafka', repeatable: true },
  listLeases: { method: 'GET', path: '/v1/leases', repeatable: true },
  getLease: { method: 'GET', path: '/v1/leases/{resource}', repeatable: true },
  acquireLease: { method: 'POST', path: '/v1/leases/{resource}', repeatable: true },
  renewLease: { method: 'PUT', path: '/v1/leases/{resource}', repeatable: true },
  releaseLease: { method: 'DELETE', path: '/v1/leases/{resource}', repeatable: true },
  transferLease: { method: 'POST', path: '/v1/leases/{resource}/transfer', repeatable: true },
  getWriter: { method: 'GET', path: '/v1/cluster/writer', repeatable: true },
  moveWriter: { method: 'POST', path: '/v1/cluster/writer/move', repeatable: false },
  setWriterOrder: { method: 'PUT', path: '/v1/cluster/writer/order', repeatable: false },
  setWriterFailover: { method: 'PUT', path: '/v1/cluster/writer/failover', repeatable: false },
  listLateTransactions: { method: 'GET', path: '/v1/cluster/writer/late', repeatable: true },
  getLateTransaction: { method: 'GET', path: '/v1/cluster/writer/late/{id}', repeatable: true },
  dismissLateTransactions: { method: 'POST', path: '/v1/cluster/writer/late/dismiss', repeatable: false },
  listWriters: { method: 'GET', path: '/v1/cluster/writers/{collection}', repeatable: true },
  transferWriters: { method: 'POST', path: '/v1/cluster/writers/{collection}/transfer', repeatable: false },
  listShards: { method: 'GET', path: '/v1/cluster/shards/{collection}', repeatable: true },
  getShardOfKey: { method: 'GET', path: '/v1/cluster/shards/{collection}/of/{key}', repeatable: true },
  moveShard: { method: 'POST', path: '/v1/cluster/shards/{collection}/{shard}/move', repeatable: false },
  rebalance: { method: 'POST', path: '/v1/cluster/rebalance', repeatable: false },
  getRebalanceMode: { method: 'GET', path: '/v1/cluster/rebalance/mode', repeatable: true },
  setRebalanceMode: { method: 'PUT', path: '/v1/cluster/rebalance/mode', repeatable: true },
  listHotShards: { method: 'GET', path: '/v1/cluster/hot-shards', repeatable: true },
  listNodes: { method: 'GET', path: '/v1/cluster/nodes', repeatable: true },
  getHealth: { method: 'GET', path: '/v1/cluster/health', repeatable: true },
  getOverview: { method: 'GET', path: '/v1/overview', repeatable: true },
  getTraffic: { method: 'GET', path: '/v1/cluster/traffic', repeatable: true },
  listJobs: { method: 'GET', path: '/v1/jobs', repeatable: true },
  getJob: { method: 'GET', path: '/v1/jobs/{id}', repeatable: true },
  cancelJob: { method: 'DELETE', path: '/v1/jobs/{id}', repeatable: true },
  listEmbeddedNodes: { method: 'GET', path: '/v1/embedded/nodes', repeatable: true },
  stopEmbeddedNode: { method: 'POST', path: '/v1/embedded/nodes/{node}/stop', repeatable: true },
  startEmbeddedNode: { method: 'POST', path: '/v1/embedded/nodes/{node}/start', repeatable: true },
  listEmbeddedLinks: { method: 'GET', path: '/v1/embedded/links', repeatable: true },
  changeEmbeddedLinks: { method: 'POST', path: '/v1/embedded/links', repeatable: true },
  catchUpEmbeddedNodes: { method: 'GET', path: '/v1/embedded/catch-up', repeatable: true },
  makeConflict: { method: 'POST', path: '/v1/embedded/conflict', repeatable: false },
  getProcess: { method: 'GET', path: '/healthz', repeatable: true },
  getReadiness: { method: 'GET', path: '/readyz', repeatable: false },
  getMetrics: { method: 'GET', path: '/metrics', repeatable: true },
  getDocument: { method: 'GET', path: '/openapi.json', repeatable: true },
  getAccess: { method: 'GET', path: '/v1/access', repeatable: true },
  getConsole: { method: 'GET', path: '/', repeatable: true },
  getConsoleAsset: { method: 'GET', path: '/assets/{file}', repeatable: true },
  callMcp: { method: 'POST', path: '/mcp', repeatable: false },
  listenToMcp: { method: 'GET', path: '/mcp', repeatable: true },
  attachTable: { method: 'POST', path: '/v1/collections/{name}/attach', repeatable: false },
  detachTable: { method: 'POST', path: '/v1/collections/{name}/detach', repeatable: false },
  planSchemas: { method: 'POST', path: '/v1/attach/plan', repeatable: true },
  attachSchemas: { method: 'POST', path: '/v1/attach', repeatable: false },
  declareLocal: { method: 'POST', path: '/v1/local-tables', repeatable: true },
  createBackup: { method: 'POST', path: '/v1/backups', repeatable: false },
  listBackups: { method: 'GET', path: '/v1/backups', repeatable: true },
  verifyBackup: { method: 'POST', path: '/v1/backups/{id}/verify', repeatable: false },
  restoreBackup: { method: 'POST', path: '/v1/restores', repeatable: false },
  getBackupSchedule: { method: 'GET', path: '/v1/backups/schedule', repeatable: true },
  setBackupSchedule: { method: 'PUT', path: '/v1/backups/schedule', repeatable: true },
  deleteBackupSchedule: { method: 'DELETE', path: '/v1/backups/schedule', repeatable: true },
  streamChanges: { method: 'GET', path: '/v1/changes/{collection}', repeatable: true },
  listTableTopics: { method: 'GET', path: '/v1/table-topics', repeatable: true },
  setTableTopic: { method: 'PUT', path: '/v1/table-topics/{collection}', repeatable: true },
  deleteTableTopic: { method: 'DELETE', path: '/v1/table-topics/{collection}', repeatable: true },
  reembedCollection: { method: 'POST', path: '/v1/collections/{name}/reembed', repeatable: false },
  listEmbedders: { method: 'GET', path: '/v1/embedders', repeatable: true },
  putDocument: { method: 'PUT', path: '/v1/collections/{collection}/documents', repeatable: true },
  listDocuments: { method: 'GET', path: '/v1/collections/{collection}/documents', repeatable: true },
  deleteDocument: { method: 'DELETE', path: '/v1/collections/{collection}/documents', repeatable: true },
  importVectors: { method: 'POST', path: '/v1/collections/{collection}/import', repeatable: false },
  exportVectors: { method: 'GET', path: '/v1/collections/{collection}/export', repeatable: true },
  listRerankers: { method: 'GET', path: '/v1/rerankers', repeatable: true },
  search: { method: 'POST', path: '/v1/collections/{collection}/search', repeatable: true },
  searchBatch: { method: 'POST', path: '/v1/collections/{collection}/search/batch', repeatable: true },
  beginTransaction: { method: 'POST', path: '/v1/transactions', repeatable: false },
  executeInTransaction: { method: 'POST', path: '/v1/transactions/{transaction}/execute', repeatable: false },
  commitTransaction: { method: 'POST', path: '/v1/transactions/{transaction}/commit', repeatable: true },
  rollbackTransaction: { method: 'POST', path: '/v1/transactions/{transaction}/rollback', repeatable: true },
  runTransaction: { method: 'POST', path: '/v1/transactions/run', repeatable: false },
  listTransactions: { method: 'GET', path: '/v1/transactions', repeatable: true },
  resolveTransaction: { method: 'POST', path: '/v1/transactions/{transaction}/resolve', repeatable: true },
} as const;

export class CollectionsCalls extends Calls {
  /** All collections. */
  async list(options?: CallOptions): Promise<Api.CollectionPage['items']> {
    return (await this.transport.json<Api.CollectionPage>(requestTo(routes.listCollections), options)).items;
  }

  /** All collections with their sizes. The rows of large ones are estimated, so this is fast. */
  async sizes(options?: CallOptions): Promise<Api.SizedCollectionPage['items']> {
    return (
      await this.transport.json<Api.SizedCollectionPage>(requestTo(routes.listCollectionSizes), options)
    ).items;
  }

  /** A collection, with its number of rows and bytes. */
  get(name: string, options?: CallOptions): Promise<Api.MeasuredCollection> {
    return this.transport.json(requestTo(routes.getCollection, { name }), options);
  }

  /** Creates a collection on every node. A node that is down gets it when it is back. */
  put(name: string, body: Api.CollectionRequest, options?: CallOptions): Promise<Api.Collection> {
    return this.transport.json(requestTo(routes.putCollection, { name }, { body }), options);
  }

  /** Drops a collection with its rows. */
  drop(name: string, options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.dropCollection, { name }), options);
  }

  /** What attaching these schemas would do to each table, and what is in the way. Changes nothing. */
  planSchemas(body: Api.SchemaRequest, options?: CallOptions): Promise<Api.SchemaPlan> {
    return this.transport.json(requestTo(routes.planSchemas, {}, { body }), options);
  }

  /** Makes all tables of these schemas collections. Other nodes get the objects that they lack. */
  attachSchemas(body: Api.SchemaRequest, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.attachSchemas, {}, { body }), options);
  }

  /** Declares that each node may have its own rows in these tables, so that health does not report them. */
  declareLocal(body: Api.LocalTablesRequest, options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.declareLocal, {}, { body }), options);
  }

  /** Moves a collection to another model. A job embeds all rows into a new column, and then switches to it. */
  reembed(name: string, body: Api.ReembedRequest, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.reembedCollection, { name }, { body }), options);
  }

  /** The endpoints that the embedder of a collection can name. */
  async embedders(options?: CallOptions): Promise<Api.EmbedderEndpointPage['items']> {
    return (await this.transport.json<Api.EmbedderEndpointPage>(requestTo(routes.listEmbedders), options))
      .items;
  }

  /** The endpoints that a search can name as its reranker. */
  async rerankers(options?: CallOptions): Promise<Api.EmbedderEndpointPage['items']> {
    return (await this.transport.json<Api.EmbedderEndpointPage>(requestTo(routes.listRerankers), options))
      .items;
  }
}

export class AliasesCalls extends Calls {
  /** All aliases. */
  async list(options?: CallOptions): Promise<Api.AliasPage['items']> {
    return (await this.transport.json<Api.AliasPage>(requestTo(routes.listAliases), options)).items;
  }

  /** Creates an alias, or points it to another collection. */
  put(alias: string, body: Api.AliasRequest, options?: CallOptions): Promise<Api.Alias> {
    return this.transport.json(requestTo(routes.putAlias, { alias }, { body }), options);
  }

  /** Removes an alias, if there is one. Its collection stays. */
  delete(
    alias: string,
    query: {
      /** Changes nothing unless the name stands for this collection now. A name that is no alias stands for itself. */
      readonly from?: string;
    } = {},
    options?: CallOptions,
  ): Promise<void> {
    return this.transport.json(requestTo(routes.deleteAlias, { alias }, { query }), options);
  }

  /** Creates, points and removes several aliases in one decision: all or none. */
  change(body: Api.AliasChanges, options?: CallOptions): Promise<Api.ChangedAliases> {
    return this.transport.json(requestTo(routes.changeAliases, {}, { body }), options);
  }
}

export class VectorsCalls extends Calls {
  /** What each node that should have a row has of it. Nodes that disagree are not repaired. */
  async replicas(
    collection: string,
    id: string,
    options?: CallOptions,
  ): Promise<Api.RowReplicaPage['items']> {
    return (
      await this.transport.json<Api.RowReplicaPage>(
        requestTo(routes.listRowReplicas, { collection, id }),
        options,
      )
    ).items;
  }
}

export class ConflictsCalls extends Calls {
  /** Conflict records, newest first. */
  list(query: Api.ConflictQuery = {}, options?: CallOptions): Promise<Api.ConflictPage> {
    return this.transport.json(requestTo(routes.listConflicts, {}, { query }), options);
  }

  /** The number of conflict records. */
  count(
    query: {
      readonly collection?: string;
      readonly key?: string;
      readonly state?: Api.ConflictState;
      readonly kind?: Api.ConflictKind;
      /** The node that accepted the losing write. */
      readonly origin?: string;
      /** Selects conflicts that were found at or after this time. */
      readonly since?: string;
      /** Selects conflicts that were found before this time. */
      readonly until?: string;
      readonly noise?: boolean;
    } = {},
    options?: CallOptions,
  ): Promise<Api.ConflictCounts> {
    return this.transport.json(requestTo(routes.countConflicts, {}, { query }), options);
  }

  /** Restores many conflicts of a collection: for each key, the latest losing row. */
  restoreMany(body: Api.ConflictSelection, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.restoreConflicts, {}, { body }), options);
  }

  /** Resolves many open conflicts of a collection. The rows do not change. */
  resolveMany(body: Api.ConflictSelection, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.resolveConflicts, {}, { body }), options);
  }

  /** A conflict record. */
  get(id: string, options?: CallOptions): Promise<Api.Conflict> {
    return this.transport.json(requestTo(routes.getConflict, { id }), options);
  }
}

export class ClashesCalls extends Calls {
  /** Pairs of rows with one unique value, oldest first. At most 1,000 from each node. */
  list(query: Api.ClashQuery = {}, options?: CallOptions): Promise<Api.ClashList> {
    return this.transport.json(requestTo(routes.listClashes, {}, { query }), options);
  }

  /** A clash with both rows. */
  get(id: string, options?: CallOptions): Promise<Api.InspectedClash> {
    return this.transport.json(requestTo(routes.getClash, { id }), options);
  }

  /** Keeps one row. The other one is deleted on all nodes, and kept as an open conflict. */
  resolve(id: string, body: Api.ClashDecision, options?: CallOptions): Promise<Api.ResolvedClash> {
    return this.transport.json(requestTo(routes.resolveClash, { id }, { body }), options);
  }
}

export class DeadLettersCalls extends Calls {
  /** Changes that could not be applied, newest first. */
  list(query: Api.DeadLetterQuery = {}, options?: CallOptions): Promise<Api.DeadLetterPage> {
    return this.transport.json(requestTo(routes.listDeadLetters, {}, { query }), options);
  }

  /** A dead letter with its change. */
  get(id: string, options?: CallOptions): Promise<Api.InspectedDeadLetter> {
    return this.transport.json(requestTo(routes.getDeadLetter, { id }), options);
  }

  /** Tries to apply the change again. */
  replay(id: string, options?: CallOptions): Promise<Api.ReplayedDeadLetter> {
    return this.transport.json(requestTo(routes.replayDeadLetter, { id }), options);
  }

  /** Discards the dead letter. Its change is not applied. */
  discard(id: string, options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.discardDeadLetter, { id }), options);
  }
}

export class ReplicationCalls extends Calls {
  /** How far each edge is behind. */
  lag(options?: CallOptions): Promise<Api.Lag> {
    return this.transport.json(requestTo(routes.getLag), options);
  }

  /** The replicas. */
  async replicas(options?: CallOptions): Promise<Api.ReplicaPage['items']> {
    return (await this.transport.json<Api.ReplicaPage>(requestTo(routes.listReplicas), options)).items;
  }

  /** The bandwidth limits of edges. */
  throttle(options?: CallOptions): Promise<Api.Throttle> {
    return this.transport.json(requestTo(routes.getThrottle), options);
  }

  /** Adds a node to the running cluster. */
  addReplica(body: Api.NewReplica, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.addReplica, {}, { body }), options);
  }

  /** Adds or removes several nodes, and moves the shards once. */
  resize(body: Api.ResizeRequest, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.resize, {}, { body }), options);
  }

  /** Copies the states of all keys from all other nodes to a node. */
  syncReplica(node: string, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.syncReplica, { node }), options);
  }

  /** Compares the nodes, and repairs differences if asked to. */
  verify(body: Api.VerifyRequest = {}, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.verify, {}, { body }), options);
  }

  /** Checks whether the databases have what replication needs. */
  preflight(options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.preflight), options);
  }

  /** The schemas whose changes are replicated, and how far each node is. */
  schemaChanges(options?: CallOptions): Promise<Api.SchemaChanges> {
    return this.transport.json(requestTo(routes.getSchemaChanges), options);
  }

  /** Replicates the changes of further schemas, or makes another node the schema node. */
  replicateSchemaChanges(body: Api.SchemaChangesRequest, options?: CallOptions): Promise<Api.SchemaChanges> {
    return this.transport.json(requestTo(routes.replicateSchemaChanges, {}, { body }), options);
  }

  /** Stops replicating schema changes. The tables stay collections. */
  stopSchemaChanges(options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.stopSchemaChanges), options);
  }
}

export class ClusterCalls extends Calls {
  /** The node that leads the decisions of the cluster. */
  leader(options?: CallOptions): Promise<Api.Leader> {
    return this.transport.json(requestTo(routes.getLeader), options);
  }

  /** Hands the leadership to another voter. */
  transferLeader(body: Api.TransferRequest = {}, options?: CallOptions): Promise<Api.Leader> {
    return this.transport.json(requestTo(routes.transferLeader, {}, { body }), options);
  }

  /** Lets voters that wait after a restart take part without the missing ones. All leases end then. */
  resumeVoters(options?: CallOptions): Promise<Api.Resumed> {
    return this.transport.json(requestTo(routes.resumeVoters), options);
  }

  /** Makes a node a learner, which only serves reads. With a url, adds a new node as a learner. */
  addLearner(body: Api.NewLearner, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.addLearner, {}, { body }), options);
  }

  /** Promotes a learner to a full node, when it has caught up. */
  removeLearner(name: string, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.removeLearner, { name }), options);
  }

  /** Adds a database that votes and holds no rows. */
  addWitness(body: Api.NewWitness, options?: CallOptions): Promise<Api.NodeRole> {
    return this.transport.json(requestTo(routes.addWitness, {}, { body }), options);
  }

  /** Removes a witness, also one that cannot be reached. */
  removeWitness(name: string, options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.removeWitness, { name }), options);
  }

  /** The cluster version, and the release of each running gateway and replicator. */
  versions(options?: CallOptions): Promise<Api.Versions> {
    return this.transport.json(requestTo(routes.getVersions), options);
  }

  /** Ends an upgrade: raises the cluster version, if all processes know the new one. */
  raiseVersion(options?: CallOptions): Promise<Api.Versions> {
    return this.transport.json(requestTo(routes.raiseVersion), options);
  }

  /** Decides to move from the WAL to Kafka. Replicators that are then restarted with brokers do the move. */
  moveToKafka(options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.moveToKafka), options);
  }

  /** The node that is the writer. */
  writer(options?: CallOptions): Promise<Api.ClusterWriter> {
    return this.transport.json(requestTo(routes.getWriter), options);
  }

  /** Names the nodes that are preferred when the writer fails. The writer does not move. */
  setWriterOrder(body: Api.WriterOrder, options?: CallOptions): Promise<Api.ClusterWriter> {
    return this.transport.json(requestTo(routes.setWriterOrder, {}, { body }), options);
  }

  /** Chooses whether the writer moves or waits when its node cannot be reached. */
  setWriterFailover(body: Api.WriterFailover, options?: CallOptions): Promise<Api.ClusterWriter> {
    return this.transport.json(requestTo(routes.setWriterFailover, {}, { body }), options);
  }

  /** The transactions of failed writers that arrived after the next writer had opened. */
  lateTransactions(
    query: Api.LateTransactionQuery = {},
    options?: CallOptions,
  ): Promise<Api.LateTransactionPage> {
    return this.transport.json(requestTo(routes.listLateTransactions, {}, { query }), options);
  }

  /** A late transaction with its rows, and what has become of each. */
  lateTransaction(
    id: string,
    query: Api.LateRowQuery = {},
    options?: CallOptions,
  ): Promise<Api.InspectedLateTransaction> {
    return this.transport.json(requestTo(routes.getLateTransaction, { id }, { query }), options);
  }

  /** Deletes the records of late transactions, so that health no longer reports them. No row changes. */
  dismissLateTransactions(body: Api.LateDismissal, options?: CallOptions): Promise<Api.LateTransactionPage> {
    return this.transport.json(requestTo(routes.dismissLateTransactions, {}, { body }), options);
  }

  /** The node that writes each shard of a leased collection. */
  async writers(collection: string, options?: CallOptions): Promise<Api.WriterPage['items']> {
    return (await this.transport.json<Api.WriterPage>(requestTo(routes.listWriters, { collection }), options))
      .items;
  }

  /** The shards of a collection, their replicas, and the number of rows. */
  async shards(collection: string, options?: CallOptions): Promise<Api.ShardPage['items']> {
    return (await this.transport.json<Api.ShardPage>(requestTo(routes.listShards, { collection }), options))
      .items;
  }

  /** The shard of a key. */
  shardOf(collection: string, key: string, options?: CallOptions): Promise<Api.ShardOfKey> {
    return this.transport.json(requestTo(routes.getShardOfKey, { collection, key }), options);
  }

  /** Whether the cluster rebalances by itself. */
  rebalanceMode(options?: CallOptions): Promise<Api.RebalanceMode> {
    return this.transport.json(requestTo(routes.getRebalanceMode), options);
  }

  /** The shards that get far more requests than the others of their collection. */
  async hotShards(options?: CallOptions): Promise<Api.HotShardPage['items']> {
    return (await this.transport.json<Api.HotShardPage>(requestTo(routes.listHotShards), options)).items;
  }

  /** The nodes of the cluster. */
  async nodes(options?: CallOptions): Promise<Api.NodePage['items']> {
    return (await this.transport.json<Api.NodePage>(requestTo(routes.listNodes), options)).items;
  }

  /** Whether the cluster is healthy, and its problems. */
  health(options?: CallOptions): Promise<Api.Health> {
    return this.transport.json(requestTo(routes.getHealth), options);
  }

  /** Health, the leader, the nodes and what flows between them, in one answer. */
  overview(options?: CallOptions): Promise<Api.Overview> {
    return this.transport.json(requestTo(routes.getOverview), options);
  }

  /** Writes per second and lag over the last hours. */
  traffic(query: Api.TrafficQuery = {}, options?: CallOptions): Promise<Api.Traffic> {
    return this.transport.json(requestTo(routes.getTraffic, {}, { query }), options);
  }
}

export class LeasesCalls extends Calls {
  /** The leases that are held. */
  list(query: Api.LeaseQuery = {}, options?: CallOptions): Promise<Api.LeasePage> {
    return this.transport.json(requestTo(routes.listLeases, {}, { query }), options);
  }
}

export class JobsCalls extends Calls {
  /** Jobs, newest first. */
  list(query: Api.JobQuery = {}, options?: CallOptions): Promise<Api.JobPage> {
    return this.transport.json(requestTo(routes.listJobs, {}, { query }), options);
  }

  /** A job, with its progress and its result. */
  get(id: string, options?: CallOptions): Promise<Api.Job> {
    return this.transport.json(requestTo(routes.getJob, { id }), options);
  }

  /** Cancels a job. */
  cancel(id: string, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.cancelJob, { id }), options);
  }
}

export class EmbeddedCalls extends Calls {
  /** The embedded nodes. The list is empty if the cluster runs on other databases. */
  async nodes(options?: CallOptions): Promise<Api.EmbeddedNodePage['items']> {
    return (await this.transport.json<Api.EmbeddedNodePage>(requestTo(routes.listEmbeddedNodes), options))
      .items;
  }

  /** Stops the Postgres of an embedded node, unless the cluster would lose its majority. */
  stop(node: string, options?: CallOptions): Promise<Api.EmbeddedNode> {
    return this.transport.json(requestTo(routes.stopEmbeddedNode, { node }), options);
  }

  /** Starts the Postgres of an embedded node that was stopped. */
  start(node: string, options?: CallOptions): Promise<Api.EmbeddedNode> {
    return this.transport.json(requestTo(routes.startEmbeddedNode, { node }), options);
  }

  /** The simulated links between the zones. The list is empty without PGQUORUM_ROUND_TRIP_MS. */
  async links(options?: CallOptions): Promise<Api.EmbeddedLinkPage['items']> {
    return (await this.transport.json<Api.EmbeddedLinkPage>(requestTo(routes.listEmbeddedLinks), options))
      .items;
  }

  /** Cuts, heals or delays simulated links between the zones. */
  changeLinks(body: Api.EmbeddedLinkChange, options?: CallOptions): Promise<Api.EmbeddedLinkPage> {
    return this.transport.json(requestTo(routes.changeEmbeddedLinks, {}, { body }), options);
  }

  /** Waits until each embedded node has applied all earlier writes and schema changes of the others. */
  catchUp(options?: CallOptions): Promise<Api.EmbeddedCatchUp> {
    return this.transport.json(requestTo(routes.catchUpEmbeddedNodes), options);
  }

  /** Makes a conflict: two embedded nodes change the metadata of a row, and neither has seen the other. */
  makeConflict(body: Api.ConflictingWrites, options?: CallOptions): Promise<Api.ConflictingNodes> {
    return this.transport.json(requestTo(routes.makeConflict, {}, { body }), options);
  }
}

export class AccessCalls extends Calls {
  /** Who the caller is, and which operations it may call. */
  get(options?: CallOptions): Promise<Api.Access> {
    return this.transport.json(requestTo(routes.getAccess), options);
  }
}

export class BackupsCalls extends Calls {
  /** Makes a backup, while everybody goes on writing. */
  create(body: Api.BackupRequest = {}, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.createBackup, {}, { body }), options);
  }

  /** The backups in a target, newest first. */
  list(query: Api.BackupQuery = {}, options?: CallOptions): Promise<Api.BackupPage> {
    return this.transport.json(requestTo(routes.listBackups, {}, { query }), options);
  }

  /** Checks the files of a backup and of its archive, and restores it on trial if asked to. */
  verify(id: string, body: Api.BackupVerifyRequest = {}, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.verifyBackup, { id }, { body }), options);
  }

  /** Restores a backup, to its newest state or to a moment. */
  restore(body: Api.RestoreRequest, options?: CallOptions): Promise<Api.StartedJob> {
    return this.transport.json(requestTo(routes.restoreBackup, {}, { body }), options);
  }

  /** The schedule of backups, with its last and its next backup. */
  schedule(options?: CallOptions): Promise<Api.BackupScheduleStatus> {
    return this.transport.json(requestTo(routes.getBackupSchedule), options);
  }

  /** Sets the schedule of backups, and so switches on the archive of changes. */
  setSchedule(body: Api.BackupScheduleRequest, options?: CallOptions): Promise<Api.BackupScheduleStatus> {
    return this.transport.json(requestTo(routes.setBackupSchedule, {}, { body }), options);
  }

  /** Ends the schedule and the archive of changes. The backups stay. */
  deleteSchedule(options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.deleteBackupSchedule), options);
  }
}

export class TableTopicsCalls extends Calls {
  /** The collections that have a table topic, with its lag and its comparisons. */
  async list(options?: CallOptions): Promise<Api.TableTopicPage['items']> {
    return (await this.transport.json<Api.TableTopicPage>(requestTo(routes.listTableTopics), options)).items;
  }

  /** Publishes all rows of a collection to a compacted topic. For an existing topic, starts a comparison. */
  set(collection: string, body: Api.TableTopicRequest, options?: CallOptions): Promise<Api.TableTopic> {
    return this.transport.json(requestTo(routes.setTableTopic, { collection }, { body }), options);
  }

  /** Stops publishing a collection. Its topic stays in Kafka. */
  delete(collection: string, options?: CallOptions): Promise<void> {
    return this.transport.json(requestTo(routes.deleteTableTopic, { collection }), options);
  }
}

export class DocumentsCalls extends Calls {
  /** The documents of a collection, with the numbers of their passages. */
  list(collection: string, query: Api.DocumentQuery = {}, options?: CallOptions): Promise<Api.DocumentPage> {
    return this.transport.json(requestTo(routes.listDocuments, { collection }, { query }), options);
  }
}

export class TransactionsCalls extends Calls {
  /** The transactions that are in doubt in the cluster, and those that are open in this gateway. */
  list(options?: CallOptions): Promise<Api.TransactionList> {
    return this.transport.json(requestTo(routes.listTransactions), options);
  }

  /** Finishes a transaction in doubt as the cluster has decided. Without a decision, it is aborted. */
  resolve(transaction: string, options?: CallOptions): Promise<Api.ResolvedTransaction> {
    return this.transport.json(requestTo(routes.resolveTransaction, { transaction }), options);
  }
}

export class Groups {
  readonly collections: CollectionsCalls;
  readonly aliases: AliasesCalls;
  readonly vectors: VectorsCalls;
  readonly conflicts: ConflictsCalls;
  readonly clashes: ClashesCalls;
  readonly deadLetters: DeadLettersCalls;
  readonly replication: ReplicationCalls;
  readonly cluster: ClusterCalls;
  readonly leases: LeasesCalls;
  readonly jobs: JobsCalls;
  readonly embedded: EmbeddedCalls;
  readonly access: AccessCalls;
  readonly backups: BackupsCalls;
  readonly tableTopics: TableTopicsCalls;
  readonly documents: DocumentsCalls;
  readonly transactions: TransactionsCalls;

  constructor(transport: Transport) {
    this.collections = new CollectionsCalls(transport);
    this.aliases = new AliasesCalls(transport);
    this.vectors = new VectorsCalls(transport);
    this.conflicts = new ConflictsCalls(transport);
    this.clashes = new ClashesCalls(transport);
    this.deadLetters = new DeadLettersCalls(transport);
    this.replication = new ReplicationCalls(transport);
    this.cluster = new ClusterCalls(transport);
    this.leases = new LeasesCalls(transport);
    this.jobs = new JobsCalls(transport);
    this.embedded = new EmbeddedCalls(transport);
    this.access = new AccessCalls(transport);
    this.backups = new BackupsCalls(transport);
    this.tableTopics = new TableTopicsCalls(transport);
    this.documents = new DocumentsCalls(transport);
    this.transactions = new TransactionsCalls(transport);
  }
}
