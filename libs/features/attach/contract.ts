/** The operations that attach existing tables and whole schemas, and that detach them. */
import { z } from 'zod';
import { schemaRequest, tableActions, type SchemaPlan } from './schema/request.ts';
import { operations, type InputOf, type ResultOf } from '#api/operation.ts';
import { accepted, answer, briefJob, named, nothing, shows } from '#api/schemas.ts';
import { attachRequest, detachRequest } from '#core/ddl/index.ts';
import { wire } from '#api/wire.ts';
import { unlessEmpty } from '#api/operations/collections.ts';
import type { AttachPreview } from './table/attach.pg.ts';

const plannedTable = z
  .object({
    table: z.string(),
    action: z.enum(tableActions),
    collection: z.string().nullable(),
    rows: z.int().nullable().describe('The estimate of Postgres, if it has one.'),
    created: z.array(z.string()).describe('The nodes on which the table is created.'),
    notes: z.array(z.string()).describe('Why the table stays local, or what it has beside its key.'),
    fixes: z.array(z.string()).describe('The statements that `fix` runs.'),
  })
  .meta({ id: 'PlannedTable' });

const plannedNode = z
  .object({
    node: z.string(),
    creates: z.array(z.object({ kind: z.string(), count: z.int() }).meta({ id: 'PlannedObjects' })),
    script: z.string().nullable().describe('For psql. A superuser must run it before the job can start.'),
  })
  .meta({ id: 'PlannedNode' });

const refusal = z
  .object({
    node: z.string().nullable().describe('Null if the reason concerns all nodes.'),
    reason: z.string(),
    wayOut: z.string(),
  })
  .meta({ id: 'PlanRefusal' });

const plan = shows<SchemaPlan>()(
  z
    .object({
      from: z.string().describe('The node whose objects the others get.'),
      tables: z.array(plannedTable),
      nodes: z.array(plannedNode),
      refusals: z.array(refusal).describe('The job starts only if there is none, and no script.'),
      notes: z.array(z.string()),
    })
    .meta({ id: 'SchemaPlan' }),
);

// Needs `cluster:admin`, because attaching creates functions and grants on the nodes, and the plan shows the names of
// database roles.
const shared = {
  guide: 'guides/attaching.md#a-whole-database',
  needs: ['cluster:admin'],
  body: schemaRequest.meta({ id: 'SchemaRequest' }),
} as const;

const schemaOperations = operations('collections', {
  planSchemas: {
    summary: 'What attaching these schemas would do to each table, and what is in the way. Changes nothing.',
    http: 'POST /v1/attach/plan',
    rpc: 'Collections/PlanSchemas',
    client: 'collections.planSchemas',
    ...shared,
    repeatable: true,
    audit: { action: 'collections.plan-schemas', fields: ['schemas'] },
    answers: answer('The plan.', plan),
  },
  attachSchemas: {
    summary: 'Makes all tables of these schemas collections. Other nodes get the objects that they lack.',
    http: 'POST /v1/attach',
    rpc: 'Collections/AttachSchemas',
    client: 'collections.attachSchemas',
    ...shared,
    audit: { action: 'collections.attach-schemas', fields: ['schemas', 'tables', 'merge', 'fix'] },
    answers: accepted,
  },
  declareLocal: {
    summary:
      'Declares that each node may have its own rows in these tables, so that health does not report them.',
    guide: 'guides/attaching.md#tables-that-are-not-replicated',
    http: 'POST /v1/local-tables',
    rpc: 'Collections/DeclareLocal',
    client: 'collections.declareLocal',
    needs: ['cluster:admin'],
    repeatable: true,
    audit: { action: 'collections.declare-local', fields: ['tables', 'undo'] },
    body: z
      .strictObject({
        tables: z
          .array(z.string().max(300))
          .min(1)
          .max(1000)
          .describe('schema.table: tables or materialized views.'),
        undo: z.boolean().optional().describe('Takes the declaration back.'),
      })
      .meta({ id: 'LocalTablesRequest' }),
    answers: nothing,
  },
});

export const attachedTable = z
  .object({
    job: briefJob,
    created: z.array(z.string()).describe('Nodes on which the table was created.'),
    warnings: z.array(z.string()),
  })
  .meta({ id: 'AttachedTable' });

export const attachPreview = shows<AttachPreview>()(
  z
    .object({
      created: z.array(z.string()),
      warnings: z.array(z.string()),
      rows: z
        .object({
          nodes: z.array(
            z.object({
              node: z.string(),
              rows: z.int(),
              onlyHere: z.int().describe('Number of rows that only this node has.'),
              wins: z.int().describe('Number of different rows for which the row of this node would win.'),
            }),
          ),
          shared: z.int().describe('Number of keys that several nodes have.'),
          differing: z.int().describe('How many of these have different rows.'),
          samples: z.array(z.object({ key: z.string(), nodes: z.array(z.string()), winner: z.string() })),
        })
        .nullable(),
    })
    .meta({ id: 'AttachPreview' }),
);

wire(detachRequest.shape.losers, { read: unlessEmpty });

const tableOperations = operations('collections', {
  attachTable: {
    summary: 'Makes an existing table a collection. A job copies its rows to all nodes.',
    guide: 'guides/attaching.md#existing-tables',
    http: 'POST /v1/collections/{name}/attach',
    rpc: 'Collections/Attach',
    client: { byHand: 'collections.attach' },
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.attach', fields: ['name'] },
    params: named,
    body: attachRequest.meta({ id: 'AttachRequest' }),
    answers: {
      200: { description: 'With dryRun: what the request would do.', schema: attachPreview },
      202: {
        description: 'The table is now a collection. A job copies its rows to all nodes.',
        schema: attachedTable,
      },
    },
  },
  detachTable: {
    summary:
      'Detaches a table once all nodes have the same rows. First resolve open conflicts, or name a table for losers.',
    http: 'POST /v1/collections/{name}/detach',
    rpc: 'Collections/Detach',
    client: { byHand: 'collections.detach' },
    needs: ['collections:admin'],
    on: 'name',
    audit: { action: 'collections.detach', fields: ['name'] },
    params: named,
    body: detachRequest.meta({ id: 'DetachRequest' }),
    bodyOptional: true,
    answers: nothing,
  },
});

export const api = { ...tableOperations, ...schemaOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
