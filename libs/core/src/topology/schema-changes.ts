/** The setting that says for which schemas DDL is replicated, and which node may run DDL now. Pure. */
import { writerSetting } from '../tables/writers.ts';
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

/**
 * A failover of the writer has taken the role from this node. Its changes after `number` are late. Each change names
 * the revision of the setting under which it was made, and those of later schema nodes have `revision` or more.
 */
export interface SchemaCut {
  readonly node: string;
  readonly number: number;
  readonly revision: number;
}

/** They are kept in the setting of the writer, because they outlast this one. */
export const schemaCutsOf = ({ settings }: Pick<Topology, 'settings'>): readonly SchemaCut[] =>
  (settings.get(writerSetting)?.value as { schemaCuts: readonly SchemaCut[] } | undefined)?.schemaCuts ?? [];

/** The schemas that a schema change has created or dropped, and whether each name is replicated afterwards. */
export type MadeSchemas = Readonly<Record<string, boolean>>;

export const schemasAfter = (before: readonly string[], made: MadeSchemas): string[] =>
  [...new Set([...before, ...Object.keys(made)])].filter((name) => made[name] !== false).toSorted();

/** Null if schema changes are not replicated. */
export const schemaChangesOf = ({ settings }: Pick<Topology, 'settings'>): SchemaChanges | null =>
  (settings.get(schemaChangesSetting)?.value as SchemaChanges | null | undefined) ?? null;

export const schemaChangesRevision = ({ settings }: Pick<Topology, 'settings'>): number =>
  settings.get(schemaChangesSetting)?.revision ?? 0;
