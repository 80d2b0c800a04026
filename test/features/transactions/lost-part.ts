/** SQL that leaves a committed transaction in doubt while the replicators run. */

/**
 * Run this on each node. It inserts a commit decision of two minutes ago, with an empty part that `node` seems to have
 * lost in a failover.
 */
export const lostPartSql = (
  id: string,
  { node, collection }: { node: string; collection: string },
): string => `
  insert into pgquorum.transaction_decision (id, index, is_committed, is_finished, stored_at)
    values ('${id}', 1, true, false, now() - interval '2 minutes');
  insert into pgquorum.transaction_part (id, node, collection, origin, shards, states, is_finished)
    values ('${id}', '${node}', '${collection}', 0, '{0}', '{}', false)`;

/** A redo writes a marker, so it fails on a node that has this constraint. */
export const refuseRedoSql = (id: string): string =>
  `alter table pgquorum.transaction_marker add constraint refuses_redo check (id <> '${id}')`;

export const allowRedoSql = 'alter table pgquorum.transaction_marker drop constraint if exists refuses_redo';
