/**
 * A query that a process sends to a node again and again, mostly across regions. Its answer has two parts. The steady
 * part is large and rarely changes. The client sends the hash of its copy, and the server sends the part only if the
 * hash differs. The moving part has positions and times, and is always sent, as an array without names.
 *
 * The server remembers nothing, so any connection will do, and an answer is never older than its statement.
 */
import { runPrepared, type Querying } from '../postgres/driver/statements.pg.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { topologyOf, type NodeTopology, type TopologyPart } from '../topology/index.ts';

export interface Query {
  readonly name: string;
  readonly text: string;
}

/** SQL for the moving part: whether the client has the steady part already. */
export const isKnownSql = 'hashed.hash = $1';

/**
 * The parts of the topology that are sent with the steady part. They are not hashed, because the steady part has the
 * index of the topology, which changes whenever they do.
 */
const partsSql = `(select coalesce(json_agg(p), '[]') from pgquorum.topology_part p
  where p.kind in ('nodes', 'liveness', 'edges', 'sets', 'aliases'))`;

/**
 * `steady` has the arguments of json_build_object, and `moving` those of json_build_array. No value in `moving` may
 * contain a space, because all spaces are removed. Both can use `n`, the row of pgquorum.node, and the tables of
 * `head`, a `with` clause.
 */
export const repeatedQuerySql = (parts: { head?: string; steady: string; moving: string }): string =>
  `${parts.head ?? ''} select replace(json_build_array(${parts.moving})::text, ' ', '') as moving,
    case when not ${isKnownSql}
      then hashed.hash::text || ' ' || json_build_array(steady.body::json, ${partsSql}) end as changed
  from pgquorum.node n, lateral (select json_build_object(${parts.steady})::text as body offset 0) steady,
    lateral (select hashtextextended(steady.body, 0) as hash offset 0) hashed`;

export class RepeatedQuery<Steady extends { readonly topology: NodeTopology }, Moving> {
  #known: { readonly hash: Buffer; readonly steady: Steady } | undefined;

  /**
   * All queries of one instance must have the same steady part. `more` has the parameters from $2 on. Throws if a new,
   * empty database has replaced the node's database.
   */
  async ask(
    client: Querying,
    query: Query,
    ...more: unknown[]
  ): Promise<{ steady: Steady; moving: Moving; hasChanged: boolean }> {
    // Keep a local reference, because another call may replace `#known` before the answer arrives.
    let known = this.#known;
    const { rows } = await runPrepared<{ moving: string; changed: string | null }>(client, {
      ...query,
      values: [known?.hash ?? Buffer.alloc(8), ...more],
    });
    if (rows[0] === undefined) throw new PgquorumError('node_unreachable', 'its database is new');
    const { moving, changed } = rows[0];
    if (changed !== null) {
      const space = changed.indexOf(' ');
      const hash = Buffer.alloc(8);
      hash.writeBigInt64BE(BigInt(changed.slice(0, space)));
      const [{ index, ...body }, parts] = JSON.parse(changed.slice(space)) as [
        { index: number },
        TopologyPart[],
      ];
      this.#known = known = {
        hash,
        steady: { ...body, topology: topologyOf(index, parts) } as unknown as Steady,
      };
    }
    return { steady: known!.steady, moving: JSON.parse(moving) as Moving, hasChanged: changed !== null };
  }
}
