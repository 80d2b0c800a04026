/**
 * The rights that a caller needs for each operation. A route and its gRPC method share one entry, so they cannot
 * differ. The guard refuses what has no entry. A test compares the table with the routes and the services.
 */
import type { Capability } from '#core/platform/access/rights.ts';

/** Where the request names the collection. In gRPC, the message has a field of the same name. */
export type CollectionPlace =
  | { readonly in: 'path'; readonly field: 'name' | 'collection' }
  /** Without this field, the call is about all collections. */
  | { readonly in: 'query'; readonly field: 'collection' }
  /** The field `id` names a conflict record, and the record names the collection. */
  | { readonly in: 'conflict' };

export interface Operation {
  readonly name: string;
  readonly http?: readonly string[];
  readonly grpc?: readonly string[];
  /**
   * `all`: no key is needed. `known`: any valid key is enough. `needs`: the caller needs one of the capabilities in
   * `needs`.
   */
  readonly callers: 'all' | 'known' | 'needs';
  readonly needs: readonly Capability[];
  readonly on?: CollectionPlace;
  /** The capability on any collection is enough, because the call is about an id that cannot be guessed. */
  readonly anywhere?: true;
  /** The call is about nodes by name, so it also needs `topology:read`. */
  readonly topology?: true;
  /** This is an administrative call. The audit log shows these fields of the path, the query or the body. */
  readonly audited?: readonly string[];
  /** Lasts as long as the caller wants. Streams have a limit of their own. */
  readonly stream?: true;
  /** This administrative call checks the lease that the request names, as writes of vectors do. */
  readonly fenced?: true;
}

type Rest = Omit<Operation, 'name' | 'callers' | 'needs'>;

const needs = (name: string, capabilities: readonly Capability[], rest: Rest): Operation => ({
  name,
  callers: 'needs',
  needs: capabilities,
  ...rest,
});
const open = (name: string, http: string): Operation => ({ name, callers: 'all', needs: [], http: [http] });

const inPath = { in: 'path', field: 'collection' } as const;
const byName = { in: 'path', field: 'name' } as const;
const inQuery = { in: 'query', field: 'collection' } as const;
const ofConflict = { in: 'conflict' } as const;

const vectorOperations: readonly Operation[] = [
  needs('vectors.upsert', ['vectors:write'], {
    http: ['POST /v1/collections/:collection/vectors'],
    grpc: ['Vectors/Upsert'],
    on: inPath,
  }),
  needs('vectors.patch', ['vectors:write'], {
    http: ['PATCH /v1/collections/:collection/vectors/:id'],
    grpc: ['Vectors/Patch'],
    on: inPath,
  }),
  needs('vectors.delete', ['vectors:write'], {
    http: [
      'DELETE /v1/collections/:collection/vectors/:id',
      'POST /v1/collections/:collection/vectors/delete',
    ],
    grpc: ['Vectors/Delete'],
    on: inPath,
  }),
  needs('vectors.get', ['vectors:read'], {
    http: ['GET /v1/collections/:collection/vectors/:id', 'POST /v1/collections/:collection/vectors/get'],
    grpc: ['Vectors/Get'],
    on: inPath,
  }),
  needs('vectors.search', ['vectors:read'], {
    http: ['POST /v1/collections/:collection/search', 'POST /v1/collections/:collection/search/batch'],
    grpc: ['Vectors/Search', 'Vectors/SearchBatch'],
    on: inPath,
  }),
  needs('vectors.import', ['vectors:write'], {
    http: ['POST /v1/collections/:collection/import'],
    grpc: ['Vectors/Import'],
    on: inPath,
    stream: true,
  }),
  needs('vectors.export', ['vectors:read'], {
    http: ['GET /v1/collections/:collection/export'],
    grpc: ['Vectors/Export'],
    on: inPath,
    stream: true,
  }),
  needs('changes.stream', ['vectors:read'], {
    http: ['GET /v1/changes/:collection'],
    grpc: ['Replication/Changes'],
    on: inPath,
    topology: true,
    stream: true,
  }),
];

const collectionOperations: readonly Operation[] = [
  {
    // Lists only the collections on which the caller has a right.
    name: 'collections.list',
    callers: 'known',
    needs: [],
    http: ['GET /v1/collections'],
    grpc: ['Collections/List'],
  },
  needs('collections.get', ['vectors:read', 'vectors:write', 'conflicts:write', 'collections:admin'], {
    http: ['GET /v1/collections/:name'],
    grpc: ['Collections/Get'],
    on: byName,
  }),
  ...(
    [
      ['put', 'PUT /v1/collections/:name', 'Put'],
      ['change', 'PATCH /v1/collections/:name', 'Change'],
      ['drop', 'DELETE /v1/collections/:name', 'Delete'],
      ['attach', 'POST /v1/collections/:name/attach', 'Attach'],
      ['detach', 'POST /v1/collections/:name/detach', 'Detach'],
    ] as const
  ).map(([verb, route, method]) =>
    needs(`collections.${verb}`, ['collections:admin'], {
      http: [route],
      grpc: [`Collections/${method}`],
      on: byName,
      audited: ['name'],
    }),
  ),
  // Needs `cluster:admin`, since a default or a conversion in the statement can call any function with the rights of
  // pgquorum's role.
  needs('collections.ddl', ['cluster:admin'], {
    http: ['POST /v1/collections/:name/ddl'],
    grpc: ['Collections/Ddl'],
    audited: ['name'],
  }),
];

const conflictOperations: readonly Operation[] = [
  needs('conflicts.list', ['vectors:read', 'conflicts:write'], {
    http: ['GET /v1/conflicts'],
    grpc: ['Replication/ListConflicts'],
    on: inQuery,
  }),
  needs('conflicts.count', ['vectors:read', 'conflicts:write'], {
    http: ['GET /v1/conflicts/count'],
    grpc: ['Replication/CountConflicts'],
    on: inQuery,
  }),
  needs('conflicts.get', ['vectors:read', 'conflicts:write'], {
    http: ['GET /v1/conflicts/:id'],
    grpc: ['Replication/GetConflict'],
    on: ofConflict,
  }),
  // The body names the collection, so the operation itself checks the rights on it.
  ...(['restore', 'resolve'] as const).map((action) =>
    needs(`conflicts.${action}-many`, ['conflicts:write'], {
      http: [`POST /v1/conflicts/${action}`],
      grpc: [`Replication/${action === 'restore' ? 'RestoreConflicts' : 'ResolveConflicts'}`],
      anywhere: true,
      audited: ['collection', 'origin', 'state'],
    }),
  ),
  needs('conflicts.restore', ['conflicts:write'], {
    http: ['POST /v1/conflicts/:id/restore'],
    grpc: ['Replication/RestoreConflict'],
    on: ofConflict,
    audited: ['id'],
    fenced: true,
  }),
  needs('conflicts.resolve', ['conflicts:write'], {
    http: ['POST /v1/conflicts/:id/resolve'],
    grpc: ['Replication/ResolveConflict'],
    on: ofConflict,
    audited: ['id'],
    fenced: true,
  }),
];

const seesCluster = ['cluster:read', 'cluster:admin'] as const;

const clusterReads: readonly Operation[] = [
  needs('cluster.health', seesCluster, { http: ['GET /v1/cluster/health'], grpc: ['Cluster/GetHealth'] }),
  needs('jobs.list', seesCluster, { http: ['GET /v1/jobs'], grpc: ['Cluster/ListJobs'] }),
  // A caller who may start jobs may also read their progress.
  needs('jobs.get', [...seesCluster, 'collections:admin'], {
    http: ['GET /v1/jobs/:id'],
    grpc: ['Cluster/GetJob'],
    anywhere: true,
  }),
  ...(
    [
      ['cluster.nodes', 'GET /v1/cluster/nodes', 'Cluster/ListNodes'],
      ['replication.lag', 'GET /v1/replication/lag', 'Replication/Lag'],
      ['replication.replicas', 'GET /v1/replication/replicas', 'Replication/ListReplicas'],
      ['shards.hot', 'GET /v1/cluster/hot-shards', 'Cluster/ListHotShards'],
      ['rebalance.mode', 'GET /v1/cluster/rebalance/mode', 'Cluster/GetRebalanceMode'],
      ['throttle.get', 'GET /v1/replication/throttle', 'Replication/GetThrottle'],
    ] as const
  ).map(([name, route, method]) =>
    needs(name, seesCluster, { http: [route], grpc: [method], topology: true }),
  ),
  needs('events.stream', seesCluster, {
    http: ['GET /v1/events'],
    grpc: ['Replication/Events'],
    topology: true,
    stream: true,
  }),
  needs('cluster.shards', [...seesCluster, 'vectors:read', 'vectors:write'], {
    http: ['GET /v1/cluster/shards/:collection'],
    grpc: ['Cluster/ListShards'],
    on: inPath,
    topology: true,
  }),
  needs('cluster.shard', [...seesCluster, 'vectors:read', 'vectors:write'], {
    http: ['GET /v1/cluster/shards/:collection/of/:key'],
    grpc: ['Cluster/FindShard'],
    on: inPath,
    topology: true,
  }),
];

const admin = (name: string, http: string, grpc: string, audited: readonly string[]): Operation =>
  needs(name, ['cluster:admin'], { http: [http], grpc: [grpc], audited });

const clusterOperations: readonly Operation[] = [
  admin('replicas.add', 'POST /v1/replication/replicas', 'Replication/AddReplica', ['name']),
  admin('replicas.remove', 'DELETE /v1/replication/replicas/:node', 'Replication/RemoveReplica', [
    'node',
    'lost',
  ]),
  admin('replicas.sync', 'POST /v1/replication/replicas/:node/sync', 'Replication/SyncReplica', ['node']),
  admin('throttle.set', 'PUT /v1/replication/throttle', 'Replication/SetThrottle', []),
  admin('shards.move', 'POST /v1/cluster/shards/:collection/:shard/move', 'Cluster/MoveShard', [
    'collection',
    'shard',
    'from',
    'to',
  ]),
  // A plan names nodes.
  {
    ...admin('rebalance.start', 'POST /v1/cluster/rebalance', 'Cluster/Rebalance', ['by', 'dryRun']),
    topology: true,
  },
  admin('rebalance.set', 'PUT /v1/cluster/rebalance/mode', 'Cluster/SetRebalanceMode', ['mode']),
  admin('verify.start', 'POST /v1/verify', 'Replication/Verify', ['collection', 'deep', 'repair']),
  admin('preflight.start', 'POST /v1/preflight', 'Cluster/Preflight', []),
  admin('jobs.cancel', 'DELETE /v1/jobs/:id', 'Cluster/CancelJob', ['id']),
  // Dead letters contain rows of any collection.
  needs('letters.list', ['cluster:admin'], {
    http: ['GET /v1/dead-letters'],
    grpc: ['Replication/ListDeadLetters'],
  }),
  needs('letters.get', ['cluster:admin'], {
    http: ['GET /v1/dead-letters/:id'],
    grpc: ['Replication/GetDeadLetter'],
  }),
  admin('letters.replay', 'POST /v1/dead-letters/:id/replay', 'Replication/ReplayDeadLetter', ['id']),
  admin('letters.discard', 'DELETE /v1/dead-letters/:id', 'Replication/DiscardDeadLetter', ['id']),
];

const controlOperations: readonly Operation[] = [
  // Clients that choose their node need only this right. They see the collections on which they have a right.
  needs('cluster.leader', ['topology:read'], {
    http: ['GET /v1/cluster/leader'],
    grpc: ['Cluster/GetLeader'],
  }),
  needs('cluster.topology', ['topology:read'], {
    http: ['GET /v1/cluster/topology'],
    grpc: ['Cluster/GetTopology'],
    stream: true,
  }),
  needs('cluster.history', seesCluster, {
    http: ['GET /v1/cluster/history'],
    grpc: ['Cluster/ListDecisions'],
    topology: true,
  }),
  needs('cluster.stable', seesCluster, {
    http: ['GET /v1/cluster/stable'],
    grpc: ['Cluster/WaitForStable'],
    topology: true,
    stream: true,
  }),
  {
    ...admin('leader.transfer', 'POST /v1/cluster/leader/transfer', 'Cluster/TransferLeader', ['to']),
    topology: true,
  },
  admin('voters.resume', 'POST /v1/cluster/resume', 'Cluster/ResumeVoters', []),
  admin('learners.add', 'POST /v1/cluster/learners', 'Cluster/AddLearner', ['name']),
  admin('learners.remove', 'DELETE /v1/cluster/learners/:name', 'Cluster/RemoveLearner', ['name']),
  admin('witness.add', 'POST /v1/cluster/witness', 'Cluster/AddWitness', ['name']),
  admin('witness.remove', 'DELETE /v1/cluster/witness/:name', 'Cluster/RemoveWitness', ['name']),
];

const seesLeases = ['leases:read', 'leases:write'] as const;

const leaseOperations: readonly Operation[] = [
  needs('leases.list', seesLeases, { http: ['GET /v1/leases'], grpc: ['Leases/List'] }),
  needs('leases.get', seesLeases, { http: ['GET /v1/leases/:resource'], grpc: ['Leases/Get'], stream: true }),
  needs('leases.acquire', ['leases:write'], {
    http: ['POST /v1/leases/:resource'],
    grpc: ['Leases/Acquire'],
    audited: ['resource', 'holder'],
    stream: true,
  }),
  // A renewal must not wait behind slow writes, so it counts as a stream. It is too frequent for the audit log.
  needs('leases.renew', ['leases:write'], {
    http: ['PUT /v1/leases/:resource'],
    grpc: ['Leases/Renew'],
    stream: true,
  }),
  needs('leases.release', ['leases:write'], {
    http: ['DELETE /v1/leases/:resource'],
    grpc: ['Leases/Release'],
    audited: ['resource', 'epoch'],
  }),
  needs('leases.transfer', ['leases:write'], {
    http: ['POST /v1/leases/:resource/transfer'],
    grpc: ['Leases/Transfer'],
    audited: ['resource', 'epoch', 'to'],
  }),
  needs('writers.list', [...seesCluster, 'vectors:read', 'vectors:write'], {
    http: ['GET /v1/cluster/writers/:collection'],
    grpc: ['Cluster/ListWriters'],
    on: inPath,
    topology: true,
  }),
  {
    ...admin('writers.transfer', 'POST /v1/cluster/writers/:collection/transfer', 'Cluster/TransferWriters', [
      'collection',
      'to',
    ]),
    topology: true,
    stream: true,
  },
];

const operatingOperations: readonly Operation[] = [
  open('healthz', 'GET /healthz'),
  open('readyz', 'GET /readyz'),
  // The page itself contains no data. Its calls do, and need the key.
  open('page', 'GET /'),
  // Anyone who may call some routes may know which routes exist.
  { name: 'document', callers: 'known', needs: [], http: ['GET /openapi.json'] },
  needs('metrics', seesCluster, { http: ['GET /metrics'], topology: true }),
  // Its list of conflicts covers all collections.
  needs('overview', seesCluster, { http: ['GET /v1/overview'], topology: true }),
];

export const operations: readonly Operation[] = [
  ...vectorOperations,
  ...collectionOperations,
  ...conflictOperations,
  ...clusterReads,
  ...clusterOperations,
  ...controlOperations,
  ...leaseOperations,
  ...operatingOperations,
];

/** The operations of each URL pattern, by method. */
const byRoute = new Map<string, Map<string, Operation>>();
for (const operation of operations)
  for (const route of operation.http ?? []) {
    const [method, url] = route.split(' ') as [string, string];
    byRoute.set(url, (byRoute.get(url) ?? new Map<string, Operation>()).set(method, operation));
  }
const byMethod: ReadonlyMap<string, Operation> = new Map(
  operations.flatMap((operation) =>
    (operation.grpc ?? []).map((method) => [`pgquorum.v1.${method}`, operation] as const),
  ),
);

/** `url`: the pattern with which the route was declared. */
export const operationOfRoute = (method: string, url: string): Operation | undefined =>
  byRoute.get(url)?.get(method === 'HEAD' ? 'GET' : method);

/** `path` is `<full service name>/<method>`. */
export const operationOfMethod = (path: string): Operation | undefined => byMethod.get(path);

/** A call that changes something and cannot check a lease must not seem to have checked it. */
export const refusesLease = ({ audited, fenced }: Operation): boolean =>
  audited !== undefined && fenced !== true;
