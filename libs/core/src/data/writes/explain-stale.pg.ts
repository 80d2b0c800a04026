/**
 * Explains why a statement found no table or column that the collection should have: checks whether the table was
 * renamed or dropped on that node.
 */
import { findChange } from '../../collections/changed-table.pg.ts';
import type { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { isStaleDefinition } from '../../postgres/request-error.ts';
import type { Node } from '../../cluster/nodes/node.pg.ts';

/**
 * Returns null if the table was not changed, or if the node cannot be asked. The caller then reports the statement's
 * own error.
 */
export async function explainStale(
  cause: unknown,
  { node, name, deadline }: { readonly node: Node; readonly name: string; readonly deadline: Deadline },
): Promise<PgquorumError | null> {
  if (!isStaleDefinition(cause)) return null;
  // If this fails, the caller still reports the statement's own error.
  return node.run(deadline, (client) => findChange(client, name)).catch(() => null);
}
