/**
 * Decides which node lists which conflict records, so that all nodes together list each record once.
 *
 * If every node holds every shard, any node has all records, and one is enough. Records of a collection with a shard
 * map are only on the replicas of their shards. The first replica of a shard that can be asked lists its records.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Deadline } from '../../postgres/deadline.ts';
import { isNodeFailure, type Node } from '../../cluster/nodes/node.pg.ts';

export interface ListScope {
  readonly me: string;
  /** Names of the nodes that are asked, including this one. */
  readonly asked: readonly string[];
  /** This node lists the records of collections without a shard map. */
  readonly first: boolean;
}

/** A condition on pgquorum.conflict c. If the scope is null, all records pass. */
export function scopeCondition(scope: ListScope | null, bind: (value: unknown) => string): string {
  if (scope === null) return 'true';
  return `coalesce((select (select r.name from unnest(m.replicas) with ordinality r(name, place)
    where r.name = any(${bind(scope.asked)}::text[]) order by r.place limit 1) is not distinct from ${bind(scope.me)}
    from pgquorum.shard_map m where m.collection = c.collection and m.shard = c.shard), ${scope.first})`;
}

/** Returns the results of all nodes that were asked. If a node fails, asks the others again without it. */
export async function queryScopes<T>(
  nodes: readonly Node[],
  deadline: Deadline,
  work: (client: pg.PoolClient, scope: ListScope | null) => Promise<T>,
): Promise<T[]> {
  let left = nodes;
  let lost: unknown;
  while (left.length > 0) {
    const [first] = left;
    try {
      const all = await first!.run(deadline, async (client) =>
        (await hasMap(client)) ? null : { listed: await work(client, null) },
      );
      if (all !== null) return [all.listed];
    } catch (cause) {
      if (!isNodeFailure(cause)) throw cause;
      lost = cause;
      left = left.slice(1);
      continue;
    }
    const usable = left.filter((node) => node === first || node.isUp);
    const asked = usable.map(({ name }) => name);
    const answers = await Promise.allSettled(
      usable.map((node) =>
        node.run(deadline, (client) => work(client, { me: node.name, asked, first: node === first })),
      ),
    );
    const failed = usable.filter((_, at) => answers[at]!.status === 'rejected');
    const causes = answers.flatMap((one) => (one.status === 'rejected' ? [one.reason as unknown] : []));
    const other = causes.find((cause) => !isNodeFailure(cause));
    if (other !== undefined) throw other;
    if (failed.length === 0) return answers.map((one) => (one as PromiseFulfilledResult<T>).value);
    lost = causes[0];
    left = usable.filter((node) => !failed.includes(node));
  }
  throw new PgquorumError('replicas_unavailable', 'no node could serve the request', { cause: lost });
}

async function hasMap(client: pg.PoolClient): Promise<boolean> {
  const { rows } = await client.query<{ mapped: boolean }>(
    'select exists (select from pgquorum.shard_map) as mapped',
  );
  return rows[0]!.mapped;
}
