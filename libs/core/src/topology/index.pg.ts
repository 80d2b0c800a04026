/** Other folders import topology/ through this file. These parts talk to servers. */
export { adoptNumber, recordNumbers, type PeerIdentity } from './control/adopt.pg.ts';
export { ControlConnections } from './control/connections.pg.ts';
export { leaseJsonSql, sessionJsonSql } from './control/lease-tables.pg.ts';
export { ControlMember, controlSettings, runControlMember } from './control/member.pg.ts';
export { adoptMembers, reconcileConnection, reconcilePlacement } from './control/reconcile.pg.ts';
export { copyAnew, dropSlots, dropSlotsReadBy, forgetNode } from './control/retire.pg.ts';
export { putSources, reconcileSources, watchSources, type WantedSource } from './control/sources.pg.ts';
export { decideOn, newestTopology, TopologyStore } from './control/store.pg.ts';
export {
  beginLog,
  beginTopology,
  hasTopologyTables,
  memberStatusSql,
  readMemberStatus,
  readTopology,
  sendProposal,
  storeTopology,
} from './control/tables.pg.ts';
