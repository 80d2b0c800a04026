/** Other folders import leases/ through this file. None of these parts talks to a server. */
export type { LeaseTimers } from './port.ts';
export type { LeaseReader, LeasesRead } from './reader.ts';
export { RenewedLeases } from './renewals.ts';
export {
  LeaseStore,
  WriterLease,
  type AcquireOptions,
  type Fenced,
  type Granted,
  type Held,
  type Lost,
  type Released,
} from './store.ts';
