/** Other folders import membership/ through this file. These parts talk to servers. */
export { closeLateNode, closeNode, isClosedBecause, openNode } from './identity/close.pg.ts';
export { watchIdentity } from './identity/identity.pg.ts';
export { startRenumbering } from './identity/renumber.pg.ts';
export { watchReturned } from './identity/returned.pg.ts';

export { addReplicaWork } from './joining/add-work.pg.ts';
export { runFinishJoin } from './joining/finish-join.pg.ts';
export { promoteWork } from './joining/promote-work.pg.ts';
export { openGrown, type GrownCluster } from './joining/grow-stopped.pg.ts';

export { dropOwnSchema } from './leaving/left.pg.ts';
export { refuseAnswering } from './leaving/removable.pg.ts';
export { removeReplicaWork, type RemoveWorkOptions } from './leaving/remove-work.pg.ts';

export { beginFeed, decideMoveToKafka, runMovingEdge } from './log-move/move.pg.ts';

export { cancelPgUpgrade, prepareForPgUpgrade } from './pg-upgrade/prepare.pg.ts';

export { readServer } from './preflight/check-server.pg.ts';
export { inspectNodes, preflight, preflightJob, preflightWork } from './preflight/preflight.pg.ts';
export { settingsScript, standbysFirst } from './preflight/settings-script.ts';
export { psqlText, setupOf, type Setup } from './preflight/setup-script.ts';
export { runSetup, servesApplication } from './preflight/setup.pg.ts';

export { resizeWork } from './resize/resize-work.pg.ts';

export { initCluster, withMembershipLocks, type InitOptions } from './startup/initialize.pg.ts';
export { admitWaiting, openCluster, type OpenedCluster } from './startup/open-cluster.pg.ts';
export { catchUpSchema, readIdentity } from './startup/survey.pg.ts';

export { addWitness, openWitness, removeWitness, type WitnessOptions } from './witness/witness.pg.ts';
