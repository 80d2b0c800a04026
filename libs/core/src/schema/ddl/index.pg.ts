/** Runs `create index` and `drop index` on all nodes, one node after the other (collections/build-index.pg.ts). */
import { buildIndex } from '../../collections/build-index.pg.ts';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { JobHandle } from '../../jobs/job.ts';
import { quoteName } from '../../postgres/identifier.ts';
import { classifySqlState, isConnectionError, sqlStateOf } from '../../postgres/sqlstate.ts';
import { findIndex, fullName } from './check.pg.ts';
import type { DdlJob } from './ddl-job.ts';
import { failedOn, type OpenNode } from './nodes.pg.ts';
import { createIndexSql, type DdlStatement } from './statement.ts';

export async function createIndexOnAll(
  open: readonly OpenNode[],
  {
    job,
    collection,
    statement,
  }: {
    job: JobHandle<DdlJob>;
    collection: CollectionRow;
    statement: DdlStatement & { kind: 'create-index' };
  },
): Promise<void> {
  const begun = new Set(job.checkpoint?.begun);
  const table = fullName(collection);
  const { schema } = collection.table;
  const index = { table, schema, name: statement.index, statement: createIndexSql(statement, table) };
  for (const [at, { name: node, client }] of open.entries()) {
    const found = await findIndex(client, collection, statement.index);
    if (found !== null && !begun.has(node) && !(statement.ifNotExists && found.ours && found.valid))
      throw new PgquorumError(
        'ddl_failed',
        `${node} already has an index ${statement.index}${standing(open, at)}`,
      );
    begun.add(node);
    await job.report({ done: at, total: open.length, unit: 'nodes' }, { begun: [...begun] });
    await onNode(node, standing(open, at), () => buildIndex(client, index));
  }
  await job.report(
    { done: open.length, total: open.length, unit: 'nodes' },
    {
      begun: [...begun],
    },
  );
}

export async function dropIndexOnAll(
  open: readonly OpenNode[],
  { job, collection, index }: { job: JobHandle<DdlJob>; collection: CollectionRow; index: string },
): Promise<void> {
  for (const [at, { name: node, client }] of open.entries()) {
    await job.report({ done: at, total: open.length, unit: 'nodes' }, { dropped: at });
    const found = await findIndex(client, collection, index);
    if (found === null) continue;
    if (!found.ours)
      throw new PgquorumError(
        'ddl_failed',
        `${node}: index ${index} does not belong to the table of the collection, or belongs to a constraint`,
      );
    await onNode(node, at === 0 ? '' : `; it was dropped on ${namesOf(open.slice(0, at))}`, () =>
      client.query(
        `drop index concurrently if exists ${quoteName(collection.table.schema)}.${quoteName(index)}`,
      ),
    );
  }
  await job.report({ done: open.length, total: open.length, unit: 'nodes' }, { dropped: open.length });
}

const namesOf = (nodes: readonly OpenNode[]): string => nodes.map(({ name }) => name).join(', ');

const standing = (open: readonly OpenNode[], at: number): string =>
  at === 0 ? '' : `; the index exists on ${namesOf(open.slice(0, at))}`;

async function onNode(node: string, standingNow: string, work: () => Promise<unknown>): Promise<void> {
  try {
    await work();
  } catch (cause) {
    throw indexFailure(node, cause, standingNow);
  }
}

function isPassing(cause: unknown): boolean {
  const sqlstate = sqlStateOf(cause);
  return isConnectionError(cause) || sqlstate === null || classifySqlState(sqlstate) === 'retry';
}

export const indexFailure = (node: string, cause: unknown, standingNow: string): PgquorumError =>
  new PgquorumError(
    isPassing(cause) ? 'replicas_unavailable' : 'ddl_failed',
    `${failedOn(node, cause)}${standingNow}`,
    { cause },
  );
