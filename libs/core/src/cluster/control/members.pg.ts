/** Reads the members as this node knows them. */
import type pg from 'pg';
import { type MemberRow } from '../topology/members.ts';

export async function readMembers(client: Pick<pg.ClientBase, 'query'>): Promise<MemberRow[]> {
  const { rows } = await client.query<MemberRow>(
    'select m.number, m.name, m.zone, m.spare, m.retired, m.url, m.weight, m.change from pgquorum.member m order ' +
      'by m.number',
  );
  return rows;
}
