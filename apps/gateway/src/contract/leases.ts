/** Contracts of the routes about leases, and about the writers of leased collections. */
import { z } from 'zod';
import { epochPattern, resourcePattern, type LeaseInfo } from '#core/cluster/topology/lease-names.ts';
import type { WriterView } from '#core/shards/writers/requests.pg.ts';
import { waitMs } from '../operations/control.ts';
import {
  acquireRequest,
  leaseTransferRequest,
  releaseRequest,
  renewRequest,
  type ResourceView,
} from '../operations/leases.ts';
import { writerTransferRequest } from '../operations/writers.ts';
import {
  answer,
  inCollection,
  integer,
  nothing,
  page,
  pageQuery,
  shows,
  time,
  type RouteContract,
} from './route.ts';
import { writeHeaders } from './vectors.ts';

const waiting = z
  .array(z.string())
  .describe('The holders that wait in line. The first one gets the lease next.');
const lease = shows<LeaseInfo>()(
  z
    .object({
      resource: z.string(),
      holder: z.string(),
      epoch: z.string().describe('Higher than that of every earlier holder. Writes name it.'),
      since: time,
      ttlMs: z.int(),
      waiting,
    })
    .meta({ id: 'LeaseInfo' }),
);
const resourceState = shows<ResourceView>()(
  z
    .object({
      resource: z.string(),
      holder: z.string().nullable().describe('Null while the resource is free.'),
      epoch: z.string().nullable(),
      since: time.nullable(),
      ttlMs: z.int().nullable(),
      waiting,
    })
    .meta({ id: 'LeaseState' }),
);
const writer = shows<WriterView>()(
  z
    .object({
      shard: z.int(),
      writer: z.string().nullable().describe('Null while no node holds the lease of the shard.'),
      epoch: z.string().nullable(),
      since: time.nullable(),
      open: z.boolean().describe('False while the writer catches up, hands over, or cannot be reached.'),
      wished: z.string().nullable().describe('The node that a transfer has named.'),
    })
    .meta({ id: 'ShardWriter' }),
);
const writers = z.object({ items: z.array(writer) }).meta({ id: 'WriterPage' });

const tag = 'leases';
const epoch = z.string().regex(epochPattern);
const ofResource = {
  tag,
  path: '/v1/leases/{resource}',
  params: z.object({ resource: z.string().regex(resourcePattern).describe('Send a `/` in it as `%2F`.') }),
};

export const leaseRoutes: readonly RouteContract[] = [
  {
    tag,
    method: 'get',
    path: '/v1/leases',
    id: 'listLeases',
    summary: 'The leases that are held.',
    query: z
      .strictObject({
        prefix: z
          .string()
          .optional()
          .describe("The beginning of the resources. `pgquorum:` lists pgquorum's own leases."),
        ...pageQuery,
      })
      .meta({ id: 'LeaseQuery' }),
    answers: answer('In the order of their resources.', page(lease).meta({ id: 'LeasePage' })),
  },
  {
    ...ofResource,
    method: 'get',
    id: 'getLease',
    summary: 'Who holds a resource.',
    query: z.strictObject({
      wait: epoch
        .optional()
        .describe('Waits until this epoch is over. If it lasts too long, the answer still has it.'),
      timeoutMs: integer(0, waitMs.max).optional().describe(`How long to wait. Default: ${waitMs.default}.`),
    }),
    answers: answer('What a majority of the nodes says.', resourceState),
  },
  {
    ...ofResource,
    method: 'post',
    id: 'acquireLease',
    summary: 'Acquires a lease. If somebody else holds it, 409 `lease_held` with the fields of that lease.',
    headers: z.object({
      'Idempotency-Key': writeHeaders.shape['Idempotency-Key'].describe(
        'A repeated request with the same key and holder gets the lease that the first one was granted.',
      ),
    }),
    body: acquireRequest.meta({ id: 'AcquireRequest' }),
    answers: answer('The caller holds the lease.', lease),
  },
  {
    ...ofResource,
    method: 'put',
    id: 'renewLease',
    summary: 'Keeps a lease for another TTL, through any gateway. If it is over, 410 `lease_lost`.',
    body: renewRequest,
    answers: answer('The caller still holds the lease.', lease),
  },
  {
    ...ofResource,
    method: 'delete',
    id: 'releaseLease',
    summary: 'Ends a lease. The query or the body names its epoch. If it is over, 410 `lease_lost`.',
    query: z.strictObject({ epoch: epoch.optional() }),
    body: releaseRequest,
    bodyOptional: true,
    answers: nothing,
  },
  {
    ...ofResource,
    method: 'post',
    path: '/v1/leases/{resource}/transfer',
    id: 'transferLease',
    summary: 'Hands a lease to a holder that waits for it, ahead of the others.',
    body: leaseTransferRequest,
    answers: answer('The lease of the new holder.', lease),
  },
  {
    tag,
    method: 'get',
    path: '/v1/cluster/writers/{collection}',
    id: 'listWriters',
    summary: 'The node that writes each shard of a leased collection.',
    params: inCollection,
    answers: answer('In the order of the shards.', writers),
  },
  {
    tag,
    method: 'post',
    path: '/v1/cluster/writers/{collection}/transfer',
    id: 'transferWriters',
    summary: 'Lets another node write shards of a leased collection. After a 504, the wish stays.',
    params: inCollection,
    body: writerTransferRequest.meta({ id: 'WriterTransfer' }),
    answers: answer('The node writes the shards. If `to` is null, the answer does not wait.', writers),
  },
];
