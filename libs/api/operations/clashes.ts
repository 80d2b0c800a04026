/** Clashes: two rows that different nodes accepted, and that have the same value in a unique column. */
import { z } from 'zod';
import type { ClashList, InspectedClash, ResolvedClash } from '#core/conflicts/index.pg.ts';
import type { Clash } from '#core/replication/index.ts';
import { operations } from '../operation.ts';
import { answer, filters, shows, time } from '../schemas.ts';
import { wire } from '../wire.ts';

const clashFields = {
  id: z.string(),
  collection: z.string(),
  index: z.string().describe('The unique index or constraint.'),
  keys: z.array(z.string()).describe('The keys of the two rows.'),
  since: time,
  problem: z.string().nullable().describe('Why `conflicts.clashes` of the collection has not resolved it.'),
};
const clash = shows<Clash>()(z.object(clashFields).meta({ id: 'Clash' }));
const clashList = shows<ClashList>()(
  z.object({ items: z.array(clash), unreachable: z.array(z.string()).optional() }).meta({ id: 'ClashList' }),
);
const clashingRow = z
  .object({
    key: z.string(),
    node: z.string().describe('A node that has the row.'),
    // gRPC sends the row as JSON, because a protobuf map cannot hold null values.
    row: wire(z.record(z.string(), z.string().nullable()).describe('The value of each column, as text.'), {
      field: 'rowJson',
      as: z.unknown(),
    }),
  })
  .meta({ id: 'ClashingRow' });
const inspectedClash = shows<InspectedClash>()(
  z
    .object({
      ...clashFields,
      rows: z.array(clashingRow).describe('The row whose last write is older comes first.'),
    })
    .meta({ id: 'InspectedClash' }),
);
const resolvedClash = shows<ResolvedClash>()(
  z
    .object({
      id: z.string(),
      collection: z.string(),
      kept: z.string(),
      deleted: z.string(),
      node: z.string().describe('The node that has written the result.'),
      conflicts: z.int().describe('Rows that are kept as open conflicts, including the deleted one.'),
      moved: z.int().describe('Rows that now refer to the row that stays.'),
    })
    .meta({ id: 'ResolvedClash' }),
);

const byId = z.object({ id: z.string().regex(/^[0-9a-f]{16}$/) });

// Needs `cluster:admin`, because resolving a clash may write rows of any collection.
const needs = ['cluster:admin'] as const;

export const clashOperations = operations('clashes', {
  listClashes: {
    summary: 'Pairs of rows with one unique value, oldest first. At most 1,000 from each node.',
    guide: 'guides/several-writers.md#clashes-of-unique-values-and-rows-without-a-parent',
    http: 'GET /v1/clashes',
    rpc: 'Replication/ListClashes',
    client: 'clashes.list',
    needs,
    query: z.strictObject({ collection: filters.collection.optional() }).meta({ id: 'ClashQuery' }),
    answers: answer('The clashes.', clashList),
  },
  getClash: {
    summary: 'A clash with both rows.',
    http: 'GET /v1/clashes/{id}',
    rpc: 'Replication/GetClash',
    client: 'clashes.get',
    needs,
    params: byId,
    answers: answer('The clash.', inspectedClash),
  },
  resolveClash: {
    summary: 'Keeps one row. The other one is deleted on all nodes, and kept as an open conflict.',
    guide: 'guides/several-writers.md#deciding',
    http: 'POST /v1/clashes/{id}/resolve',
    rpc: 'Replication/ResolveClash',
    client: 'clashes.resolve',
    needs,
    audit: { action: 'clashes.resolve', fields: ['id', 'merge'] },
    params: byId,
    body: z
      .strictObject({
        keep: filters.text.describe('The key of the row that stays.'),
        merge: z
          .boolean()
          .optional()
          .describe(
            'Rows that refer to the deleted row are not deleted with it, but refer to the one that stays.',
          ),
      })
      .meta({ id: 'ClashDecision' }),
    answers: answer('The result.', resolvedClash),
  },
});
