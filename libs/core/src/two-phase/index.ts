/** Other folders import two-phase/ through this file. None of these parts talks to a server. */
export { decideTransaction } from './decide.ts';
export { markersKeptMs, type DecisionReplicas, type Ending, type TransactionEvent } from './port.ts';
export { runRecovery } from './recovery.ts';
export { encodeState } from './write-set.ts';
