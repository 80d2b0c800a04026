/** The request to attach a table. Pure. */
import { z } from 'zod';
import { invalid, notSupported } from '../../platform/requests/fields.ts';
import {
  conflictRules,
  conflictRulesSchema,
  type ConflictRules,
  type Strategy,
} from '../../tables/conflict-rules.ts';
import { metricSchema, type Metric } from '../../tables/definition.ts';
import type { TableName } from '../../postgres/identifier.ts';

export interface AttachRequest {
  readonly table: TableName;
  readonly updatedAtColumn: string | null;
  /** Undefined: the first column with vectors. */
  readonly embedding: string | undefined;
  readonly metadata: string | undefined;
  readonly metric: Metric | undefined;
  readonly tenant?: { readonly column: string } | undefined;
  readonly shards: number;
  /** Set if the caller has named no number of shards. A small table then gets fewer. */
  readonly hasDefaultShards?: true;
  readonly conflicts: ConflictRules;
  readonly allow: Allowed;
  /** Which rows stay if nodes have different ones. Null: refuse to attach the table in that case. */
  readonly merge: Merge | null;
  readonly dryRun: boolean;
  /** Set if the whole schema of the table is being attached. */
  readonly withSchema?: true;
}

/**
 * - `all`: keep all rows. If several nodes have a row for one key, the later row wins.
 * - `only`: keep the rows of one node, and make the tables of all other nodes the same.
 */
export type Merge = { readonly kind: 'all' } | { readonly kind: 'only'; readonly node: string };

/** Risky features of a table. Attach refuses a table that has them, unless the caller allows them. */
export interface Allowed {
  readonly uniqueConstraints: boolean;
  readonly sequences: boolean;
  /** Names of triggers, and of foreign keys with actions, that may run while replication applies changes. */
  readonly triggers: readonly string[];
}

export const attachRequest = z.strictObject({
  table: z.string(),
  updatedAtColumn: z.string().min(1).optional(),
  embedding: z.string().min(1).optional(),
  metadata: z.string().min(1).optional(),
  metric: metricSchema.optional(),
  tenant: z
    .strictObject({ column: z.string().min(1) })
    .meta({
      id: 'TenantColumn',
      description:
        'Each row belongs to the tenant in this column. It must be the first column of the primary key.',
    })
    .optional(),
  shards: z.number().int().min(1).max(4096).optional(),
  conflicts: conflictRulesSchema.optional(),
  merge: z
    .string()
    .regex(/^(all|only:[a-z][a-z0-9_-]{0,31})$/, 'must be all or only:<node>')
    .optional()
    .describe(
      'What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the rows of all ' +
        'other nodes.',
    ),
  dryRun: z.boolean().optional().describe('Reports what the request would do, and changes nothing.'),
  allow: z
    .strictObject({
      uniqueConstraints: z.boolean().default(false),
      sequences: z.boolean().default(false),
      triggers: z.array(z.string()).default([]),
    })
    .optional(),
});

export function parseAttach(
  value: z.output<typeof attachRequest>,
  defaults: { readonly shards: number; readonly strategy: Strategy },
): AttachRequest {
  const conflicts = conflictRules(
    value.conflicts,
    defaults.strategy === 'vector-clock' ? 'vector-clock' : 'lww',
  );
  checkAttachedRules(conflicts);
  return {
    table: parseTableName(value.table),
    updatedAtColumn: value.updatedAtColumn ?? null,
    embedding: value.embedding,
    metadata: value.metadata,
    metric: value.metric,
    tenant: value.tenant,
    shards: value.shards ?? defaults.shards,
    ...(value.shards === undefined && { hasDefaultShards: true }),
    conflicts,
    merge: mergeOf(value.merge),
    dryRun: value.dryRun ?? false,
    allow: value.allow ?? { uniqueConstraints: false, sequences: false, triggers: [] },
  };
}

function mergeOf(text: string | undefined): Merge | null {
  if (text === undefined) return null;
  return text === 'all' ? { kind: 'all' } : { kind: 'only', node: text.slice('only:'.length) };
}

export const detachWaitMsDefault = 20_000;

export const detachRequest = z.strictObject({
  losers: z
    .string()
    .optional()
    .describe('schema.table: a table that each node creates for the losing rows of open conflicts.'),
  waitMs: z
    .int()
    .min(0)
    .max(600_000)
    .optional()
    .describe(`How long to wait for changes that are on their way. Default: ${detachWaitMsDefault}.`),
  force: z
    .boolean()
    .optional()
    .describe('Detaches after that wait even if the nodes differ. Each node keeps the rows that it has.'),
});

export interface DetachRequest {
  /** A table that is created on each node for the losing rows of open conflicts. */
  readonly losers: TableName | null;
  readonly waitMs: number;
  readonly force: boolean;
}

export function parseDetach(request: z.output<typeof detachRequest>): DetachRequest {
  const { losers, waitMs = detachWaitMsDefault, force = false } = request;
  return { losers: losers === undefined ? null : parseTableName(losers, 'losers'), waitMs, force };
}

/** CRDT fields and resolvers are only for collections that pgquorum has created. */
export function checkAttachedRules({ strategy }: ConflictRules): void {
  if (strategy !== 'lww' && strategy !== 'vector-clock')
    throw notSupported(
      'conflicts.strategy',
      `an attached table needs the strategy lww or vector-clock, not ${strategy}`,
    );
}

/** Parses `schema.table`. As in SQL, each part becomes lower case unless it is in double quotes. */
export function parseTableName(text: string, field = 'table'): TableName {
  const part = String.raw`"(?:[^"\0]|"")+"|[^\s".\0]+`;
  const [, schema, name] = new RegExp(`^(?:(${part})\\.)(${part})$`).exec(text) ?? [];
  if (schema === undefined || name === undefined)
    throw invalid(
      `${field}: must be "schema.table"; put names that are not plain lower case in double quotes`,
    );
  return { schema: unquoted(schema), name: unquoted(name) };
}

const unquoted = (part: string): string =>
  part.startsWith('"') ? part.slice(1, -1).replaceAll('""', '"') : part.toLowerCase();
