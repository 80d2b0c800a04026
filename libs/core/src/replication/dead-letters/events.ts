/**
 * The statements that store, replay and discard dead letters. Each one also writes its event, so that neither exists
 * without the other.
 */

const body = (happened: string, further = ''): string =>
  `jsonb_build_object('happened', '${happened}', 'letter', d.id::text, 'origin', d.origin, 'collection', ` +
  `d.collection, 'key', d.key, 'sqlstate', d.sqlstate${further})`;

const emitSql = (happened: string, from: string, further = ''): string =>
  `insert into pgquorum.event (type, body) select 'dead-letter', ${body(happened, further)} from ${from} d`;

/** A change that is delivered again does not create a second dead letter. */
export const insertDeadLetterSql = `with d as (
    insert into pgquorum.dead_letter
    (origin, log, stream, position, collection, key, sqlstate, message, payload, change, code, commit_time)
    values ($1, $2, 0, $3, $4, $5, $6, $7, $8, $9, $10, to_timestamp($11::float8 / 1000))
    on conflict (origin, change, sha256(payload)) do nothing returning id, origin, collection, key, sqlstate)
  ${emitSql('buried', 'd')}`;

const deleteSql = `delete from pgquorum.dead_letter where id = $1::bigint
  returning id, origin, collection, key, sqlstate`;

/** Fails with a division by zero if another session has already replayed or discarded the dead letter. */
export const replayedSql = `with d as (${deleteSql}), emitted as (${emitSql('replayed', 'd', `, 'by', $2::text`)})
  select 1 / count(*) from d`;

export const discardedSql = `with d as (${deleteSql}), emitted as (${emitSql('discarded', 'd', `, 'by', $2::text`)})
  select * from d`;

/** Records a failed replay. Emits no event. */
export const triedSql = `update pgquorum.dead_letter set tries = tries + 1, tried_at = clock_timestamp(), code = $2,
  sqlstate = $3, message = $4 where id = $1::bigint`;
