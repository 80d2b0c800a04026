/** Each node's part in ending the cuts (cuts.ts), and in forgetting the records of late commits. */
import type pg from 'pg';
import type { SetCommand, Topology } from '../../topology/index.ts';
import { reviewed, reviewerOf } from '../rules/cuts.ts';
import { readPositions } from './positions.pg.ts';
import { setWriter, writerSettingOf, type Cut } from '../rules/terms.ts';

/** Deletes the records that an operator has dismissed, and those that a drain has made before the cut was known. */
export const forgetLateSql = `with bound as materialized (
    select o.origin, o.epoch, pgquorum.late_from(o.origin, o.epoch) as position
    from (select distinct l.origin, l.epoch from pgquorum.late_change l) o)
  delete from pgquorum.late_change l using bound b
  where (l.origin, l.epoch) = (b.origin, b.epoch) and l.position < b.position`;

const hasRecordsSql = 'select from pgquorum.late_row r where r.origin = $1 and r.cut_epoch = $2 limit 1';

/** Returns the command that records what this node knows about the cuts, or null. */
export async function reviewCuts(
  client: pg.Client,
  topology: Topology,
  node: string,
): Promise<SetCommand | null> {
  const setting = writerSettingOf(topology);
  const cuts: Cut[] = [];
  for (const cut of setting.cuts) {
    const hasRecords = async (): Promise<boolean> =>
      (await client.query(hasRecordsSql, [cut.number, cut.epoch])).rowCount === 1;
    const isDue = reviewerOf(cut, setting) === node && !(cut.state === 'read' && (await hasRecords()));
    const fence = cut.state === 'awaited' && cut.node === node ? cut.epoch : undefined;
    cuts.push(reviewed(cut, topology, isDue ? await readPositions(client, topology, { fence }) : undefined));
  }
  return cuts.some((cut, at) => cut !== setting.cuts[at]) ? setWriter(topology, { ...setting, cuts }) : null;
}
