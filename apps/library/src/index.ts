/**
 * The public interface of the package: `import { … } from 'pgquorum'`. Exports the same code that the applications run:
 * algorithms that need no connections, processes or settings, and classes that embed replication in a program.
 */
export { PgquorumError } from '#core/platform/errors/error.ts';
export { GCounter } from '#core/model/crdt/counters.ts';
export { LwwRegister } from '#core/model/crdt/lww-register.ts';
export { OrSet } from '#core/model/crdt/or-set.ts';
export { PNCounter } from '#core/model/crdt/counters.ts';
export { Hlc } from '#core/model/clocks/hlc.ts';
export { HashRing } from '#core/model/placement/ring.ts';
export { JumpHash } from '#core/model/placement/jump-hash.ts';
export { Rendezvous } from '#core/model/placement/rendezvous.ts';
export { VectorClock } from '#core/model/clocks/vector-clock.ts';
export { MemoryNetwork } from '#core/raft/memory.ts';
export { MemoryRaftDisk } from '#core/raft/memory.ts';
export { PostgresRaftStorage, type PostgresRaftOptions } from './raft-storage.pg.ts';
export { RaftNode } from '#core/raft/raft-node.ts';
export type { RaftNodeOptions } from '#core/raft/raft-node.ts';
export type { RaftNodeSettings } from '#core/raft/raft-node-settings.ts';
export type { StateMachine } from '#core/raft/ports.ts';
export type { RaftStorage, RaftWrite, StoredRaft } from '#core/raft/ports.ts';
export type { RaftTransport } from '#core/raft/ports.ts';
export { GrpcRaftTransport, type GrpcRaftOptions } from '../../gateway/src/raft-transport.ts';
export type { RebalancePlan } from '#core/rebalancing/index.ts';
export { Cluster, type StableOptions } from './cluster.ts';
export { Replicator } from './replicator.ts';
export type {
  AddedReplica,
  EventsOptions,
  RemoveOptions,
  VectorEntry,
  WriteOptions,
  WriteResult,
  WrittenResult,
} from './replicator.ts';
export type { ReplicaAddress, ReplicationConfig } from './replication-config.ts';
export { LeaseStore, type LeaseStoreConfig } from './lease-store.ts';
export type { LeaseInfo } from '#core/topology/index.ts';
export { WriterLease } from '#core/leases/index.ts';
export type { AcquireOptions, Fenced, Granted, Held, Lost, Released } from '#core/leases/index.ts';
export { TransactionCoordinator } from './transaction-coordinator.ts';
export type { CommitOptions, ShardTransaction, TransactionOptions } from './transaction-coordinator.ts';
export type { Condition, TransactionOperation } from '../../../libs/client/transaction.ts';
export type {
  CommittedTransaction,
  OperationResult,
  TransactionResults,
  TransactionVector,
} from '../../../libs/client/types.ts';
