/** What a method of a gRPC service is, and what it knows of its call. */
import type { Caller } from '../operations/caller.ts';
import type { Identity } from '../access/identity.ts';

export interface CallContext {
  readonly caller: Caller;
  readonly identity: Identity;
  /** Derived from the deadline of the call. Undefined if it has none. */
  readonly timeoutMs: number | undefined;
}

export type Method = (request: never, context: CallContext) => Promise<object>;
