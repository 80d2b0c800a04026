/** The parts that decide who may call the gateway. HTTP and gRPC use the same ones. */
import type { OperationCatalog } from '#api/catalog.ts';
import type { AuditLog } from './audit.ts';
import type { Guard } from './guard.ts';
import type { Identity } from './identity.ts';
import type { Limits } from './limits.ts';
import type { TopologyGate } from './topology-gate.ts';
import type { Certificates } from './transport.ts';

export interface Access {
  readonly operations: OperationCatalog;
  readonly guard: Guard;
  readonly gate: TopologyGate;
  readonly audit: AuditLog;
  readonly limits: Limits;
  /** Null without TLS. */
  readonly certificates: Certificates | null;
  /** Rolls back the caller's transaction, if it is open. Never rejects. */
  readonly abandon: Abandon;
}

export type Abandon = (transaction: string, identity: Identity) => Promise<void>;
