/** Other folders import schema/ through this file. These parts talk to servers. */
export { proposeOwnState, reconcileNode, runNodeReconciler } from './reconcile-node.pg.ts';

export { attachWork } from './attach/attach-job.pg.ts';
export {
  attachCollection,
  lockOutWriters,
  previewAttach,
  type AttachOutcome,
  type AttachPreview,
} from './attach/attach.pg.ts';
export { detachCollection } from './attach/detach.pg.ts';
export { Drain, refusing, type DrainReason, type Refusal } from './attach/drain.pg.ts';

export { migrationRoleIn, whyNoSchemaChanges } from './changes/place.pg.ts';
export { isAlteredByMigrations, runAsMigration } from './changes/own-migration.pg.ts';
export { serveSchemaAsks } from './changes/asks.pg.ts';
export { fetchSchemaRole, settleSchemaNode } from './changes/role.pg.ts';
export { whileQuiesced, type QuiesceOptions } from './changes/quiesce.pg.ts';
export {
  readSchemaChanges,
  replicatePublic,
  replicateSchema,
  stopSchemaChanges,
  type SchemaChangesView,
} from './changes/switch.pg.ts';

export {
  changeCollection,
  confirmEmbedders,
  changing,
  createCollection,
  dropCollection,
  type ChangeOptions,
  type CollectionRequest,
  type CreateOptions,
  type DefinitionCheck,
} from './create/change.pg.ts';
export { recoverEmbedders } from './create/restored-embedders.pg.ts';
export { dropLoaded, markLoaded, readLoaded } from './create/loaded.pg.ts';
export { readReconciled, reconcileCollection, takesCollections } from './create/reconcile-collection.pg.ts';

export { indexJob, indexWork, type IndexArguments } from './ddl/index-job.pg.ts';
export { failedOn, waitForOthers, withCurrentNodes, withNodes, type OpenNode } from './ddl/nodes.pg.ts';

export { runIndexBuilds } from './indexes/builds.pg.ts';
export { deferredIndexes } from './indexes/deferred.pg.ts';
export { hasNextEdition, readIndexProgress } from './indexes/progress.pg.ts';
export { runIndexer } from './indexes/indexer.pg.ts';
export { plainSearchesSql, PlainSearchWatch } from './indexes/plain-searches.pg.ts';
export { reconcileIndexes, type ReconcileOptions } from './indexes/reconcile.pg.ts';

export { correctSequences } from './tables/correct-sequences.pg.ts';
export { checkEmbedder } from './tables/embedder.pg.ts';
export { inspectTable, missingHere } from './tables/inspect-table.pg.ts';
export { giveRights } from './tables/object-rights.pg.ts';
export { countOpen, keepLosers } from './tables/losers-table.pg.ts';
export {
  additionsOf,
  createAddition,
  runAll,
  tryTables,
  vectorIndexesOf,
  type Addition,
} from './tables/own-tables.pg.ts';

export { attachSchemaWork } from './whole/job.pg.ts';
export { declareLocal, watchLocalTables } from './whole/local-tables.pg.ts';
export { createMissing, findLack, readDatabases, sessionsOn } from './whole/objects.pg.ts';
export { previewSchemas } from './whole/plan.pg.ts';
export { planSequences, separateSequences } from './whole/sequences.pg.ts';
