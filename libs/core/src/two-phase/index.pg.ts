/** Other folders import two-phase/ through this file. These parts talk to servers. */
export { emitTransactionEvents, lastFailureSql } from './events.pg.ts';
export { sealedShards, whileClosed, type Seal } from './gate.pg.ts';
export { pruneMarkers } from './markers.pg.ts';
export { endPrepared, prepare, preparedSql } from './prepared.pg.ts';
export { redoLacking } from './redo.pg.ts';
export { postgresDecisions } from './replica.pg.ts';
export { resolveTransaction } from './resolve.pg.ts';
export { settleIfInDoubt, settleTransactions } from './settle.pg.ts';
export { askUp } from './survey.pg.ts';
