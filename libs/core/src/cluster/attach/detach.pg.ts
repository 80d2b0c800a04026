/**
 * Detaches a table on every node, and leaves it as it was before. The triggers, the version table and the entry in the
 * publication are removed. The rows stay, also on nodes where attach has created the table. Writes that have not
 * reached all nodes by then will be missing on the others.
 *
 * The losing rows of open conflicts exist only in the conflict records, which are deleted too. So a detach is refused
 * while there are open conflicts, unless the request names a table in which to keep them.
 */
import type pg from 'pg';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { quoteTable } from '../../postgres/identifier.ts';
import { type CollectionRequest, changing } from '../collections/change.pg.ts';
import { dropEarlier } from '../collections/carry-out.pg.ts';
import { lockAlone } from './attach.pg.ts';
import { readCollection } from '../../collections/catalog.pg.ts';
import type { CollectionTable } from '../../collections/definition.ts';
import type { TableName } from './existing-table.ts';
import { indexIfEmpty } from './later-indexes.pg.ts';
import { countOpen } from './losers-table.pg.ts';

export interface DetachOptions extends CollectionRequest {
  /** A table that is created on each node for the losing rows of open conflicts. */
  readonly losers?: TableName | null;
}

const needsAll =
  'a table can be detached only while all nodes can be reached, because each may have open conflicts';

export function detachCollection(options: DetachOptions): Promise<void> {
  const { name, losers = null } = options;
  return changing({ ...options, needsAll }, async (change) => {
    if (change.live.definition.attached === undefined)
      throw new PgquorumError('not_attached', `collection ${name}`);
    const holders: { client: pg.Client; table: CollectionTable }[] = [];
    for (const { client, node } of change.open) {
      await dropEarlier(client, change.decided, 'late');
      const table = await lockAttached(client, node, name);
      if (table !== null) holders.push({ client, table });
    }
    if (losers === null)
      await refuseOpen(
        holders.map(({ client }) => client),
        name,
      );

    await change.make({ kind: 'drop-collection', epoch: change.nextEpoch, losers });
    for (const { client, table } of holders)
      await indexIfEmpty(client, { schema: table.schema, name: table.table });
  });
}

/** Returns null if this node does not have the collection. */
async function lockAttached(
  client: pg.Client,
  node: NodeAddress,
  name: string,
): Promise<CollectionTable | null> {
  const found = await readCollection(client, name);
  if (found === null) return null;

  const { table } = found;
  // Dropping triggers needs the strongest lock. Taking it at once avoids a deadlock with writers that hold a weaker
  // one.
  const target = quoteTable({ schema: table.schema, name: table.table });
  const { rows } = await client.query<{ there: boolean }>('select to_regclass($1) is not null as there', [
    target,
  ]);
  if (rows[0]!.there) await lockAlone(client, target, node.name, 'access exclusive');
  return table;
}

async function refuseOpen(clients: readonly pg.Client[], name: string): Promise<void> {
  // Each node has all open conflicts, except those that have not arrived yet. So take the highest number.
  const open = Math.max(0, ...(await Promise.all(clients.map((client) => countOpen(client, name)))));
  if (open === 0) return;
  throw new PgquorumError(
    'conflicts_open',
    `collection ${name} has ${open} open ` +
      `${open === 1 ? 'conflict, whose losing row' : 'conflicts, whose losing rows'} would be lost: resolve them ` +
      `(POST /v1/conflicts/resolve {"collection": "${name}"}), restore the losing rows (POST ` +
      '/v1/conflicts/restore), or keep them in a table of your own ({"losers": "schema.table"})',
    { extra: { open } },
  );
}
