/**
 * The methods of the gRPC services. Each one reads its message, calls the same operation as HTTP does, and converts the
 * result.
 */
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { CollectionOperations } from '../operations/collections.ts';
import type { ConflictOperations, SettleCall } from '../operations/conflicts.ts';
import type { ControlOperations } from '../operations/control.ts';
import type { DeadLetterOperations } from '../operations/dead-letters.ts';
import type { ChangeOperations } from '../operations/changes.ts';
import type { EventOperations } from '../operations/events.ts';
import type { ClusterOperations } from '../operations/cluster.ts';
import type { JobOperations } from '../operations/jobs.ts';
import type { WriteCall } from '../operations/caller.ts';
import type { ThrottleOperations } from '../operations/throttle.ts';
import type { VectorOperations, WriteAnswer } from '../operations/vectors.ts';
import type { ShardOperations } from '../operations/shards.ts';
import type { ReplicaOperations } from '../operations/replicas.ts';
import type { VerifyOperations } from '../operations/verify.ts';
import type { LeaseOperations } from '../operations/leases.ts';
import type { WriterOperations } from '../operations/writers.ts';
import { collectionMethods } from './collections.ts';
import { controlMethods } from './control.ts';
import { deadLetterMethods } from './dead-letters.ts';
import {
  given,
  readEmbedding,
  readFence,
  readItem,
  readJson,
  receiptOf,
  showConflict,
  showItemError,
  showReceipt,
  showStored,
  showVersion,
  type EmbeddingMessage,
  type FenceMessage,
  type ItemMessage,
  type WriteOptionsMessage,
} from './messages.ts';
import { replicaMethods } from './replicas.ts';
import { showJob } from './job-message.ts';
import { leaseMethods, writerMethods } from './leases.ts';
import { lineMethods, type LineParts } from './lines.ts';
import { searchMethods } from './search.ts';
import { changeMethods } from './changes.ts';
import type { RebalanceOperations } from '../operations/rebalance.ts';
import { rebalanceMethods } from './rebalance.ts';
import { shardMethods } from './shards.ts';
import { throttleMethods } from './throttle.ts';
import { readPatch, type PatchMessage } from './patch.ts';
import type { CallContext, Method } from './method.ts';

/**
 * Yields messages until the call is cancelled or the gateway stops. `others`: the messages after the first one, if the
 * requests are a stream too.
 */
export type StreamMethod = (request: never, context: CallContext, others: never) => AsyncIterable<object>;
export type Services = Readonly<Record<string, Readonly<Record<string, Method | StreamMethod>>>>;

export interface ServiceParts {
  readonly vectors: VectorOperations;
  readonly collections: CollectionOperations;
  readonly conflicts: ConflictOperations;
  readonly cluster: ClusterOperations;
  readonly control: ControlOperations;
  readonly shards: ShardOperations;
  readonly rebalance: RebalanceOperations;
  readonly events: EventOperations;
  readonly jobs: JobOperations;
  readonly letters: DeadLetterOperations;
  readonly throttle: ThrottleOperations;
  readonly changes: ChangeOperations;
  readonly verify: VerifyOperations;
  readonly replicas: ReplicaOperations;
  readonly leases: LeaseOperations;
  readonly writers: WriterOperations;
  readonly lines: LineParts;
}

/** Sorts a map. Its entries may come in another order when the same request is sent again. */
const inOneOrder = (map: object): object =>
  Object.fromEntries(Object.entries(map).toSorted(([a], [b]) => (a < b ? -1 : 1)));

function writeCall(
  request: { readonly options?: WriteOptionsMessage | null; readonly crdt?: object | null },
  { caller, timeoutMs }: CallContext,
): WriteCall {
  const { consistency, coordinator, idempotencyKey, onTimeout, lease } = request.options ?? {};
  const key = idempotencyKey === undefined || idempotencyKey === '' ? null : idempotencyKey;
  return {
    caller,
    options: given({ consistency, coordinator, onTimeout, timeoutMs }),
    idempotencyKey: key,
    lease: readFence(lease),
    body:
      key === null
        ? ''
        : JSON.stringify({
            ...request,
            options: null,
            ...(request.crdt == null ? {} : { crdt: inOneOrder(request.crdt) }),
          }),
  };
}

function showWrite({ results, consistency, token }: WriteAnswer): object {
  const errors = results.flatMap((result) => ('error' in result ? [result.error] : []));
  if (errors.length > 0 && errors.length === results.length) throw errorOfAll(errors);
  return {
    results: results.map((result) => {
      if (!('error' in result)) return { ...result, version: showVersion(result.version) };
      const receipt = receiptOf(result.error);
      return {
        id: result.id ?? '',
        error: showItemError(result.error),
        ...(receipt === undefined ? {} : { receipt: showReceipt(receipt) }),
      };
    }),
    consistency,
    token: token ?? '',
  };
}

/**
 * A call that fails returns a single status, and no results. If some items are committed, the status must say that
 * before anything else.
 */
function errorOfAll(errors: readonly PgquorumError[]): PgquorumError {
  const standing = errors.filter((error) => receiptOf(error) !== undefined);
  const [shown] = standing;
  if (shown === undefined) return errors[0]!;
  const extra = { ...shown.extra, receipts: standing.map(receiptOf) };
  return new PgquorumError(shown.code, shown.detail, { cause: shown, extra });
}

interface UpsertMessage {
  readonly collection?: string;
  readonly vectors?: readonly ItemMessage[];
  readonly options?: WriteOptionsMessage | null;
}
interface IdsMessage {
  readonly collection?: string;
  readonly ids?: readonly string[];
  readonly consistency?: string;
  readonly include?: readonly string[];
  readonly token?: string;
  readonly options?: WriteOptionsMessage | null;
}
const vectorWrites = (vectors: VectorOperations) => ({
  Upsert: async (request: UpsertMessage, context: CallContext) => {
    const items = (request.vectors ?? []).map((item, at) => readItem(item, `vectors.${at}.`));
    return showWrite(
      await vectors.upsert(request.collection ?? '', { vectors: items }, writeCall(request, context)),
    );
  },
  Patch: async (
    request: PatchMessage & { readonly options?: WriteOptionsMessage | null },
    context: CallContext,
  ) => {
    const { collection = '', id = '', ifMatch = '' } = request;
    const result = await vectors.patch(collection, id, readPatch(request), {
      ...writeCall(request, context),
      ifMatch: ifMatch === '' ? null : ifMatch,
    });
    return showWrite({ results: [result], ...result });
  },
  Delete: async (request: IdsMessage, context: CallContext) =>
    showWrite(
      await vectors.removeAll(
        request.collection ?? '',
        { ids: request.ids ?? [] },
        writeCall(request, context),
      ),
    ),
});

const vectorReads = (vectors: VectorOperations) => ({
  Get: async (request: IdsMessage, { caller, timeoutMs }: CallContext) => {
    const results = await vectors.getAll(
      request.collection ?? '',
      { ids: request.ids ?? [] },
      {
        caller,
        options: given({
          consistency: request.consistency,
          include: request.include?.join(','),
          token: request.token,
          timeoutMs,
        }),
      },
    );
    return {
      results: results.map((result) =>
        'error' in result ? { id: result.id ?? '', error: showItemError(result.error) } : showStored(result),
      ),
    };
  },
  ...searchMethods(vectors),
});

interface ConflictFilterMessage {
  readonly collection?: string;
  readonly key?: string;
  readonly state?: string;
  readonly kind?: string;
  readonly origin?: string;
  readonly since?: string;
  readonly until?: string;
  readonly noise?: boolean;
}
interface ListConflictsMessage extends ConflictFilterMessage {
  readonly limit?: number;
  readonly cursor?: string;
}

interface ResolveMessage extends SettleMessage {
  readonly embedding?: EmbeddingMessage | null;
  readonly metadataJson?: string;
  readonly deleted?: boolean;
}

/** An empty key is a valid filter. */
const filterOf = ({ key, ...request }: Readonly<Record<string, unknown>>): Record<string, unknown> => ({
  ...given(request),
  ...(key === undefined ? {} : { key }),
});

interface SettleMessage {
  readonly id?: string;
  readonly ifMatch?: string;
  readonly consistency?: string;
  readonly onTimeout?: string;
  readonly lease?: FenceMessage | null;
}

const settleCall = (
  { ifMatch = '', consistency, onTimeout, lease }: SettleMessage,
  { caller, timeoutMs }: CallContext,
): SettleCall => ({
  caller,
  ifMatch: ifMatch === '' ? null : ifMatch,
  options: given({ consistency, onTimeout, timeoutMs }),
  lease: readFence(lease),
});

const withoutNulls = (value: object): object =>
  Object.fromEntries(Object.entries(value).filter(([, field]) => field !== null));

const replicationMethods = (cluster: ClusterOperations, conflicts: ConflictOperations) => ({
  Lag: async () => {
    const { maxMs, edges } = await cluster.lag();
    return withoutNulls({ maxMs, edges: edges.map(withoutNulls) });
  },
  ListReplicas: async () => ({ items: (await cluster.replicas()).map(withoutNulls) }),
  ListConflicts: async ({ limit, ...request }: ListConflictsMessage) => {
    const { items, nextCursor } = await conflicts.list(
      filterOf({ ...request, limit: limit === 0 ? undefined : limit }),
    );
    return { items: items.map(showConflict), nextCursor: nextCursor ?? '' };
  },
  CountConflicts: (request: ConflictFilterMessage) => conflicts.count(filterOf({ ...request })),
  GetConflict: async (request: { id?: string }) => showConflict(await conflicts.get(request.id ?? '')),
  RestoreConflict: async (request: SettleMessage, context: CallContext) => {
    const restored = await conflicts.restore(request.id ?? '', settleCall(request, context));
    return { ...restored, version: showVersion(restored.version), replaced: restored.replaced ?? '' };
  },
  RestoreConflicts: async (request: ConflictFilterMessage, { identity }: CallContext) =>
    showJob(await conflicts.settleMany('restore', filterOf({ ...request }), identity)),
  ResolveConflicts: async (request: ConflictFilterMessage, { identity }: CallContext) =>
    showJob(await conflicts.settleMany('resolve', filterOf({ ...request }), identity)),
  ResolveConflict: async (request: ResolveMessage, context: CallContext) => {
    const { embedding, metadataJson, deleted } = request;
    const body = {
      ...(embedding === undefined || embedding === null ? {} : { embedding: readEmbedding(embedding) }),
      ...given({ metadata: readJson('metadata_json', metadataJson) }),
      ...(deleted === true ? { deleted } : {}),
    };
    const resolved = await conflicts.resolve(request.id ?? '', body, settleCall(request, context));
    return { ...resolved, version: showVersion(resolved.version) };
  },
});

interface VerifyMessage {
  readonly collection?: string;
  readonly deep?: boolean;
  readonly repair?: string;
}

const verifyMethods = (verify: VerifyOperations) => ({
  Verify: async ({ collection, deep, repair }: VerifyMessage) =>
    showJob(await verify.start(given({ collection, deep, repair }))),
});

const eventMethods = (events: EventOperations) => ({
  Events: async function* (
    { after = '', types }: { after?: string; types?: readonly string[] },
    { caller, identity }: CallContext,
  ) {
    const signal = caller.signal ?? new AbortController().signal;
    const { rights } = identity;
    const { pages } = await events.open({
      after,
      types: types?.join(','),
      rights,
      caller: { ...caller, signal },
    });
    for await (const page of pages)
      for (const { body, ...event } of page) yield { ...event, bodyJson: JSON.stringify(body) };
  },
});

const clusterMethods = (cluster: ClusterOperations, jobs: JobOperations) => ({
  ListNodes: async () => ({ items: (await cluster.nodes()).map(withoutNulls) }),
  GetHealth: () => cluster.health(),
  ListJobs: async ({
    limit,
    ...request
  }: {
    limit?: number;
    cursor?: string;
    state?: string;
    kind?: string;
  }) => {
    const { items, nextCursor, unreachable } = await jobs.list(
      given({ ...request, limit: limit === 0 ? undefined : limit }),
    );
    return { items: items.map(showJob), nextCursor: nextCursor ?? '', unreachable: unreachable ?? [] };
  },
  GetJob: async (request: { id?: string }) => showJob(await jobs.get(request.id ?? '')),
  Preflight: async () => showJob(await jobs.preflight()),
  CancelJob: async (request: { id?: string }) => showJob(await jobs.cancel(request.id ?? '')),
});

/** By the full names of the services. */
export function makeServices(parts: ServiceParts): Services {
  const { vectors, collections, conflicts, cluster, events, changes, jobs, letters, verify } = parts;
  return {
    'pgquorum.v1.Vectors': {
      ...vectorWrites(vectors),
      ...vectorReads(vectors),
      ...lineMethods(parts.lines),
    },
    'pgquorum.v1.Collections': collectionMethods(collections),
    'pgquorum.v1.Replication': {
      ...replicationMethods(cluster, conflicts),
      ...deadLetterMethods(letters),
      ...verifyMethods(verify),
      ...replicaMethods(parts.replicas),
      ...throttleMethods(parts.throttle),
      ...eventMethods(events),
      ...changeMethods(changes),
    },
    'pgquorum.v1.Cluster': {
      ...clusterMethods(cluster, jobs),
      ...controlMethods(parts.control),
      ...shardMethods(parts.shards),
      ...rebalanceMethods(parts.rebalance),
      ...writerMethods(parts.writers),
    },
    'pgquorum.v1.Leases': leaseMethods(parts.leases),
  } as Services;
}

export const methodOf = (services: Services, service: string, name: string): Method | StreamMethod => {
  const method = services[service]?.[name];
  if (method === undefined)
    throw new PgquorumError('internal', `${service}/${name} is in the .proto file but has no method`);
  return method;
};
