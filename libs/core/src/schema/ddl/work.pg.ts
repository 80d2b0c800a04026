/** The job `ddl` runs one statement on the table of one collection, on all nodes. */
import { readCollection, type CollectionRow } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { JobWork } from '../../jobs/job.ts';
import { collectionNamed, type DecidedCollection } from '../../cluster/topology/topology.ts';
import { newestTopology } from '../../cluster/control/store.pg.ts';
import { alterOnAll, hasStatement } from './alter.pg.ts';
import { checkDdl, fullName } from './check.pg.ts';
import { createIndexOnAll, dropIndexOnAll } from './index.pg.ts';
import type { DdlJob } from './ddl-job.ts';
import { alterSql, parseDdl } from './statement.ts';
import { type Place, waitForOthers, withCurrentNodes, type OpenNode } from './nodes.pg.ts';

export const ddlWork: JobWork<DdlJob> = async (job, { nodes }) => {
  const { collection: name, statement: asked, by } = job.arguments;
  const statement = parseDdl(asked);
  const result = { collection: name, statement: asked, nodes: nodes.map((node) => node.name) };
  const decided = collectionNamed(await newestTopology(nodes), name);
  // An earlier run got this far. Nodes that it did not reach run the statement by themselves.
  if (hasStatement(decided, job.id)) return result;
  const run = async (place: Place): Promise<void> => {
    const { open } = place;
    const collection = await collectionOn(open, decided);
    switch (statement.kind) {
      case 'alter': {
        // The table may have changed since the request, so check again.
        for (const { client } of open) await checkDdl(client, { collection: name, statement: asked });
        const table = fullName(collection);
        const { additive } = statement;
        return alterOnAll(place, {
          job,
          by,
          nodes,
          collection: name,
          statement: alterSql(statement, table),
          table,
          additive,
        });
      }
      case 'create-index':
        await createIndexOnAll(open, { job, collection, statement });
        return waitForOthers(nodes, open);
      case 'drop-index':
        await dropIndexOnAll(open, { job, collection, index: statement.index.name });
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
