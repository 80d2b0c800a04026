/**
 * Replicated DDL creates, renames and drops collections without a Raft decision: first in the client's transaction,
 * then on the other nodes in the order of the change log. The command in this file records these schema changes in the
 * topology afterwards. Pure.
 */
import type { CollectionDefinition, CollectionTable } from '../tables/definition.ts';
import {
  schemaChangesOf,
  schemaChangesRevision,
  schemaChangesSetting,
  schemasAfter,
  type MadeSchemas,
} from './schema-changes.ts';
import { collectionNamed, withEntry, type DecidedCollection, type Topology } from './topology.ts';

/** This setting has the number of the last schema change that is recorded in the topology. */
export const followedSetting = 'followed-schema-change';

export interface FollowCommand {
  readonly kind: 'follow-schema';
  /** Consecutive rows of pgquorum.schema_change. */
  readonly changes: readonly {
    readonly number: number;
    readonly schemas?: MadeSchemas | null;
    readonly collections: readonly {
      readonly name: string;
      readonly epoch: number;
      readonly live: { readonly table: CollectionTable; readonly definition: CollectionDefinition } | null;
    }[];
  }[];
}

export const followedNumber = ({ settings }: Topology): number =>
  (settings.get(followedSetting)?.value as number | undefined) ?? 0;

/** Records schema changes in the topology. Several nodes may propose the same change, but it is applied only once. */
export function followed(
  topology: Topology,
  { changes }: FollowCommand,
  { by, put }: { readonly by: string; readonly put: (to: Topology, one: DecidedCollection) => Topology },
): Topology {
  for (const { number, collections, schemas } of changes) {
    if (number !== followedNumber(topology) + 1) continue;
    for (const { name, epoch, live } of collections) {
      const before = collectionNamed(topology, name);
      const kept = before.epoch === epoch ? before.live : null;
      topology = put(topology, {
        name,
        epoch,
        revision: before.revision + 1,
        followed: { number, after: before.followed?.after ?? before.revision },
        live: live && { map: [], ...kept, table: live.table, definition: live.definition },
      });
    }
    let settings = withEntry(topology.settings, followedSetting, { value: number, revision: number, by });
    const replicated = schemaChangesOf(topology);
    if (replicated !== null && schemas) {
      const value = { ...replicated, schemas: schemasAfter(replicated.schemas, schemas) };
      settings = withEntry(settings, schemaChangesSetting, {
        value,
        revision: schemaChangesRevision(topology) + 1,
        by,
      });
    }
    topology = { ...topology, settings };
  }
  return topology;
}
