/**
 * Keeps the tables of all collections in the publication. A server silently skips the changes of a table that is not in
 * the publication. If someone has removed a table, it is added again, and a row in pgquorum.gap tells all readers of
 * the change log to copy the collection. The transaction that adds the table also writes this row. So every reader gets
 * the gap at the position from which the changes are published again.
 *
 * `pgquorum.collection.published` has the oids of the publication memberships that were last seen. If someone removed a
 * table and added it again, at any time, its membership has another oid.
 */
import type pg from 'pg';
import { lockCollections } from '../../tables/catalog.pg.ts';
import { publishedTablesSql } from '../../tables/install.ts';
import { ownPublishedTables, publicationName, publicationNames } from '../../model/names.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { runPrepared, type Querying } from '../../postgres/driver/statements.pg.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import { foreignOriginsSql, foreignWritesSql } from './origins.pg.ts';
import type { OriginSession } from './origin-session.pg.ts';

export const publicationOptions = `(publish = 'insert, update', publish_via_partition_root)`;

/** SQL: identifies the pair of publications. It changes if one is created again, and is null while one is missing. */
export const publicationsIdSql = `(select (sum(p.oid::bigint) % 4294967296)::bigint::oid from pg_publication p
  where p.pubname = any ('{${publicationNames.join()}}') having count(*) = ${publicationNames.length})`;

export async function readPublicationsId(client: Querying): Promise<number | null> {
  const { rows } = await client.query<{ id: number | null }>(`select ${publicationsIdSql} as id`);
  return rows[0]!.id;
}

const checkSql = `select c.name, array_agg(format('alter publication %I add table %s', t.publication, t.relation))
    filter (where t.member is null) as missing
  from pgquorum.collection c cross join lateral (${publishedTablesSql('c')}) t
  where ${publicationsIdSql} is not null
  and (t.member is null or t.member <> all(c.published)) group by c.name order by c.name`;

/** SQL: whether the server may have skipped changes that are not yet reported to its readers as a gap. */
export const mayHaveSkippedSql = `(exists (${checkSql}) or ${publicationNames.length} > (select count(*)
    from pg_publication p where p.pubname = any ('{${publicationNames.join()}}')
    and p.pubinsert and p.pubupdate and p.pubviaroot)
  or exists (select from pgquorum.source s where s.log = 'capture' and s.publication <> ${publicationsIdSql}))`;

/** SQL: a text that changes when `mayHaveSkippedSql` may have become true. With many tables it is much cheaper. */
export const skipFingerprintSql = `concat_ws(' ',
  (select row(count(*), sum(m.oid::bigint)) from pg_publication_rel m),
  (select array_agg(p.xmin) from pg_publication p),
  (select row(count(*), sum(c.xmin::text::bigint)) from pgquorum.collection c),
  (select array_agg(s.publication) from pgquorum.source s where s.log = 'capture'))`;

/**
 * Returns the collections for which changes were not published. Throws if a table is locked for long, or cannot be
 * published any more.
 */
export async function reconcilePublication(client: pg.Client): Promise<readonly string[]> {
  if ((await client.query({ name: 'unpublished', text: checkSql })).rows.length === 0) return [];
  return transaction(client, async () => {
    await client.query(`set local lock_timeout = '2s'`);
    await lockCollections(client);
    return publishMissing(client, { emitsEvent: true });
  });
}

/**
 * Call this in a transaction that holds the lock of `lockCollections`. Set `emitsEvent` to false if the readers copy
 * everything anyway; then no gap is written.
 */
export async function publishMissing(
  client: pg.Client,
  { emitsEvent }: { readonly emitsEvent: boolean },
): Promise<readonly string[]> {
  const { rows } = await client.query<{ name: string; missing: string[] | null }>(checkSql);
  const names = rows.map(({ name }) => name);
  const missing = rows.flatMap((row) => row.missing ?? []);
  if (missing.length > 0) await client.query(missing.join(';'));
  if (names.length === 0) return names;
  await client.query(
    `update pgquorum.collection c set published = array(select t.member from (${publishedTablesSql('c')}) t)
      where c.name = any($1)`,
    [names],
  );
  if (emitsEvent)
    await client.query(
      `insert into pgquorum.gap (collection, reason)
        select n, 'its table was not in the publication ${publicationName} for a while' from unnest($1::text[]) n
       on conflict (collection) do update set reason = excluded.reason, for_consumers = false, at = excluded.at`,
      [names],
    );
  return names;
}

/**
 * How often a running stream checks the publication. An idle stream of a distant origin checks only if a status probe
 * finds a change.
 */
export const publicationCheckMs = 2000;

/** Reads only the catalog tables, in one MVCC snapshot. */
const publishedSql = `select n.name, ${publicationsIdSql} as id, p.pubinsert and p.pubupdate and p.pubviaroot as whole,
    t.relname as relation, r.oid::text as member, ${foreignOriginsSql} as foreign
  from pg_class t cross join unnest('{${publicationNames.join()}}'::name[]) n(name)
  left join pg_publication p on p.pubname = n.name
  left join pg_publication_rel r on r.prpubid = p.oid and r.prrelid = t.oid
  where t.relnamespace = 'pgquorum'::regnamespace and t.relname = any ('{${ownPublishedTables.join()}}')
  order by p.oid is not null, n.name, t.relname`;

/** SQL: a fingerprint of everything that `PublicationCheck` reads. Status probes query it. */
export const publishedFingerprintSql = `(select sum(hashtextextended(p::text, 0)) from (${publishedSql}) p)`;

/**
 * Checks that the publication is the one for which the slot was created, and that the publication has pgquorum's own
 * tables, which every reader needs. If something is not published, the server skips its changes, with at most a warning
 * in its log. So this is checked while the stream runs, or the loss would never be noticed. `reconcilePublication`
 * checks the tables of collections.
 */
export class PublicationCheck {
  private readonly session: OriginSession;
  private readonly slot: string;
  private readonly publication: number | null;
  private readonly skipsReplicated: boolean;
  /**
   * Maps the name of a table to the oid of its publication membership. The oid changes if the table was removed and
   * added again.
   */
  private members = new Map<string, string>();
  /** When the last check began. Infinity while one runs in the background. */
  private atMs = 0;
  private readonly failure = new AbortController();

  constructor(
    session: OriginSession,
    options: {
      readonly slot: string;
      readonly publication: number | null;
      readonly stream: { readonly skipsReplicated: boolean };
    },
  ) {
    this.session = session;
    this.slot = options.slot;
    this.publication = options.publication;
    this.skipsReplicated = options.stream.skipsReplicated;
  }

  /** A signal that aborts when a check in the background fails. Its reason is the error. */
  get failed(): AbortSignal {
    return this.failure.signal;
  }

  /**
   * Starts a check in the background if one is due. The reader need not wait for it: changes that it returns meanwhile
   * are valid, and after `position_lost` everything is copied, whatever position the reader had reached.
   */
  startIfDue(nowMs: number): void {
    if (nowMs - this.atMs < publicationCheckMs) return;
    if (this.session.isIdleSince(this.atMs)) return;
    this.atMs = Infinity;
    this.run(nowMs).catch((cause: unknown) => this.failure.abort(cause));
  }

  /**
   * Throws `position_lost` if changes may have been skipped.
   *
   * Changes are also skipped if they are tagged with a replication origin that someone has just created. If that
   * replication origin belongs to a subscription that cannot write to a collection, no copy is needed, so this throws
   * only `not_ready`. In both cases the reader starts again, and then also gets the changes that are tagged with a
   * replication origin.
   */
  async run(nowMs: number): Promise<void> {
    const lost = (why: string) =>
      new PgquorumError(
        'position_lost',
        `slot ${this.slot} ${why}: it skipped the changes that were written in the meantime`,
      );
    const { rows } = await this.session.short((client) =>
      runPrepared<{
        name: string;
        id: number | null;
        whole: boolean | null;
        relation: string;
        member: string | null;
        foreign: boolean;
      }>(client, { name: 'published', text: publishedSql, values: [] }),
    );
    this.atMs = nowMs;
    const members = new Map<string, string>();
    for (const { name, id, whole, relation, member } of rows) {
      if (whole === null) throw lost(`no longer has the publication ${name}`);
      if (this.publication !== null && id !== this.publication)
        throw lost(
          `was created for an earlier publication ${publicationNames.join(' or ')}, which was dropped and ` +
            'created again',
        );
      if (!whole) throw lost(`does not get all changes: alter publication ${name} set ${publicationOptions}`);
      if (member === null)
        throw lost(
          `does not get the changes of pgquorum.${relation}, which is no longer in publication ${name}`,
        );
      if ((this.members.get(`${name} ${relation}`) ?? member) !== member)
        throw lost(`did not get the changes of pgquorum.${relation} for a while`);
      members.set(`${name} ${relation}`, member);
    }
    this.members = members;
    if (!this.skipsReplicated || !rows.some(({ foreign }) => foreign)) return;
    const writing = await this.session.short((client) => client.query(`select where ${foreignWritesSql}`));
    if (writing.rowCount !== 0)
      throw lost(
        'left out all replication origins, and somebody has created one that may write to collections',
      );
    throw new PgquorumError(
      'not_ready',
      `slot ${this.slot} skips the changes of replication origins, and somebody has created an origin for ` +
        'another use: the slot is read again with these changes included',
    );
  }
}
