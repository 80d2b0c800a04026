/** The setting that says in which schemas the changes are replicated, and on which node they are made. Pure. */
import type { Topology } from './topology.ts';

export const schemaChangesSetting = 'schema-changes';

export interface SchemaChanges {
  readonly schemas: readonly string[];
  /** The schema node. Null while the role moves to another node. */
  readonly node: string | null;
  /** While the role moves: the node that had it. */
  readonly from?: string;
}

/** The schemas that a schema change has created (true) or dropped (false). */
export type MadeSchemas = Readonly<Record<string, boolean>>;

export const schemasAfter = (before: readonly string[], made: MadeSchemas): string[] =>
  [...new Set([...before, ...Object.keys(made)])].filter((name) => made[name] !== false).toSorted();

/** Null if they are not replicated. */
export const schemaChangesOf = ({ settings }: Pick<Topology, 'settings'>): SchemaChanges | null =>
  (settings.get(schemaChangesSetting)?.value as SchemaChanges | null | undefined) ?? null;

export const schemaChangesRevision = ({ settings }: Pick<Topology, 'settings'>): number =>
  settings.get(schemaChangesSetting)?.revision ?? 0;
