/**
 * Makes a real conflict, for people who want to see one. Two nodes update the same row in transactions that overlap, so
 * neither has seen the write of the other. Replication is not paused for this. So if this process dies, nothing needs
 * cleaning up: the nodes roll back the open transactions.
 */
import type pg from 'pg';
import type { Node } from '../../nodes/index.pg.ts';
import type { CollectionRow } from '../../tables/catalog.pg.ts';
import { tableNameOf } from '../../tables/definition.ts';
import { shardOf } from '../../model/placement/partitioning.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { invalid } from '../../platform/requests/fields.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import type { ReplicaRouter } from '../../quorum/index.pg.ts';

export interface ConflictingWrites {
  readonly id: string;
  /** The fields of the metadata that each node sets. */
  readonly first: object;
  readonly second: object;
}

/** Returns the names of the nodes that took the writes. */
export async function provokeConflict(
  collection: CollectionRow,
  { id, first, second }: ConflictingWrites,
  { router, deadline }: { readonly router: ReplicaRouter; readonly deadline: Deadline },
): Promise<{ first: string; second: string }> {
  const { name, definition, table } = collection;
  if (definition.attached !== undefined || definition.writes === 'leased')
    throw invalid(
      `collection: ${name} must be a table that pgquorum has created, and that every node writes`,
    );
  const [replica, other] = router
    .replicasOf(collection, shardOf(id, table))
    .filter((node) => node.takesWrites);
  if (replica === undefined || other === undefined)
    throw new PgquorumError('replicas_unavailable', 'a conflict needs two replicas that take writes');
  const update = async (client: pg.PoolClient, node: Node, fields: object): Promise<void> => {
    const sql = `update ${quoteTable(tableNameOf(table))} set metadata = coalesce(metadata, '{}') || $2 where id = $1`;
    const { rowCount } = await client.query(sql, [id, JSON.stringify(fields)]).catch((cause: unknown) => {
      throw hasCondition(cause, 'any_data_exception') ? invalid('Postgres cannot store these fields') : cause;
    });
    if (rowCount === 0)
      throw new PgquorumError('vector_not_found', `node ${node.name} has no such row in ${name}`);
  };
  await replica.run(deadline, (outer) =>
    transaction(outer, async () => {
      await update(outer, replica, first);
      await other.run(deadline, (inner) => update(inner, other, second));
    }),
  );
  return { first: replica.name, second: other.name };
}
