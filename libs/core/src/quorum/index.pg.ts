/** Other folders import quorum/ through this file. These parts talk to servers. */
export { checkStillHeld } from './replica/postgres/held.pg.ts';
export { patchOne } from './replica/postgres/patch-transaction.pg.ts';
export { checkConfirmed, readRows } from './replica/postgres/read-rows.pg.ts';
export { ReplicaStates } from './replica/postgres/replica-states.pg.ts';
export { PostgresReplica } from './replica/postgres/replica.pg.ts';
export { recordsOn } from './replica/postgres/requests.pg.ts';
export { isReached } from './replica/postgres/token-reached.pg.ts';
export { assertTopology, readExpecting } from './replica/postgres/topology-check.pg.ts';
export {
  beginWrite,
  byBytes,
  checkVersioned,
  deleteItems,
  raiseEpochs,
  run,
  upsertItems,
  writeInSteps,
  type TransactionOptions,
} from './replica/postgres/write-rows.pg.ts';

export { ReplicaRouter } from './routing/replica-router.pg.ts';

export { pruneRequests } from './writes/prune-requests.pg.ts';
