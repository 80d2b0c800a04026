/** Other folders import leases/ through this file. These parts talk to servers. */
export { PostgresLeaseNetwork, processHolder } from './network.pg.ts';
export { holdIfNeeded, ownLeases, runLeaseReaper } from './own.pg.ts';
