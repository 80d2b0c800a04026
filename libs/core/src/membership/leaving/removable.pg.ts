/** Checks that a node does not answer before it is declared lost. */
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';

const reachWithinMs = 5000;

/**
 * What answers at the address of a node: nothing, the node itself, or something else. In the last case `sign` is an
 * SQLSTATE or `other_database`, and an operator may still declare the node lost. A node that has a late schema change
 * can hand nothing over.
 */
type Answer =
  | { readonly kind: 'silence' }
  | { readonly kind: 'node'; readonly hasLateChange: boolean }
  | { readonly kind: 'other'; readonly sign: string; readonly detail: string };

async function answerOf({ name, address }: Pick<ClusterNode, 'name' | 'address'>): Promise<Answer> {
  const options = {
    application: 'pgquorum membership',
    answerWithinMs: reachWithinMs,
  };
  try {
    // Connect without the expected identity, so that any database is accepted.
    return await withConnection({ name, url: address.url }, options, async (client) => {
      const { rows } = await client.query<{ initialized: boolean }>(
        `select to_regclass('pgquorum.node') is not null as initialized`,
      );
      const found = rows[0]!.initialized
        ? await client.query<{ hasLateChange: boolean }>(
            `select pgquorum.has_late_change() as "hasLateChange" from pgquorum.node
              where name = $1 and cluster = coalesce($2, cluster)`,
            [name, address.expected?.cluster ?? null],
          )
        : { rows: [] };
      return found.rows[0] !== undefined
        ? { kind: 'node', ...found.rows[0] }
        : {
            kind: 'other',
            sign: 'other_database',
            detail: 'the database at this address is empty, or belongs to another node',
          };
    });
  } catch (cause) {
    // A server that refuses the connection is running. It is starting, has no free connection, or does not know the
    // role or the database.
    const refused = isPgquorumError(cause) ? cause.cause : cause;
    const sign = sqlStateOf(refused);
    if (sign !== null) return { kind: 'other', sign, detail: (refused as Error).message };
    if (isUnreachable(cause)) return { kind: 'silence' };
    throw cause;
  }
}

/**
 * Refuses to declare a node lost while something answers at its address. Such an answer may mean that the node is gone
 * (its database was dropped), or that it is alive (all its connections are in use). To declare the node lost anyway, an
 * operator passes the `sign` of the answer as `despite`.
 */
export async function refuseAnswering(
  node: Pick<ClusterNode, 'name' | 'address'>,
  despite: string | null,
): Promise<void> {
  const answer = await answerOf(node);
  if (answer.kind === 'silence' || (answer.kind === 'node' && answer.hasLateChange)) return;
  if (answer.kind === 'node') throw new PgquorumError('node_reachable', `node ${node.name}`);
  if (answer.sign === despite) return;
  throw new PgquorumError(
    'node_answers',
    `node ${node.name}: ${answer.detail} (${answer.sign}). If the data of the node is gone, repeat the request ` +
      `with despite=${answer.sign}`,
    { extra: { answer: answer.sign } },
  );
}
