/** Reads the tables of a drawn configuration from all nodes, and judges them by their history (history.ts). */
import { readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { awaitAll } from '#core/postgres/await-all.ts';
import { vectorOf } from '#testing/embedding-endpoint.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../cluster.ts';
import type { Checker } from '../run.ts';
import { keys, type Table } from '../workloads/drawn-tables.ts';
import type { Writers } from '../workloads/drawn.ts';
import { replicasAreEqual } from './cluster.ts';
import {
  isAcknowledged,
  marksIn,
  missingWrites,
  unequalRecords,
  wrongEmbeddings,
  wrongSums,
  wrongTally,
} from './history.ts';
import type { Replica, Row, Tally } from './history.ts';

export const notesSql = 'select id as key, to_jsonb(t) as values from store.notes t';

/** SQL: the rows. A created table also gets the columns `body` and `n`, from its metadata and its CRDT fields. */
export function rowsSql(table: Table): string {
  const parts = ['to_jsonb(t)'];
  if (table.kind === 'created') parts.push(`jsonb_build_object('body', metadata -> 'body')`);
  if (table.kind === 'created' && table.has('counters')) parts.push(`pgquorum.crdt_get('${table.name}', id)`);
  return `select id as key, ${parts.join(' || ')} as values from ${table.relation} t`;
}

const recordsSql = ({ name }: Table): string => `select id, key, coalesce(loser_row, '{}') as values,
  loser_crdt -> 'columns' -> 'lost' as lost from pgquorum.conflict where collection = '${name}'`;

type ConflictRecord = Replica['open'][number];

const rowsOf = async (cluster: Cluster, table: Table) =>
  (await cluster.everywhere<Row>(rowsSql(table))).flat();

/** Returns the conflict records and the replaced marks, which explain why a write is not in its row. */
export async function excusesOf(cluster: Cluster, table: Table) {
  const logged = cluster.servers.map(({ logFile }) =>
    readFileSync(logFile, 'utf8').match(/upsert replaces .*/g),
  );
  return {
    losers: (await cluster.everywhere<ConflictRecord>(recordsSql(table))).flat(),
    replaced: new Set([...table.replaced, ...marksIn(logged)]),
  };
}

/** Throws if `find` returns a violation for any table. */
export async function expectNone(
  tables: readonly Table[],
  find: (table: Table) => Promise<string[]>,
): Promise<true> {
  const found = new Set<string>();
  for (const table of tables) for (const line of await find(table)) found.add(`${table.name}: ${line}`);
  if (found.size > 0) throw new Error(`${found.size} violations:\n${[...found].slice(0, 8).join('\n')}`);
  return true;
}

/** Returns the checkers in their order. The first three wait until replication and the embedder have ended. */
export function historyCheckers({ tables, notes }: Writers): Checker[] {
  const embeddingsFitTexts: Checker = async ({ cluster }) => {
    const embedded = tables.filter((table) => table.has('embedder'));
    const find = async (table: Table) =>
      wrongEmbeddings(await rowsOf(cluster, table), (text) => vectorOf(text, 'first-4'));
    await cluster.caughtUp();
    await eventually('each row has the embedding of its text', () => expectNone(embedded, find), {
      everyMs: 400,
    });
  };

  const openRecordsAreEqual: Checker = ({ cluster }) => {
    const find = async (table: Table) => {
      const held = await cluster.everywhere<{ id: string }>(`select id from pgquorum.version_${table.name}`);
      const open = await cluster.everywhere<ConflictRecord>(`${recordsSql(table)} and state = 'open'`);
      return unequalRecords(held.map((rows, at) => ({ keys: rows.map(({ id }) => id), open: open[at]! })));
    };
    return eventually('the open records are equal', () => expectNone(tables, find), { everyMs: 400 });
  };

  const noValueIsLost: Checker = async (run) => {
    await expectNone(tables, async (table) => {
      const rows = await rowsOf(run.cluster, table);
      const acknowledged = table.writes.filter(isAcknowledged).length;
      const elsewhere = missingWrites(table.writes, { rows }).length;
      run.say(
        `${table.name}: ${acknowledged} acknowledged values, of which ${elsewhere} are not in their rows`,
      );
      return missingWrites(table.writes, { rows, ...(await excusesOf(run.cluster, table)) });
    });
    for (const rows of await run.cluster.everywhere<Row>(notesSql))
      expect(missingWrites(notes, { rows })).toEqual([]);
  };

  const orderedWritesStayInRows: Checker = ({ cluster }) =>
    expectNone(tables, async (table) => {
      const ordered = table.writes.filter(({ key }) => /^(patched|ported)/.test(key));
      return missingWrites(ordered, { rows: await rowsOf(cluster, table) });
    });

  /** An insert has seen the delete before it, so that delete cannot win. */
  const insertsOutliveDeletes: Checker = ({ cluster }) =>
    expectNone(tables, async (table) => {
      const explained = [...table.deleted, ...(await rowsOf(cluster, table)).map(({ key }) => key)];
      return keys.filter((key) => !explained.includes(key)).map((key) => `"${key}" is gone`);
    });

  const sumsAreExact: Checker = ({ cluster }) =>
    expectNone(tables, async (table) => {
      if (!table.has('counters')) return [];
      return wrongSums(
        table.writes,
        (await rowsOf(cluster, table)).filter(({ key }) => !key.startsWith('idle')),
      );
    });

  const sumsOfTriggersAreExact: Checker = ({ cluster }) => {
    const counted = tables.filter((table) => table.has('triggers'));
    const sql = `select (select n::int from store.totals where id = $1) as total,
      array(select mark from store.notes where counted = $1) as receipts`;
    const find = async ({ name, writes }: Table) =>
      (await cluster.everywhere<Tally>(sql, [name])).flat().flatMap((tally) => wrongTally(writes, tally));
    return expectNone(counted, find);
  };

  return [
    embeddingsFitTexts,
    replicasAreEqual,
    openRecordsAreEqual,
    noValueIsLost,
    orderedWritesStayInRows,
    insertsOutliveDeletes,
    sumsAreExact,
    sumsOfTriggersAreExact,
  ];
}

/** A row with a new text must get its embedding and keep it, while all nodes go on updating another column. */
export async function hotRowKeepsEmbedding(cluster: Cluster, table: Table): Promise<void> {
  const sql = `update ${table.relation} set body = 'viewed', n = n + 1 where id = 'idle 0' returning embedding`;
  const viewsNeeded = 45;
  let viewsWithEmbedding = 0;
  const end = new AbortController();
  const view = async (place: number): Promise<void> => {
    await using session = await cluster.session(place);
    while (!end.signal.aborted) {
      const { rows } = await session.query<{ embedding: string | null }>(sql);
      viewsWithEmbedding = rows[0]!.embedding === null ? 0 : viewsWithEmbedding + 1;
      await sleep(70);
    }
  };
  const kept = eventually(
    `a hot row of ${table.name} keeps its embedding`,
    () => viewsWithEmbedding >= viewsNeeded,
  );
  await awaitAll([kept.finally(() => end.abort()), ...cluster.places.map(view)]);
}
