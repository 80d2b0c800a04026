/** The setting that says for which schemas DDL is replicated, and which node may run DDL now. Pure. */
import type { Topology } from './topology.ts';

export const schemaChangesSetting = 'schema-changes';

export interface SchemaChanges {
  readonly schemas: readonly string[];
  /** The schema node, which alone may run DDL. Null while this role moves to another node. */
  readonly node: string | null;
  /** The previous schema node. Set while the role moves to another node. */
  readonly from?: string;
}

/** The node that has the role, or had it last. */
export const lastSchemaNode = (changes: SchemaChanges | null | undefined): string | undefined =>
  changes?.node ?? changes?.from;

/** The schemas that a schema change has created or dropped, and whether each name is replicated afterwards. */
export type MadeSchemas = Readonly<Record<string, boolean>>;

export const schemasAfter = (before: readonly string[], made: MadeSchemas): string[] =>
  [...new Set([...before, ...Object.keys(made)])].filter((name) => made[name] !== false).toSorted();

/** Null if schema changes are not replicated. */
export const schemaChangesOf = ({ settings }: Pick<Topology, 'settings'>): SchemaChanges | null =>
  (settings.get(schemaChangesSetting)?.value as SchemaChanges | null | undefined) ?? null;

export const schemaChangesRevision = ({ settings }: Pick<Topology, 'settings'>): number =>
  settings.get(schemaChangesSetting)?.revision ?? 0;
