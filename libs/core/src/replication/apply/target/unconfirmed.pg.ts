/**
 * Keeps the writes of two histories apart until the identity of a node is confirmed (membership/identity/identity.ts).
 *
 * A restored node uses counters again that other nodes know from the writes that it has lost. A merge would take one
 * such write for the other, and drop a row or an increment. So an unconfirmed node merges two states only if neither
 * has seen a counter of this node beyond the last confirmed one. After a plain restart, this affects only the keys that
 * the node has written since.
 */
import { confirmedSql } from '../../../changelog/index.pg.ts';
import type { Clock } from '../../../model/clocks/clock.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import type { ApplySession } from './session.pg.ts';

interface Unconfirmed {
  readonly name: string;
  readonly isRenumbering: boolean;
  /** The numbers that unconfirmed writes may have. */
  readonly numbers: readonly number[];
  readonly lastConfirmed: number;
}

/** Reads pgquorum.dot first: a write notes where the unconfirmed writes begin before it draws its counter. */
const unconfirmedSql = `select n.name, n.former is not null as "isRenumbering",
    array_remove(array[n.number, n.spare], null) as numbers,
    least(coalesce(pg_sequence_last_value('pgquorum.dot'), 0), (
      select d.last_value from pgquorum.unconfirmed_us u, pgquorum.unconfirmed_dot d
      where u.last_value not in (0, coalesce((extract(epoch from n.started) * 1000000)::bigint, 0))
    ))::float8 as "lastConfirmed"
  from pgquorum.node n where not ${confirmedSql}`;

/** `clocks` belong to the local and the incoming states. Call this while their keys are locked. */
export async function refuseUnconfirmedDots(session: ApplySession, clocks: readonly Clock[]): Promise<void> {
  const [node] = (await session.client.query<Unconfirmed>(unconfirmedSql)).rows;
  if (node === undefined) {
    session.isConfirmed = true;
    return;
  }
  const isAmbiguous = (clock: Clock): boolean =>
    node.isRenumbering || node.numbers.some((number) => (clock[number] ?? 0) > node.lastConfirmed);
  if (clocks.some(isAmbiguous))
    throw new PgquorumError(
      'node_unreachable',
      `the database of node ${node.name} was restarted or replaced, and the other nodes have not confirmed it yet`,
    );
}
