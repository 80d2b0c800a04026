/**
 * Checks that the publication is the one for which the slot was created, and that it has pgquorum's own tables, which
 * every reader needs. If something is not published, the server skips its changes, with at most a warning in its log.
 * So this is checked while the stream runs, or the loss would never be noticed. publication.pg.ts checks the tables of
 * collections.
 */
import type pg from 'pg';
import { PgquorumError } from '../../platform/errors/error.ts';
import { publicationName } from '../../model/names.ts';
import { foreignMarksSql } from './marks.pg.ts';

/** How often a running stream checks. */
export const publicationCheckMs = 2000;

/** Reads only the catalog tables, in one MVCC snapshot. */
const publishedSql = `select p.oid::text as publication, p.pubinsert and p.pubupdate as whole, t.relname as relation,
  r.oid::text as member, ${foreignMarksSql} as foreign
  from pg_class t left join pg_publication p on p.pubname = '${publicationName}'
  left join pg_publication_rel r on r.prpubid = p.oid and r.prrelid = t.oid
  where t.relnamespace = 'pgquorum'::regnamespace and t.relname in ('heartbeat', 'conflict', 'gap')`;

export class PublicationCheck {
  private readonly client: pg.Client;
  private readonly slot: string;
  private readonly publication: number | null;
  private readonly sparesMarked: boolean;
  /**
   * Maps the name of a table to the oid of its publication membership. The oid changes if the table was removed and
   * added again.
   */
  private members = new Map<string, string>();
  private atMs = 0;

  constructor(
    client: pg.Client,
    options: {
      readonly slot: string;
      readonly publication: number | null;
      readonly stream: { readonly sparesMarked: boolean };
    },
  ) {
    this.client = client;
    this.slot = options.slot;
    this.publication = options.publication;
    this.sparesMarked = options.stream.sparesMarked;
  }

  isDue(nowMs: number): boolean {
    return nowMs - this.atMs >= publicationCheckMs;
  }

  /**
   * Throws `position_lost` if changes may have been skipped.
   *
   * Throws only `not_ready` if someone has created a replication origin. The reader then starts again and also gets the
   * changes that the origin marks. A user who creates a subscription for other tables must not cause a copy of all
   * collections. If a trigger wrote to a collection under this mark before the check, verification finds it.
   */
  async run(nowMs: number): Promise<void> {
    const lost = (why: string) =>
      new PgquorumError(
        'position_lost',
        `slot ${this.slot} ${why}: it skipped the changes that were written in the meantime`,
      );
    const { rows } = await this.client.query<{
      publication: string | null;
      whole: boolean | null;
      relation: string;
      member: string | null;
      foreign: boolean;
    }>({ name: 'published', text: publishedSql });
    this.atMs = nowMs;
    const members = new Map<string, string>();
    for (const { publication, whole, relation, member } of rows) {
      if (publication === null) throw lost(`no longer has the publication ${publicationName}`);
      if (this.publication !== null && Number(publication) !== this.publication)
        throw lost(
          `was created for an earlier publication ${publicationName}, which was dropped and created again`,
        );
      if (whole === false)
        throw lost(
          `does not get all changes: alter publication ${publicationName} set (publish = 'insert, update')`,
        );
      if (member === null)
        throw lost(
          `does not get the changes of pgquorum.${relation}, which is no longer in publication ${publicationName}`,
        );
      if ((this.members.get(relation) ?? member) !== member)
        throw lost(`did not get the changes of pgquorum.${relation} for a while`);
      members.set(relation, member);
    }
    this.members = members;
    if (this.sparesMarked && rows.some(({ foreign }) => foreign))
      throw new PgquorumError(
        'not_ready',
        `slot ${this.slot} skips the changes of replication origins, and somebody has created an origin for ` +
          'another use: the slot is read again with these changes included',
      );
  }
}
