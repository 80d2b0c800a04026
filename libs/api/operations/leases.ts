/** Leases, the writer, and the writers of leased collections. */
import { z } from 'zod';
import { epochPattern, resourcePattern, ttlMsRange, type LeaseInfo } from '#core/topology/index.ts';
import type {
  ClusterWriterView,
  InspectedLateTransaction,
  LatePage,
  LateRow,
  LateTransaction,
  WriterView,
} from '#core/writer/index.pg.ts';
import { nodeAddress } from '#core/platform/config/settings.ts';
import { operations } from '../operation.ts';
import {
  answer,
  filters,
  inCollection,
  nothing,
  page,
  pageQuery,
  seesCluster,
  shows,
  time,
  waitMs,
  waitTimeout,
} from '../schemas.ts';
import { writeHeaders } from './vectors.ts';

const holderName = z.string().min(1).max(200);
const epochRule = 'must be the epoch with which the lease was granted';
const epoch = z.string(epochRule).regex(epochPattern);
const epochGiven = z
  .union([epoch, z.int().min(1)], epochRule)
  .describe('The epoch with which the lease was granted.');

const acquireRequest = z.strictObject({
  holder: holderName.describe('A name for people. Two callers with the same name do not share a lease.'),
  ttlMs: z
    .int()
    .min(ttlMsRange.min)
    .max(ttlMsRange.max)
    .optional()
    .describe(`The lease ends if it is not renewed for this long. Default: ${ttlMsRange.usual}.`),
  waitMs: z
    .int()
    .min(0)
    .max(waitMs.max)
    .optional()
    .describe('How long to wait in line while somebody else holds the lease. Default: 0.'),
});
const renewRequest = z.strictObject({ epoch: epochGiven });
const releaseRequest = renewRequest.partial();
const leaseTransferRequest = renewRequest.extend({
  to: holderName.describe('A holder that waits for the lease.'),
});

const writerTransferRequest = z.strictObject({
  to: nodeAddress.shape.name.nullable().describe('Null: the order of placement decides again.'),
  shards: z.array(z.int().min(0)).min(1).optional().describe('Default: all shards that the node holds.'),
  timeoutMs: waitTimeout,
});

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
const resourceState = z
  .object({
    resource: z.string(),
    holder: z.string().nullable().describe('Null while the resource is free.'),
    epoch: z.string().nullable(),
    since: time.nullable(),
    ttlMs: z.int().nullable(),
    waiting,
  })
  .meta({ id: 'LeaseState' });
const failoverMode = z
  .enum(['move', 'wait'])
  .describe('Whether another node opens as the writer if it cannot read the log of the failed one.');
const clusterWriter = shows<ClusterWriterView>()(
  z
    .object({
      node: z.string().nullable().describe('Null while no node holds the writer lease.'),
      epoch: z.string().nullable(),
      since: time.nullable(),
      open: z.boolean().describe('False while the node catches up, hands over, or cannot be reached.'),
      waitsFor: z.string().nullable().describe('Why the node has not opened, or cannot hand over.'),
      movesTo: z.string().nullable(),
      order: z
        .array(z.string())
        .describe('The nodes that are preferred after a failure, the best one first.'),
      failover: failoverMode,
    })
    .meta({ id: 'ClusterWriter' }),
);

const lateTransaction = z.object({
  id: z.string(),
  node: z.string().describe('The old writer.'),
  successor: z.string().describe('The writer that opened without the transaction.'),
  committedAt: time.describe('By the clock of the old writer.'),
  collections: z.array(z.string()),
  rows: z
    .object({
      stayed: z.int(),
      lost: z.int(),
      won: z.int(),
      waits: z.int(),
      refused: z.int(),
      dropped: z.int(),
    })
    .describe('How many of its rows have each outcome.')
    .meta({ id: 'LateRowCounts' }),
  clashes: z.int().describe('How many of its rows have the unique value of another row.'),
});
const lateRow = shows<LateRow>()(
  z
    .object({
      collection: z.string(),
      key: z.string(),
      deleted: z.boolean(),
      values: z
        .record(z.string(), z.unknown())
        .nullable()
        .describe(
          'The row as it was written. A value that may have a long number is a string with its JSON. Null for a ' +
            'delete or a CRDT operation.',
        ),
      omitted: z
        .array(z.string())
        .describe(
          'The columns that `values` lacks: those above 64 KiB, and large ones that an update has not changed.',
        ),
      outcome: z
        .enum(['stayed', 'lost', 'won', 'waits', 'refused', 'dropped'])
        .describe(
          '`lost`: a later write has won. `won`: it has replaced a concurrent write. `waits`: it is not applied yet. ' +
            '`refused`: it is a dead letter. `dropped`: its collection was dropped.',
        ),
      conflict: z.string().nullable().describe('The conflict that has the row which lost.'),
      clash: z
        .object({
          id: z.string(),
          index: z.string(),
          acknowledgedKey: z.string().describe('The row of the next writer that has the same unique value.'),
        })
        .meta({ id: 'LateClash' })
        .nullable(),
    })
    .meta({ id: 'LateRow' }),
);
const inspectedLateTransaction = shows<InspectedLateTransaction>()(
  lateTransaction
    .extend({ writes: z.array(lateRow), nextCursor: z.string().optional() })
    .meta({ id: 'InspectedLateTransaction' }),
);
const latePage = shows<LatePage>()(
  page(shows<LateTransaction>()(lateTransaction.meta({ id: 'LateTransaction' })))
    .extend({
      incomplete: z
        .array(
          z
            .object({ node: z.string(), successor: z.string(), reason: z.string() })
            .meta({ id: 'IncompleteFailover' }),
        )
        .describe('The failovers whose late transactions may be missing from the list.'),
    })
    .meta({ id: 'LateTransactionPage' }),
);
const writer = shows<WriterView>()(
  z
    .object({
      shard: z.int(),
      writer: z.string().nullable().describe('Null while no node holds the lease of the shard.'),
      epoch: z.string().nullable(),
      since: time.nullable(),
      open: z.boolean().describe('False while the writer catches up, hands over, or cannot be reached.'),
      desired: z.string().nullable().describe('The node that a transfer has named.'),
    })
    .meta({ id: 'ShardWriter' }),
);
const writers = z.object({ items: z.array(writer) }).meta({ id: 'WriterPage' });

const ofResource = z.object({
  resource: z.string().regex(resourcePattern).describe('In a path, send a `/` as `%2F`.'),
});

export const leaseOperations = operations('leases', {
  listLeases: {
    summary: 'The leases that are held.',
    http: 'GET /v1/leases',
    rpc: 'Leases/List',
    client: 'leases.list',
    needs: ['leases:read', 'leases:write'],
    query: z
      .strictObject({
        prefix: filters.text
          .optional()
          .describe("The beginning of the resources. `pgquorum:` lists pgquorum's own leases."),
        ...pageQuery,
      })
      .meta({ id: 'LeaseQuery' }),
    answers: answer('In the order of their resources.', page(lease).meta({ id: 'LeasePage' })),
  },
  getLease: {
    summary: 'Who holds a resource.',
    http: 'GET /v1/leases/{resource}',
    rpc: 'Leases/Get',
    client: { byHand: 'leases.get' },
    needs: ['leases:read', 'leases:write'],
    stream: true,
    params: ofResource,
    query: z.strictObject({
      wait: epoch
        .optional()
        .describe('Waits until this epoch is over. If it lasts too long, the answer still has it.'),
      timeoutMs: waitTimeout,
    }),
    answers: answer('What a majority of the nodes says.', resourceState),
  },
  acquireLease: {
    summary: 'Acquires a lease. If somebody else holds it, 409 `lease_held` with the fields of that lease.',
    http: 'POST /v1/leases/{resource}',
    rpc: 'Leases/Acquire',
    client: { byHand: 'leases.acquire' },
    repeatable: true,
    needs: ['leases:write'],
    stream: true,
    audit: { action: 'leases.acquire', fields: ['resource', 'holder'] },
    params: ofResource,
    headers: z.object({
      'Idempotency-Key': writeHeaders.shape['Idempotency-Key'].describe(
        'A repeated request with the same key and holder gets the lease that the first one was granted.',
      ),
    }),
    body: acquireRequest.meta({ id: 'AcquireRequest' }),
    answers: answer('The caller holds the lease.', lease),
  },
  renewLease: {
    summary: 'Keeps a lease for another TTL, through any gateway. If it is over, 410 `lease_lost`.',
    http: 'PUT /v1/leases/{resource}',
    rpc: 'Leases/Renew',
    client: { byHand: 'leases.renew' },
    repeatable: true,
    // A renewal must not wait behind slow writes, so it is declared as a `stream`, which bypasses the admission queue.
    // Renewals are too frequent for the audit log.
    needs: ['leases:write'],
    stream: true,
    params: ofResource,
    body: renewRequest,
    answers: answer('The caller still holds the lease.', lease),
  },
  releaseLease: {
    summary: 'Ends a lease. The query or the body names its epoch. If it is over, 410 `lease_lost`.',
    http: 'DELETE /v1/leases/{resource}',
    rpc: 'Leases/Release',
    client: { byHand: 'leases.release' },
    repeatable: true,
    needs: ['leases:write'],
    audit: { action: 'leases.release', fields: ['resource', 'epoch'] },
    params: ofResource,
    // Not every client can send a body with DELETE.
    query: z.strictObject({ epoch: epoch.optional() }),
    body: releaseRequest,
    bodyOptional: true,
    answers: nothing,
  },
  transferLease: {
    summary: 'Hands a lease to a holder that waits for it, ahead of the others.',
    http: 'POST /v1/leases/{resource}/transfer',
    rpc: 'Leases/Transfer',
    client: { byHand: 'leases.transfer' },
    repeatable: true,
    needs: ['leases:write'],
    audit: { action: 'leases.transfer', fields: ['resource', 'epoch', 'to'] },
    params: ofResource,
    body: leaseTransferRequest,
    answers: answer('The lease of the new holder.', lease),
  },
  getWriter: {
    summary: 'The node that is the writer.',
    guide: 'concepts/shards.md#the-writer',
    http: 'GET /v1/cluster/writer',
    rpc: 'Cluster/GetWriter',
    client: 'cluster.writer',
    needs: seesCluster,
    topology: true,
    answers: answer('The writer.', clusterWriter),
  },
  moveWriter: {
    summary: 'Makes another node the writer. After a 504, the request is withdrawn.',
    http: 'POST /v1/cluster/writer/move',
    rpc: 'Cluster/MoveWriter',
    client: { byHand: 'cluster.moveWriter' },
    needs: ['cluster:admin'],
    topology: true,
    stream: true,
    audit: { action: 'writer.move', fields: ['to'] },
    body: z.strictObject({ to: nodeAddress.shape.name, timeoutMs: waitTimeout }).meta({ id: 'WriterMove' }),
    answers: answer('The node is the open writer.', clusterWriter),
  },
  setWriterOrder: {
    summary: 'Names the nodes that are preferred when the writer fails. The writer does not move.',
    http: 'PUT /v1/cluster/writer/order',
    rpc: 'Cluster/SetWriterOrder',
    client: 'cluster.setWriterOrder',
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'writer.order', fields: ['order'] },
    body: z
      .strictObject({
        order: z
          .array(nodeAddress.shape.name)
          .max(64)
          .default([])
          .describe('The other nodes follow, the oldest first.'),
      })
      .meta({ id: 'WriterOrder' }),
    answers: answer('The writer.', clusterWriter),
  },
  setWriterFailover: {
    summary: 'Chooses whether the writer moves or waits when its node cannot be reached.',
    guide: 'guides/failover.md#move-or-wait',
    http: 'PUT /v1/cluster/writer/failover',
    rpc: 'Cluster/SetWriterFailover',
    client: 'cluster.setWriterFailover',
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'writer.failover', fields: ['failover'] },
    body: z.strictObject({ failover: failoverMode }).meta({ id: 'WriterFailover' }),
    answers: answer('The writer.', clusterWriter),
  },
  listLateTransactions: {
    summary: 'The transactions of failed writers that arrived after the next writer had opened.',
    guide: 'guides/failover.md#late-transactions',
    http: 'GET /v1/cluster/writer/late',
    rpc: 'Cluster/ListLateTransactions',
    client: 'cluster.lateTransactions',
    needs: seesCluster,
    topology: true,
    query: z.strictObject(pageQuery).meta({ id: 'LateTransactionQuery' }),
    answers: answer('For each old writer, in the order of their commits.', latePage),
  },
  getLateTransaction: {
    summary: 'A late transaction with its rows, and what has become of each.',
    http: 'GET /v1/cluster/writer/late/{id}',
    rpc: 'Cluster/GetLateTransaction',
    client: 'cluster.lateTransaction',
    needs: ['cluster:admin'],
    topology: true,
    params: z.object({ id: z.string() }),
    query: z.strictObject(pageQuery).meta({ id: 'LateRowQuery' }),
    answers: answer('The transaction, with a page of its rows.', inspectedLateTransaction),
  },
  dismissLateTransactions: {
    summary:
      'Deletes the records of late transactions, so that health no longer reports them. No row changes.',
    http: 'POST /v1/cluster/writer/late/dismiss',
    rpc: 'Cluster/DismissLateTransactions',
    client: 'cluster.dismissLateTransactions',
    needs: ['cluster:admin'],
    topology: true,
    audit: { action: 'writer.dismiss', fields: ['through'] },
    body: z
      .strictObject({
        through: filters.text
          .optional()
          .describe(
            'Only this transaction, and the earlier ones of its node. Default: all, also the unknown ones.',
          ),
      })
      .meta({ id: 'LateDismissal' }),
    answers: answer('The late transactions that are left.', latePage),
  },
  listWriters: {
    summary: 'The node that writes each shard of a leased collection.',
    guide: 'reference/api.md#writers',
    http: 'GET /v1/cluster/writers/{collection}',
    rpc: 'Cluster/ListWriters',
    client: { itemsOf: 'cluster.writers' },
    needs: [...seesCluster, 'vectors:read', 'vectors:write'],
    on: 'collection',
    topology: true,
    params: inCollection,
    answers: answer('In the order of the shards.', writers),
  },
  transferWriters: {
    summary:
      'Lets another node write shards of a collection with a replication factor. After a 504, the choice stays.',
    http: 'POST /v1/cluster/writers/{collection}/transfer',
    rpc: 'Cluster/TransferWriters',
    client: { byHand: 'cluster.transferWriters' },
    needs: ['cluster:admin'],
    topology: true,
    stream: true,
    audit: { action: 'writers.transfer', fields: ['collection', 'to'] },
    params: inCollection,
    body: writerTransferRequest.meta({ id: 'WriterTransfer' }),
    answers: answer('The node writes the shards. If `to` is null, the answer does not wait.', writers),
  },
});
