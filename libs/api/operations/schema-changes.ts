/** Schema changes: in which schemas they are replicated, and on which node they are made. */
import { z } from 'zod';
import type { SchemaChangesView } from '#core/ddl/index.pg.ts';
import { operations } from '../operation.ts';
import { answer, nodeName, nothing, seesCluster, shows } from '../schemas.ts';

const schemaChanges = shows<SchemaChangesView>()(
  z
    .object({
      schemas: z.array(z.string()).describe('Empty if schema changes are not replicated.'),
      node: z.string().nullable().describe('The schema node. Null if there is none.'),
      nodes: z
        .array(
          z
            .object({
              name: z.string(),
              migrationRole: z.string().nullable().describe('Null if the node lacks the event triggers.'),
              number: z.number().int().describe('The last schema change that has run on the node.'),
              isClosed: z.boolean().describe('Whether writers wait for a migration.'),
            })
            .meta({ id: 'SchemaChangesNode' }),
        )
        .describe('The nodes that answer.'),
    })
    .meta({ id: 'SchemaChanges' }),
);

const guide = 'guides/schema-changes.md#replicating-schema-changes';

export const schemaChangeOperations = operations('replication', {
  getSchemaChanges: {
    summary: 'The schemas whose changes are replicated, and how far each node is.',
    guide,
    http: 'GET /v1/schema-changes',
    rpc: 'Replication/GetSchemaChanges',
    client: 'replication.schemaChanges',
    needs: seesCluster,
    answers: answer('The schemas and the schema node.', schemaChanges),
  },
  replicateSchemaChanges: {
    summary: 'Replicates the changes of further schemas, or makes another node the schema node.',
    guide,
    http: 'POST /v1/schema-changes',
    rpc: 'Replication/ReplicateSchemaChanges',
    client: 'replication.replicateSchemaChanges',
    needs: ['cluster:admin'],
    repeatable: true,
    audit: { action: 'schema-changes.replicate', fields: ['schemas', 'node'] },
    body: z
      .strictObject({
        schemas: z.array(z.string().min(1).max(63)).max(100).optional().describe('The schemas to add.'),
        node: nodeName.optional().describe('Default: the present schema node, or the first node.'),
      })
      .meta({ id: 'SchemaChangesRequest' }),
    answers: answer('The schemas and the schema node.', schemaChanges),
  },
  stopSchemaChanges: {
    summary: 'Stops replicating schema changes. The tables stay collections.',
    guide,
    http: 'DELETE /v1/schema-changes',
    rpc: 'Replication/StopSchemaChanges',
    client: 'replication.stopSchemaChanges',
    needs: ['cluster:admin'],
    repeatable: true,
    audit: { action: 'schema-changes.stop', fields: [] },
    answers: nothing,
  },
});
