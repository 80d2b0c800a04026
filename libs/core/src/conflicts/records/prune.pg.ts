/**
 * Housekeeping of conflict records. Deletes records that are no longer open when they are too old or too many. Each
 * node does this on its own, in small steps that hold no lock for long. Open records stay. A deleted record does not
 * come back when the change is delivered again, because the node has already seen the losing write.
 */
import type pg from 'pg';
import { expiryNowSql } from '../../postgres/expiry.ts';

const rowsPerStep = 1000;
/**
 * The minimum size of a record. A table that is smaller than `keptMax` times this size cannot have too many records, so
 * they are not counted.
 */
const recordBytesMin = 100;

export interface ConflictRetention {
  readonly keptMax: number;
  /** How long a record is kept after it was closed. */
  readonly keptMs: number;
}

/** Returns the number of deleted records. */
export async function pruneConflicts(
  client: Pick<pg.Client, 'query'>,
  { keptMax, keptMs }: ConflictRetention,
): Promise<number> {
  const tooOld = await inSteps(
    client,
    `c.state_hlc < ((extract(epoch from ${expiryNowSql()}) * 1000)::bigint - $1::bigint) << 16`,
    [keptMs],
  );
  const { rows } = await client.query<{ hlc: string; id: string }>(
    `select c.state_hlc::text as hlc, c.id from pgquorum.conflict c
     where c.state <> 'open' and (select pg_relation_size('pgquorum.conflict') >= $1::bigint * ${recordBytesMin})
     order by c.state_hlc desc, c.id desc offset $1 limit 1`,
    [keptMax],
  );
  const newest = rows[0];
  if (newest === undefined) return tooOld;
  return (
    tooOld + (await inSteps(client, '(c.state_hlc, c.id) <= ($1::bigint, $2::uuid)', [newest.hlc, newest.id]))
  );
}

/** The list of late transactions reads from these records which of their rows have lost. */
const isOfLateSql = `exists (select from pgquorum.late_change l
  where l.collection = c.collection and hashtextextended(l.key, 0) = hashtextextended(c.key, 0))`;

async function inSteps(
  client: Pick<pg.Client, 'query'>,
  condition: string,
  values: readonly unknown[],
): Promise<number> {
  for (let gone = 0; ;) {
    const step = await client.query(
      `delete from pgquorum.conflict d where d.state <> 'open' and d.ctid = any(array(
         select c.ctid from pgquorum.conflict c where c.state <> 'open' and ${condition} and not ${isOfLateSql}
         order by c.state_hlc, c.id limit ${rowsPerStep}))`,
      [...values],
    );
    gone += step.rowCount ?? 0;
    if ((step.rowCount ?? 0) < rowsPerStep) return gone;
  }
}

/** The number of open conflicts of each collection, including collections that have none. */
export async function countOpenConflicts(
  client: Pick<pg.Client, 'query'>,
): Promise<{ collection: string; count: number }[]> {
  const { rows } = await client.query<{ collection: string; count: string }>(
    `select s.name as collection,
      (select count(*) from pgquorum.conflict c where c.collection = s.name and c.state = 'open')::text as count
      from pgquorum.collection s`,
  );
  return rows.map(({ collection, count }) => ({ collection, count: Number(count) }));
}
