/** Other folders import writer/ through this file. These parts talk to servers. */
export {
  LateTransactions,
  type InspectedLateTransaction,
  type LatePage,
  type LateRow,
  type LateTransaction,
} from './failover/late.pg.ts';

export {
  isOpenWriter,
  moveWriter,
  orderWriters,
  readWriter,
  readWriters,
  requestLeases,
  requestWriter,
  setFailover,
  transferWriter,
  type ClusterWriterView,
  type WriterView,
} from './lease/requests.pg.ts';
export { runWriter } from './lease/writer.pg.ts';

export { SqlPort } from './sql-port/port.pg.ts';

export { whyNotInKafka } from './waits/replica-waits.pg.ts';
export { runSqlWaits } from './waits/sql-waits.pg.ts';
