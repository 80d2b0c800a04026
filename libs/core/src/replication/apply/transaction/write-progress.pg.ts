/** Writes to pgquorum.progress how far an edge has applied the log of its origin. A position never goes back. */
import type pg from 'pg';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { isConnectionError } from '../../../postgres/classify.ts';
import { quoteText } from '../../../postgres/identifier.ts';
import type { NodeLock } from '../../../postgres/node-lock.pg.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import type { Watermark } from '../reached.ts';
import type { ApplySession } from '../target/session.pg.ts';

export interface ProgressWrite {
  readonly origin: number;
  readonly log: string;
  readonly watermark: Watermark;
  /** If set, the write fails with `WriterReplaced` unless the fence has this value (../lanes/late-commits.pg.ts). */
  readonly fence?: number | undefined;
}

/** The edge must read again from its stored progress. */
export class WriterReplaced extends PgquorumError {
  constructor() {
    super('not_ready', 'the writer was replaced while its last transactions were applied');
  }
}

const upsertSql = (fromClause: string): string =>
  `insert into pgquorum.progress as p (origin, log, position, commit_lsn, commit_time, changes)
  select $1, $2, $3::bigint, nullif($4::bigint, 0), to_timestamp(nullif($5::bigint, 0) / 1000.0), $6::bigint
  ${fromClause} where case when $7::bigint < 0 then true else pgquorum.require_fence($7::bigint) end
  on conflict (origin, log) do update set position = greatest(p.position, excluded.position),
    commit_lsn = greatest(p.commit_lsn, excluded.commit_lsn),
    commit_time = case when excluded.commit_lsn < p.commit_lsn then p.commit_time else
    coalesce(excluded.commit_time, p.commit_time) end,
    changes = p.changes + excluded.changes`;

const progressSql = upsertSql('');
/** Run it outside a transaction block, so that the setting applies to this statement only. */
const progressAloneSql = `with later as materialized (select set_config('synchronous_commit', 'off', true))
  ${upsertSql('from later')}`;

function valuesOf({ origin, log, watermark, fence = -1 }: ProgressWrite): string[] {
  const { position, commitLsn, commitTimeMs, changes } = watermark;
  return [origin, log, position, commitLsn, Math.round(commitTimeMs), changes, fence].map(String);
}

/** Writes the progress in the open transaction of the session. */
export const writeProgress = (session: ApplySession, progress: ProgressWrite): Promise<void> =>
  checkWritten(session.run('progress', progressSql, valuesOf(progress)));

/** Writes the progress of an edge that has nothing to apply, in one statement that does not wait for the disk. */
export async function writeProgressAlone(session: ApplySession, progress: ProgressWrite): Promise<void> {
  await checkWritten(session.run('progress alone', progressAloneSql, valuesOf(progress)));
}

/**
 * Like `writeProgressAlone`, on the session that holds the lock of the edge. Returns false if the server has refused,
 * or the lock is no longer valid. The statements are one message, so they are one transaction, and no other statement
 * comes between them.
 */
export async function tryProgress(lock: NodeLock, progress: ProgressWrite): Promise<boolean> {
  // A message with several statements cannot have parameters.
  const values = valuesOf(progress);
  const upsert = upsertSql(`from ${lock.validKeySql} required`).replace(/\$(\d)/g, (_, parameter: string) =>
    quoteText(values[Number(parameter) - 1]!),
  );
  try {
    const results = await lock.query(
      `set local lock_timeout = 100; set local synchronous_commit = off; ${upsert}`,
    );
    return (results as unknown as pg.QueryResult[]).at(-1)!.rowCount !== 0;
  } catch (cause) {
    if (isConnectionError(cause)) throw cause;
    return false;
  }
}

async function checkWritten(writing: Promise<{ readonly rowCount: number | null }>): Promise<void> {
  const { rowCount } = await writing.catch((cause: unknown) => {
    throw hasCondition(cause, 'writer_replaced') ? new WriterReplaced() : cause;
  });
  if (rowCount !== 1)
    throw new PgquorumError('invariant_broken', 'the replication progress could not be stored');
}
