/**
 * The job `ddl` runs one statement on the table of one collection, on all nodes. Each table has one history of changes:
 * the log of schema changes if its schema is replicated (logged.pg.ts), and otherwise the topology (alter.pg.ts).
 */
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { JobHandle, JobWork } from '../../jobs/job.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { collectionNamed, schemaChangesOf, type DecidedCollection } from '../../cluster/topology/index.ts';
import { newestTopology } from '../../cluster/control/index.pg.ts';
import { reconcileIndexes } from '../indexes/reconcile.pg.ts';
import type { WantedIndex } from '../indexes/wanted.ts';
import { alterOnAll, hasStatement } from './alter.pg.ts';
import { checkDdl, findIndex } from './check.pg.ts';
import type { DdlJob } from './ddl-job.ts';
import { changeIndexes } from './index-job.pg.ts';
import { runAsMigration } from './logged.pg.ts';
import { parseDdl, sqlOf, type DdlStatement } from './statement.ts';
import { type Place, waitForOthers, withCurrentNodes, type OpenNode } from './nodes.pg.ts';

export const ddlWork: JobWork<DdlJob> = async (job, { nodes }) => {
  const { collection: name, statement: asked, by } = job.arguments;
  const statement = await parseDdl(asked);
  const result = { collection: name, statement: asked, nodes: nodes.map((node) => node.name) };
  const topology = await newestTopology(nodes);
  const decided = collectionNamed(topology, name);
  // The cluster has already decided the statement in an earlier run of this job. Nodes that the run did not reach run
  // the statement by themselves.
  if (hasStatement(decided, job.id)) return result;
  const [changes, live] = [schemaChangesOf(topology), decided.live?.table];
  // If the topology lacks the collection, a migration may have just created its table. Such a collection exists on the
  // nodes before the topology records it.
  if (changes !== null && (live === undefined || (live.attached && changes.schemas.includes(live.schema)))) {
    await runAsMigration({ job, nodes, schemaNode: changes.node, statement });
    return result;
  }
  const run = async (place: Place): Promise<void> => {
    const { open } = place;
    const collection = await collectionOn(open, decided);
    switch (statement.kind) {
      case 'alter': {
        // The table may have changed since the request, so check again.
        await awaitAll(open.map(({ client }) => checkDdl(client, { collection: name, statement: asked })));
        const table = tableNameOf(collection.table);
        const { additive } = statement;
        return alterOnAll(place, {
          job,
          by,
          nodes,
          collection: name,
          statement: sqlOf(statement, table),
          table: quoteTable(table),
          additive,
          admitsUsers: statement.onlyValidates,
        });
      }
      case 'create-index':
      case 'drop-index':
        await indexOnAll(open, job, collection, statement);
        return waitForOthers(nodes, open);
    }
  };
  await withCurrentNodes({ nodes, decided, signal: job.signal }, run);
  return result;
};

async function collectionOn(open: readonly OpenNode[], { name }: DecidedCollection): Promise<CollectionRow> {
  const collection = await readCollection(open[0]!.client, name);
  if (collection === null) throw new PgquorumError('collection_not_found', `collection ${name}`);
  return collection;
}

/** Creates or drops an index on one node after the other, so that only one node is busy at a time. */
async function indexOnAll(
  open: readonly OpenNode[],
  job: JobHandle<DdlJob>,
  collection: CollectionRow,
  statement: Exclude<DdlStatement, { kind: 'alter' }>,
): Promise<void> {
  const isCreate = statement.kind === 'create-index';
  const wanted: WantedIndex = isCreate
    ? { kind: 'present', name: statement.index, statement: sqlOf(statement, tableNameOf(collection.table)) }
    : { kind: 'absent', name: statement.index.name };
  const begun = new Set(job.checkpoint?.begun);
  const progress = (done: number) => ({ done, total: open.length, unit: 'nodes' as const });
  for (const [at, one] of open.entries()) {
    const { name, client, node } = one;
    const before = open
      .slice(0, at)
      .map((other) => other.name)
      .join(', ');
    const note = at === 0 ? '' : `; ${isCreate ? 'the index exists' : 'it was dropped'} on ${before}`;
    const found = await findIndex(client, collection, wanted.name);
    if (
      isCreate &&
      found !== null &&
      !begun.has(name) &&
      !(statement.ifNotExists && found.ours && found.valid)
    )
      throw new PgquorumError('ddl_failed', `${name} already has an index ${wanted.name}${note}`);
    if (!isCreate && found?.ours === false)
      throw new PgquorumError(
        'ddl_failed',
        `${name}: index ${wanted.name} does not belong to the table of the collection, or belongs to a constraint`,
      );
    await changeIndexes(one, collection.name, note, async () => {
      begun.add(name);
      await job.report(progress(at), { begun: [...begun] });
      await reconcileIndexes(client, tableNameOf(collection.table), [wanted], {
        monitor: { node: node.address, onProgress: (share) => job.report(progress(at + share)) },
      });
    });
  }
  await job.report(progress(open.length), { begun: [...begun] });
}
