/** The declarations of the operations: docs/internals/operations.md. */
import { operations, type ResultOf } from '#api/operation.ts';
import { accepted } from '#api/schemas.ts';

export const api = operations('sample', {
  countLargeObjects: {
    summary: 'Starts a job that counts the large objects of each node.',
    http: 'POST /v1/large-objects/count',
    // Nothing is generated for the sample. In a real feature, name the methods for gRPC and for the clients here, such
    // as `rpc: 'Cluster/CountLargeObjects'` and `client: 'cluster.countLargeObjects'`.
    client: null,
    needs: ['cluster:admin'],
    audit: { action: 'large-objects.count', fields: [] },
    answers: accepted,
  },
});

export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
