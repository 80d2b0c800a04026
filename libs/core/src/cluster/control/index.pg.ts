/** Other folders import cluster/control/ through this file. These parts talk to servers. */
export { adoptNumber, recordNumbers, type PeerIdentity } from './adopt.pg.ts';
export { ControlConnections } from './connections.pg.ts';
export { leaseJsonSql } from './lease-tables.pg.ts';
export { controlSettings, runControlMember, type ControlMember } from './member.pg.ts';
export { adoptMembers, reconcileConnection, reconcilePlacement } from './reconcile.pg.ts';
export { copyAnew, dropSlots, dropSlotsReadBy, forgetNode } from './retire.pg.ts';
export { putSources, reconcileSources, watchSources, type WantedSource } from './sources.pg.ts';
export { decideOn, newestTopology, TopologyStore } from './store.pg.ts';
export {
  beginLog,
  beginTopology,
  hasTopologyTables,
  memberStatusSql,
  readMemberStatus,
  readTopology,
  sendProposal,
  storeTopology,
} from './tables.pg.ts';
