/** Other folders import topology/ through this file. None of these parts talks to a server. */
export { aliasesOf, checkNoAlias, standsFor, type AliasChange } from './aliases.ts';
export {
  clusterVersion,
  clusterVersionSql,
  requireUsable,
  versionSetting,
  withVersion,
} from './cluster-version.ts';
export {
  changedCollection,
  entryOf,
  type CollectionChange,
  type CollectionCommand,
} from './collection-commands.ts';
export { tryOut, type Command, type SetCommand } from './decide.ts';
export {
  countedNodes,
  covers,
  edgeBetween,
  edgesToOpen,
  guardiansOf,
  peersOf,
  replicaSetsOf,
  surplusEdges,
  withEdges,
  type PairEdge,
} from './edges.ts';
export { followedNumber, followedSetting, type FollowCommand } from './followed-schema.ts';
export {
  checkHolder,
  checkResource,
  checkTtl,
  epochPattern,
  fenceText,
  isNotHeldText,
  leaseInfo,
  notHeldText,
  parseEpoch,
  parseFence,
  resourcePattern,
  ttlMsRange,
  twoNodes,
  type Fence,
  type LeaseInfo,
} from './lease-names.ts';
export {
  ceilingAheadMs,
  ownPrefix,
  waitingMax,
  type Lease,
  type LeaseCommand,
  type LeaseStep,
  type SessionState,
  type WriterGeneration,
} from './lease-state.ts';
export { steadyNeededMs } from './liveness.ts';
export { logMoveSetting, movesToKafka } from './log-move.ts';
export { latestStatus, type MemberStatus } from './member-status.ts';
export {
  checkRemovedBy,
  isWitness,
  checkDemotable,
  newNode,
  placedNodes,
  refuseLostName,
  type NodeCommand,
  type PlaceCommand,
} from './node-commands.ts';
export {
  addReplicaJob,
  addRequest,
  removalSteps,
  promoteJob,
  type PromoteJob,
  removeReplicaJob,
  resizeJob,
  resizeRequest,
  type AddArguments,
  type AddedBy,
  type AddReplicaJob,
  type AddRequest,
  type AddSecret,
  type RemovalStep,
  type RemoveArguments,
  type RemoveOptions,
  type RemoveReplicaJob,
  type ResizeJob,
  type ResizeRequest,
} from './replica-request.ts';
export { newReplicas, SetPlacement, shardTakers } from './replica-sets.ts';
export {
  lastSchemaNode,
  schemaChangesOf,
  schemaChangesRevision,
  schemaChangesSetting,
  schemaCutsOf,
  schemasAfter,
  type MadeSchemas,
  type SchemaChanges,
  type SchemaCut,
} from './schema-changes.ts';
export { settingSql } from './setting-sql.ts';
export { ShardPlacement, type PlacementSettings } from './shard-placement.ts';
export { isSameAddress, openAddress, storedAddress } from './stored-address.ts';
export {
  collectionNamed,
  downNodes,
  isLost,
  fullNodeNamed,
  fullNodes,
  isLearner,
  isRemoved,
  isRemovedNumber,
  leaseVoters,
  livenessNamed,
  livenessOf,
  newestOf,
  nextNumber,
  nodeAddresses,
  nodeNamed,
  nodeNumbered,
  nodesEverNamed,
  noTopology,
  numbersOf,
  presentNodes,
  shardMaps,
  topologyOf,
  withoutLearners,
  witnessesOf,
  type DecidedCollection,
  type Decision,
  type LiveCollection,
  type Liveness,
  type NodeTopology,
  type Topology,
  type TopologyNode,
  type TopologyPart,
  type WithoutShards,
} from './topology.ts';
export {
  bytesOfParts,
  writeSetBytesMax,
  type AbortCommand,
  type CommitCommand,
  type NeededLease,
  type SettleCommand,
  type TransactionDecision,
  type TransactionKey,
  type TransactionPart,
} from './transaction-state.ts';
export { wantedVoters, withVoters } from './voters.ts';
