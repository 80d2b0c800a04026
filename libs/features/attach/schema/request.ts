/** The request to attach whole schemas, its plan, and its job. Pure. */
import { z } from 'zod';
import type { Strategy } from '#core/tables/conflict-rules.ts';
import { defineJob } from '#core/jobs/job.ts';
import type { Progress } from '../table/attach-progress.ts';
import { attachRequest, type Refusal } from '#core/ddl/index.ts';

export const schemaRequest = z.strictObject({
  schemas: z.array(z.string().min(1)).min(1).describe('Their names as the catalog has them, without quotes.'),
  tables: z
    .array(z.string())
    .min(1)
    .optional()
    .describe(
      'schema.table: attaches only these local tables of attached schemas, also if they are declared local.',
    ),
  exclude: z
    .array(z.string())
    .optional()
    .describe('schema.table: tables that are declared local. The other nodes get them without rows.'),
  from: z
    .string()
    .optional()
    .describe('The node whose objects the others get. Default: the one with the most tables.'),
  merge: attachRequest.shape.merge,
  fix: z
    .boolean()
    .optional()
    .describe(
      'Gives each node its own numbers of the sequences, and runs the statements that the plan offers.',
    ),
  allowTriggers: z
    .array(z.string())
    .optional()
    .describe('Triggers that may run again for replicated rows, if the role cannot switch them off.'),
});
export type SchemaRequest = z.output<typeof schemaRequest>;

/** The defaults for the collections that the request creates. */
export interface CollectionDefaults {
  readonly shards: number;
  readonly strategy: Strategy;
}

export const tableActions = ['attach', 'attached', 'local', 'refused'] as const;

export interface PlannedTable {
  readonly table: string;
  readonly action: (typeof tableActions)[number];
  readonly collection: string | null;
  /** The estimate of Postgres. Null if it has none. */
  readonly rows: number | null;
  /** The nodes on which the table is created. */
  readonly created: readonly string[];
  readonly notes: readonly string[];
  /** The statements that `fix` runs. */
  readonly fixes: readonly string[];
}

export interface PlannedNode {
  readonly node: string;
  readonly creates: readonly { readonly kind: string; readonly count: number }[];
  /** A script for psql. A superuser must run it before the job can start. */
  readonly script: string | null;
}

export interface SchemaPlan {
  readonly from: string;
  readonly tables: readonly PlannedTable[];
  readonly nodes: readonly PlannedNode[];
  readonly refusals: readonly Refusal[];
  /** Notes for the user, such as how constraints and triggers behave when several nodes take writes. */
  readonly notes: readonly string[];
}

export const isReady = ({ refusals, nodes }: Pick<SchemaPlan, 'refusals' | 'nodes'>): boolean =>
  refusals.length === 0 && nodes.every(({ script }) => script === null);

/** The checkpoint of the job. It is first stored when all tables are collections. */
export interface Copying {
  /**
   * The collections whose rows must be copied. They are copied tier by tier, so that referenced tables come before the
   * tables that refer to them.
   */
  readonly tiers: readonly (readonly string[])[];
  readonly places: Readonly<Record<string, Progress | 'done'>>;
  readonly result: AttachSchemaJob['result'];
  /** Set if schema changes are to be replicated afterwards. */
  readonly schemaNode: string | null;
}

export interface AttachSchemaJob {
  readonly arguments: SchemaRequest & {
    readonly defaults: CollectionDefaults;
    readonly by?: string | undefined;
  };
  readonly unit: 'tables';
  readonly checkpoint: Copying;
  readonly result: {
    readonly collections: number;
    readonly local: readonly string[];
    readonly conflicts: number;
  };
}
export const attachSchemaJob = defineJob<AttachSchemaJob>({ kind: 'attach-schema', unit: 'tables' });
