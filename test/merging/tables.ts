/** Attached tables with counters and merged columns, and writes that do not see each other. */
import { expect } from '@jest/globals';
import type { ConflictRulesRequest } from '#core/tables/conflict-rules.ts';
import type { Cluster } from '../harness/cluster.ts';

export interface MergingTable {
  readonly columns: string;
  readonly conflicts: ConflictRulesRequest;
  /** A `values` list or a query. These rows are inserted before the table is attached. */
  readonly rows?: string;
  /** SQL that is appended to `create table`, such as `partition by`. */
  readonly after?: string;
  readonly request?: object;
}

/** Creates the table on every node, and attaches it under its name. */
export async function attachTable(cluster: Cluster, name: string, table: MergingTable): Promise<void> {
  const { columns, conflicts, rows, after = '', request } = table;
  await cluster.everywhere(`create table ${name} (${columns}) ${after}`);
  if (rows !== undefined) await cluster.query(0, `insert into ${name} ${rows}`);
  const body = { table: `public.${name}`, conflicts, allow: { uniqueConstraints: true }, ...request };
  const answer = await cluster.call<{ job: { id: string } }>('POST', `/v1/collections/${name}/attach`, body);
  expect(answer).toHaveProperty('job');
  expect(await cluster.finished(answer.job.id)).toMatchObject({ state: 'done' });
}

/** Runs one statement on each node, and commits when all have run. A later statement gets a later timestamp. */
export async function concurrently(cluster: Cluster, ...statements: (string | null)[]): Promise<void> {
  await using stack = new AsyncDisposableStack();
  const sessions = [];
  for (const [place, sql] of statements.entries()) {
    if (sql === null) continue;
    const session = stack.use(await cluster.session(place));
    await session.query(`begin; ${sql}; select pg_sleep(0.002)`);
    sessions.push(session);
  }
  for (const session of sessions) await session.query('commit');
}

/** Waits until all nodes have the same states, and returns the rows as texts. */
export async function convergedRows(cluster: Cluster, name: string, columns = '*'): Promise<string[]> {
  await cluster.caughtUp();
  await cluster.converged(name);
  const sql = `select r::text as line from (select ${columns} from ${name} order by 1) r`;
  return (await cluster.query<{ line: string }>(0, sql)).map(({ line }) => line);
}

/** The open conflicts, each as its key, its kind, and the columns that have lost. */
export async function openConflicts(cluster: Cluster, name: string): Promise<string[]> {
  const sql = `select concat_ws(' ', key, kind, loser_crdt #> '{columns,lost}') as line from pgquorum.conflict
    where collection = $1 and state = 'open' order by 1`;
  return (await cluster.query<{ line: string }>(0, sql, [name])).map(({ line }) => line);
}
