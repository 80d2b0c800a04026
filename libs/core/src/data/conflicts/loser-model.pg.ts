/**
 * When a losing row is written again, its embedding keeps its model. A version must never name a model that its
 * embedding does not come from.
 */
import type pg from 'pg';
import type { CollectionRow } from '../../collections/catalog.pg.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { modelOfRank } from '../writes/model.ts';
import { nameModel } from '../writes/transaction.pg.ts';
import type { LockedKey } from './locked-key.pg.ts';
import type { ConflictJson } from '../../model/changes/conflict-record.ts';

/** Applies to the rest of the transaction. Throws `model_outdated` if the key has a later model now. */
export async function nameLoserModel(
  client: pg.ClientBase,
  { definition }: CollectionRow,
  { version }: LockedKey,
  { loser_rank: rank }: ConflictJson,
): Promise<void> {
  const present = version?.rank ?? 0;
  if (rank === present) return;
  const { models = [] } = definition.conflicts;
  const nameOf = (place: number) => {
    const name = modelOfRank(place, models);
    return name === null ? (place === 0 ? 'no named model' : `model ${place}`) : JSON.stringify(name);
  };
  if (rank < present)
    throw new PgquorumError(
      'model_outdated',
      `the losing embedding belongs to ${nameOf(rank)}, but the key already has an embedding of ${nameOf(present)}`,
    );
  const name = modelOfRank(rank, models);
  if (name === null)
    throw new PgquorumError(
      'model_unknown',
      `on this node, the collection does not list ${nameOf(rank)} yet`,
    );
  await nameModel(client, name);
}
