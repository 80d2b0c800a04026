/** What cluster/transactions/ offers to the other rooms and to the applications. Nothing here talks to a server. */
export { decideTransaction } from './decide.ts';
export { markersKeptMs, type DecisionReplicas, type Ending, type TransactionEvent } from './port.ts';
export { runRecovery } from './recovery.ts';
export { encodeState } from './write-set.ts';
