/** The gRPC methods about leases, and about the writers of leased collections. */
import type { LeaseOperations } from '../operations/leases.ts';
import type { WriterOperations } from '../operations/writers.ts';
import { callerOf, waiting } from './control.ts';
import { given, type FenceMessage } from './messages.ts';
import type { CallContext, Method } from './method.ts';

interface ListMessage {
  readonly prefix?: string;
  readonly limit?: number;
  readonly cursor?: string;
}

interface GetMessage {
  readonly resource?: string;
  readonly wait?: string;
  readonly timeoutMs?: number;
}

interface AcquireMessage {
  readonly resource?: string;
  readonly holder?: string;
  readonly ttlMs?: number;
  readonly waitMs?: number;
  readonly idempotencyKey?: string;
}

interface WritersMessage {
  readonly collection?: string;
  readonly to?: string;
  readonly shards?: readonly number[];
  readonly timeoutMs?: number;
}

export const leaseMethods = (leases: LeaseOperations): Record<string, Method> => ({
  List: ({ limit, ...query }: ListMessage, { identity }: CallContext) =>
    leases.list(given({ ...query, limit: limit === 0 ? undefined : limit }), identity.rights),
  Get: ({ resource = '', wait, timeoutMs }: GetMessage, context: CallContext) => {
    const query = given({ wait, ...waiting({ timeoutMs }, context) });
    return leases.get(resource, query, callerOf(context), context.identity.rights);
  },
  Acquire: (
    { resource = '', idempotencyKey = '', waitMs = 0, ...body }: AcquireMessage,
    context: CallContext,
  ) =>
    leases.acquire(
      resource,
      { ...body, waitMs: Math.min(waitMs, context.timeoutMs ?? Infinity) },
      { caller: callerOf(context), idempotencyKey: idempotencyKey === '' ? null : idempotencyKey },
    ),
  Renew: ({ resource = '', epoch }: FenceMessage, { caller }: CallContext) =>
    leases.renew(resource, { epoch }, caller),
  Release: async ({ resource = '', epoch }: FenceMessage) => {
    await leases.release(resource, { epoch });
    return {};
  },
  Transfer: ({ resource = '', ...body }: FenceMessage & { readonly to?: string }) =>
    leases.transfer(resource, body),
});

export const writerMethods = (writers: WriterOperations): Record<string, Method> => ({
  ListWriters: ({ collection = '' }: WritersMessage) => writers.list(collection),
  TransferWriters: (
    { collection = '', to = '', shards = [], timeoutMs }: WritersMessage,
    context: CallContext,
  ) => {
    const body = {
      to: to === '' ? null : to,
      shards: shards.length === 0 ? undefined : shards,
      ...waiting({ timeoutMs }, context),
    };
    return writers.transfer(collection, body, callerOf(context));
  },
});
