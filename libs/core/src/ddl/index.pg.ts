/** Other folders import ddl/ through this file. These parts talk to servers. */
export { proposeOwnState, reconcileNode, runNodeReconciler } from './reconcile-node.pg.ts';

export { serveSchemaAsks } from './changes/asks.pg.ts';
export { isAlteredByMigrations, runAsMigration } from './changes/own-migration.pg.ts';
export { hasScript, migrationRoleIn, whyNoSchemaChanges } from './changes/place.pg.ts';
export { whileQuiesced, type QuiesceOptions } from './changes/quiesce.pg.ts';
export { replaceSchemaNode, settleSchemaNode } from './changes/schema-node.pg.ts';
export {
  readSchemaChanges,
  replicatePublic,
  replicateSchema,
  stopSchemaChanges,
  type SchemaChangesView,
} from './changes/switch.pg.ts';

export {
  changeCollection,
  changing,
  confirmEmbedders,
  OpenChange,
  type CollectionRequest,
  type DefinitionCheck,
} from './create/change.pg.ts';
export { dropLoaded, markLoaded, readLoaded } from './create/loaded.pg.ts';
export {
  finishDetachSql,
  markReconciledSql,
  readReconciled,
  reconcileCollection,
  takesCollections,
} from './create/reconcile-collection.pg.ts';
export { recoverEmbedders } from './create/restored-embedders.pg.ts';

export { Aliases, type AliasView } from './directory/aliases.pg.ts';
export { CollectionDirectory } from './directory/directory.pg.ts';
export { sizesOf, statesOf } from './directory/sizes.pg.ts';

export { runAsOwners, type OwnedStatement } from './existing/as-owner.pg.ts';
export { changeDeclared, declareLocal, watchLocalTables } from './existing/local-tables.pg.ts';
export {
  createMissing,
  dumpTable,
  findLack,
  readDatabases,
  sessionsOn,
  tryMissing,
  type Creation,
  type DumpedTable,
  type Place,
} from './existing/objects.pg.ts';
export { planSequences, separateSequences, type SequencesOptions } from './existing/sequences.pg.ts';

export { runIndexBuilds } from './indexes/builds.pg.ts';
export {
  buildDeferredIfEmpty,
  buildDeferredIndexes,
  deferIndexes,
  deferredIndexes,
} from './indexes/deferred.pg.ts';
export { checkLarge, hasNextEdition, isWantedSql, readIndexProgress } from './indexes/progress.pg.ts';
export { reconcileIndexes, type ReconcileOptions } from './indexes/reconcile.pg.ts';

export { changeIndexes, indexJob, indexWork, type IndexArguments } from './jobs/index-job.pg.ts';
export { failedOn, waitForOthers, withCurrentNodes, withNodes, type OpenNode } from './jobs/nodes.pg.ts';

export { correctSequences } from './tables/correct-sequences.pg.ts';
export { checkEmbedder } from './tables/embedder.pg.ts';
export { inspectTable, missingHere } from './tables/inspect-table.pg.ts';
export { countOpen, keepLosers } from './tables/losers-table.pg.ts';
export { checkMerged } from './tables/merged-columns.pg.ts';
export { giveRights } from './tables/object-rights.pg.ts';
export {
  additionsOf,
  createAddition,
  runAll,
  tryTables,
  vectorIndexesOf,
  type Addition,
} from './tables/own-tables.pg.ts';
