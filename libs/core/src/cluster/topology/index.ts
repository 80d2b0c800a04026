/** Other folders import cluster/topology/ through this file. None of these parts talks to a server. */
export { aliasesOf, checkNoAlias, standsFor, type AliasChange } from './aliases.ts';
export {
  backupRunsOf,
  backupRunsSetting,
  backupRunsSql,
  backupScheduleOf,
  backupScheduleSetting,
  backupScheduleSql,
  backupSteps,
  backupVerifications,
  beginsAt,
  failedRunsOf,
  isRegularDue,
  nextRunAtMs,
  noBackupRuns,
  overdueAtMs,
  regularAtMs,
  type BackupFailure,
  type BackupRetention,
  type BackupRun,
  type BackupRuns,
  type BackupSchedule,
} from './backup-schedule.ts';
export { settingSql } from './setting-sql.ts';
export { logMoveSetting, movesToKafka } from './log-move.ts';
export { clusterVersion, requireUsable, withVersion } from './cluster-version.ts';
export {
  changedCollection,
  entryOf,
  type CollectionChange,
  type CollectionCommand,
} from './collection-commands.ts';
export type { Command, SetCommand } from './decide.ts';
export { countedNodes, edgeBetween, guardiansOf, peersOf, surplusEdges, withEdges } from './edges.ts';
export { followedNumber, followedSetting, type FollowCommand } from './followed-schema.ts';
export {
  checkHolder,
  checkResource,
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
export { ceilingAheadMs, ownPrefix, type Lease, type WriterGeneration } from './lease-state.ts';
export { steadyNeededMs } from './liveness.ts';
export { latestStatus, type MemberStatus } from './member-status.ts';
export {
  checkRemovedBy,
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
  removeReplicaJob,
  resizeJob,
  resizeRequest,
  type AddArguments,
  type AddReplicaJob,
  type AddRequest,
  type AddSecret,
  type AddedBy,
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
export { isSameAddress, openAddress, storedAddress } from './stored-address.ts';
export { ShardPlacement, type PlacementSettings } from './shard-placement.ts';
export {
  collectionNamed,
  downNodes,
  isLost,
  isRemoved,
  isRemovedNumber,
  leaseVoters,
  livenessNamed,
  livenessOf,
  newestOf,
  nextNumber,
  nodeAddresses,
  nodeNamed,
  nodesEverNamed,
  noTopology,
  numbersOf,
  presentNodes,
  shardMaps,
  witnessesOf,
  type DecidedCollection,
  type Decision,
  type LiveCollection,
  type Liveness,
  type NodeTopology,
  type Topology,
  type TopologyNode,
  type WithoutShards,
} from './topology.ts';
export {
  bytesOfParts,
  writeSetBytesMax,
  type NeededLease,
  type TransactionKey,
  type TransactionPart,
} from './transaction-state.ts';
export { wantedVoters, withVoters } from './voters.ts';
