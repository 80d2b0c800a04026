/**
 * Texts that change when a collection is altered. A slot sends no DDL, and no changes of a table that is not published.
 * So a reader that needs to know of these polls the fingerprints.
 */
import { publicationName } from '../../model/names.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { columnsFingerprintSql } from '../../postgres/expressions.ts';

interface CollectionFingerprints {
  /** Tells the collection from a later one of the same name. pgquorum.received reads it too. */
  readonly created: string;
  readonly relation: string;
  /** Covers the collection's tables, their columns and partitions, and their membership in the publication. */
  readonly tables: string;
  /** Changes whenever a column is altered in any way. */
  readonly columnRows: string | null;
  /** Changes when the table is rewritten. */
  readonly file: string | null;
  readonly definition: string;
}

export interface Fingerprints {
  /** Covers the publication, and pgquorum's own tables in it. */
  readonly publication: string | null;
  readonly collections: Readonly<Record<string, CollectionFingerprints>>;
}

const memberSql = (relation: string): string =>
  `(select m.oid from pg_publication_rel m join pg_publication p on p.oid = m.prpubid
    where p.pubname = '${publicationName}' and m.prrelid = ${relation})`;

/** SQL, with `c` as a row of pgquorum.collection. */
export const versionsOidSql = `(select v.oid from pg_class v where v.relnamespace = 'pgquorum'::regnamespace
  and v.relname = ('version_' || c.name)::name)`;

/** SQL: the enum labels that the table uses. */
const labelsSql = `(select coalesce(string_agg(e.enumlabel, ',' order by e.oid), '')
  from ${columnsFrom('typeOid')} a join pg_type t on t.oid = a."typeOid"
  join pg_enum e on e.enumtypid in (t.oid, t.typelem, t.typbasetype) where a.relation = c.relation)`;

/** SQL: the `Fingerprints` of the collections `c` for which the condition holds. */
export const fingerprintsSql = (condition = 'true'): string => `jsonb_build_object(
  'publication', (select concat_ws(' ', p.oid, p.pubinsert, p.pubupdate, p.pubviaroot,
    ${memberSql(`'pgquorum.conflict'::regclass`)}, ${memberSql(`'pgquorum.transaction_writers'::regclass`)},
    ${memberSql(`'pgquorum.heartbeat'::regclass`)}, ${columnsFingerprintSql(`'pgquorum.conflict'::regclass`)})
    from pg_publication p where p.pubname = '${publicationName}'),
  'collections', (select coalesce(jsonb_object_agg(c.name, jsonb_build_object(
    'created', extract(epoch from c.created_at)::text, 'relation', c.relation::oid::text,
    'tables', concat_ws(' ', ${columnsFingerprintSql('c.relation')}, ${memberSql('c.relation')},
      ${columnsFingerprintSql(versionsOidSql)}, ${memberSql(versionsOidSql)},
      md5(nullif(pgquorum.partitions_of(c.relation), '{}')::text)),
    'columnRows', (select sum(a.xmin::text::bigint)::text from pg_attribute a
      where a.attrelid = c.relation and a.attnum > 0),
    'file', (select string_agg(r.relfilenode::text, ' ' order by r.oid) from pg_class r
      where r.oid = any (pgquorum.tree_of(c.relation))),
    'definition', encode(sha256(convert_to(c.definition::text || ${labelsSql}, 'UTF8')), 'hex'))), '{}')
    from pgquorum.collection c where ${condition}))`;
