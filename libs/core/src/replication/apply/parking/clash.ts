/**
 * Clashes: two rows that different nodes accepted have the same unique value. A node that has one of them cannot apply
 * the other, and notes both keys in pgquorum.clash. So every node may report the same clash, each from its side. Pure.
 */
import type { KeyTexts } from '../../../model/changes/change.ts';
import { msSql } from '../../../postgres/expressions.ts';

/** A clash as one node has recorded it in pgquorum.clash. */
export interface NotedClash {
  readonly id: string;
  readonly collection: string;
  /** The row that the node cannot apply. */
  readonly key: string;
  readonly keyTexts: KeyTexts;
  /** The row that the node has. */
  readonly other: string;
  readonly otherTexts: KeyTexts;
  readonly index: string;
  readonly sinceMs: number;
  readonly problem: string | null;
}

export interface Clash {
  /** The same on every node. */
  readonly id: string;
  readonly collection: string;
  readonly index: string;
  /** The keys of the two rows. */
  readonly keys: readonly string[];
  readonly since: string;
  /** Why the collection's rule for clashes has not resolved this clash. */
  readonly problem: string | null;
}

/** A node reports at most this many clashes, the oldest first. */
const clashesMax = 1000;

/** SQL: the id of the clash `x`. It does not depend on which of the rows the node has. */
export const clashIdSql = `left(encode(sha256(convert_to(
  json_build_array(x.collection, least(x.key, x.other), greatest(x.key, x.other))::text, 'UTF8')), 'hex'), 16)`;

export const clashColumns = `${clashIdSql} as id, x.collection,
  x.key, x.key_texts as "keyTexts", x.other, x.other_texts as "otherTexts",
  x.index_name as index, ${msSql('x.since')} as "sinceMs", x.problem`;

/**
 * SQL: whether the clash `x` needs a decision. It needs no decision yet if the blocking row has a clash of its own.
 * That happens when rows exchange their unique values.
 */
export const needsDecisionSql = `not exists (
  select from pgquorum.clash y where (y.collection, y.key) = (x.collection, x.other))`;

export const clashesSql = (condition: string): string =>
  `select ${clashColumns} from pgquorum.clash x where ${needsDecisionSql} and ${condition}
   order by x.since, x.collection, x.key limit ${clashesMax}`;

/**
 * $1: the collection. $2 and $3: the key that cannot be applied. $4 and $5: the key of the blocking row. $6: the index.
 */
export const noteClashSql = `insert into pgquorum.clash as x
  (collection, key, key_texts, other, other_texts, index_name)
  select c.name, $2, $3::jsonb, $4, $5::jsonb, $6 from pgquorum.collection c where c.name = $1
  on conflict (collection, key) do update set other = excluded.other, other_texts = excluded.other_texts,
    index_name = excluded.index_name, since = excluded.since, problem = null, tried_at = null
  where x.other <> excluded.other`;

/** Joins the reports of all nodes. The oldest clash comes first. */
export function clashesOf(noted: readonly NotedClash[]): Clash[] {
  const sorted = noted.toSorted((a, b) => a.sinceMs - b.sinceMs);
  return [...Map.groupBy(sorted, ({ id }) => id)].map(([id, reports]) => {
    const { collection, index, key, other, sinceMs } = reports[0]!;
    const problem = reports.find((report) => report.problem !== null)?.problem ?? null;
    return {
      id,
      collection,
      index,
      keys: [key, other].toSorted(),
      since: new Date(sinceMs).toISOString(),
      problem,
    };
  });
}
