/**
 * The public interface of the package: `import { … } from 'pgquorum'`. Exports the same code that the applications run:
 * algorithms that need no connections, processes or settings, and the whole replication as a class.
 */
export { PgquorumError } from '#core/platform/errors/error.ts';
export { GCounter } from '#core/model/versioning/crdt/g-counter.ts';
export { LwwRegister } from '#core/model/versioning/crdt/lww-register.ts';
export { OrSet } from '#core/model/versioning/crdt/or-set.ts';
export { PNCounter } from '#core/model/versioning/crdt/pn-counter.ts';
export { Hlc } from '#core/model/versioning/hybrid-clock.ts';
export { HashRing } from '#core/model/placement/ring.ts';
export { JumpHash } from '#core/model/placement/jump-hash.ts';
export { Rendezvous } from '#core/model/placement/rendezvous.ts';
export { VectorClock } from '#core/model/versioning/vector-clock.ts';
export { MemoryNetwork } from '#core/cluster/consensus/memory-network.process.ts';
export { MemoryRaftDisk } from '#core/cluster/consensus/memory-storage.ts';
export { RaftNode } from '#core/cluster/consensus/raft-node.process.ts';
export type { RaftNodeOptions } from '#core/cluster/consensus/raft-node.process.ts';
export type { RaftNodeSettings } from '#core/cluster/consensus/raft-node-settings.ts';
export type { StateMachine } from '#core/cluster/consensus/state-machine.ts';
export type { RaftStorage, RaftWrite, StoredRaft } from '#core/cluster/consensus/storage.ts';
export type { RaftTransport } from '#core/cluster/consensus/transport.ts';
export { GrpcRaftTransport, type GrpcRaftOptions } from '../../apps/gateway/src/operations/raft-transport.ts';
export type { RebalancePlan } from '#core/cluster/rebalance/plan.ts';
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
export type { LeaseInfo } from '#core/cluster/leases/names.ts';
export { WriterLease } from '#core/cluster/leases/store.ts';
export type { AcquireOptions, Fenced, Granted, Held, Lost, Released } from '#core/cluster/leases/store.ts';
