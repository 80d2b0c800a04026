/** Writes transactions on the first node of a cluster, and reads how they have arrived on the second. */
import type pg from 'pg';
import { rowByRowCounts } from '#core/platform/observability/row-by-row.ts';
import type { Cluster } from '../harness/cluster.ts';

/** A statement that inserts the keys <prefix>1 to <prefix><count>. */
export const insert = (prefix: string, count: number, table = 'docs'): string =>
  `insert into ${table} (id) select '${prefix}' || i from generate_series(1, ${count}) i`;

export async function commitEach(cluster: Cluster, ...transactions: readonly string[]): Promise<void> {
  for (const transaction of transactions) await cluster.query(0, transaction);
}

/** Runs a statement on the second node in a transaction that stays open. */
export async function holding(cluster: Cluster, statement: string): Promise<pg.Client> {
  const user = await cluster.session(1);
  await user.query(`begin; ${statement}`);
  return user;
}

/** The number of rows that each transaction of the target wrote, in the order of their keys. */
export async function sizes(cluster: Cluster): Promise<number[]> {
  const sql = 'select count(*)::int as size from docs group by xmin::text order by min(id collate "C")';
  return (await cluster.query<{ size: number }>(1, sql)).map(({ size }) => size);
}

export async function marked(cluster: Cluster): Promise<string[]> {
  const sql = `select id from docs where metadata ? 'marked' order by id`;
  return (await cluster.query<{ id: string }>(1, sql)).map(({ id }) => id);
}

/** Returns a function that counts, by reason, the changes that this process has applied row by row since this call. */
export function countedRowByRow(): () => Record<string, number> {
  const before = rowByRowCounts();
  return () => {
    const counted: Record<string, number> = {};
    for (const { target, reason, changes } of rowByRowCounts()) {
      const earlier =
        before.find((count) => count.target === target && count.reason === reason)?.changes ?? 0;
      if (changes > earlier) counted[reason] = (counted[reason] ?? 0) + changes - earlier;
    }
    return counted;
  };
}
