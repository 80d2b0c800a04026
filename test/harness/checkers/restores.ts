/** Checks that a restore of drawn tables equals the history at its moment, or says what it lacks. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Cluster } from '../cluster.ts';
import { patient, type Checker, type Run } from '../run.ts';
import { archiveHas, restored } from '../workloads/backups.ts';
import type { Writers } from '../workloads/drawn.ts';
import { upsert } from '../workloads/keys.ts';
import { excusesOf, expectNone, notesSql, rowsSql } from './drawn.ts';
import { missingWrites, writesAfter, type Row, type Write } from './history.ts';
import { difference } from './states.ts';

/** A restore may lack the writes of its last second without a warning, and of ten if the row was written again. */
const unwarnedMs = { inserts: 1100, updates: 11_000 };

/** A warning excuses only the writes after the time that it names. */
const lacksSinceMs = (warning: string): number =>
  Date.parse(/committed after (\S+Z)/.exec(warning)?.[1] ?? '1970');

/** A moment at which the clients wrote. While a clock is wrong, a restore to it may stop anywhere in a span of time. */
export interface BusyMoment {
  readonly atMs: number;
  readonly earliestMs: number;
  readonly latestMs: number;
}

export const exactMoment = (atMs: number): BusyMoment => ({ atMs, earliestMs: atMs, latestMs: atMs });

/** Waits for new heartbeats that find all clocks right. From then on, the archive dates commits exactly. */
export async function archiveKnowsTime(cluster: Cluster): Promise<void> {
  const sql = `select from pgquorum.heartbeat h join pgquorum.node using (number)
    where not exists (select from pgquorum.archive where ended is null)
      or (h.received -> 'sentMs')::float8 between $1 and $2 and (h.received -> 'clockErrorMs')::float8 = 0`;
  const beganMs = Date.now();
  await eventually('each archived node finds its clock right', async () =>
    (await cluster.everywhere(sql, [beganMs, Date.now()])).every((rows) => rows.length > 0),
  );
  await archiveHas(cluster, 'completeAt');
}

export function restoreChecker({ tables, notes }: Writers, busy: BusyMoment): Checker {
  async function linesOf(nodes: readonly TestNode[]): Promise<string[]> {
    const statements = [notesSql, ...tables.map(rowsSql)];
    const found = await Promise.all(nodes.flatMap((node) => statements.map((sql) => query(node, sql))));
    return found.flat().map((row) => JSON.stringify(row));
  }

  /** Returns a moment without writes that health calls archived, and its rows. Writes follow it. */
  async function passIdleMoment({ cluster }: Run) {
    await archiveHas(cluster, 'completeAt');
    const expected = await linesOf(cluster.members);
    await sleep(unwarnedMs.inserts);
    const to = new Date().toISOString();
    await sleep(100);
    await cluster.everywhere(`insert into store.notes values ('too late ' || gen_random_uuid())`);
    await archiveHas(cluster, 'completeAt');
    return { to, expected };
  }

  /** Health has called the archive complete, so no warning can excuse a difference. */
  const idleMomentIsRestored = async (run: Run, to: string, expected: readonly string[]) => {
    const { node, complete } = await restored(run, { to });
    expect({ complete, lines: difference(expected, await linesOf([node])) }).toEqual({
      complete: true,
      lines: [],
    });
  };

  /** The new collection needs a new backup, which the restore must prefer to all earlier ones. */
  const newestStateIsRestored: Checker = async (run) => {
    const { cluster } = run;
    await run.create('latest', {});
    await upsert(cluster.client(), 'latest', { id: 'last', embedding: null }, patient);
    await archiveHas(cluster, 'completeAt');
    const { node, collections } = await restored(run, {});
    expect(collections.map(({ name }) => name)).toContain('latest');
    expect(difference(await linesOf(cluster.members), await linesOf([node]))).toEqual([]);
    expect(await query(node, 'select id from latest')).toEqual([{ id: 'last' }]);
  };

  const busyMomentIsRestored: Checker = async (run) => {
    const to = new Date(busy.atMs).toISOString();
    const { node, complete, warnings, completedTransactions } = await restored(run, { to });
    if (!complete) expect(warnings).not.toEqual([]);
    const wholeMs = Math.min(busy.earliestMs, ...(complete ? [] : warnings.map(lacksSinceMs)));
    const due = (writes: readonly Write[], marginMs: number) =>
      writes.filter(({ acknowledgedMs }) => (acknowledgedMs ?? Infinity) < wholeMs - marginMs);
    // A restore includes later writes if it has to complete a transaction.
    const lastMs = completedTransactions.length > 0 ? Infinity : busy.latestMs;
    const noteRows = await query<Row>(node, notesSql);
    expect(missingWrites(due(notes, unwarnedMs.inserts), { rows: noteRows })).toEqual([]);
    expect(writesAfter(lastMs, notes, noteRows)).toEqual([]);
    await expectNone(tables, async (table) => {
      const rows = await query<Row>(node, rowsSql(table));
      const places = { rows, ...(await excusesOf(run.cluster, table)) };
      return [
        ...missingWrites(due(table.writes, unwarnedMs.updates), places),
        ...writesAfter(lastMs, table.writes, rows),
      ];
    });
  };

  return async function restoresEqualHistory(run) {
    const { to, expected } = await passIdleMoment(run);
    await Promise.all([
      run.guard('idleMomentIsRestored', () => idleMomentIsRestored(run, to, expected)),
      run.guard('busyMomentIsRestored', () => busyMomentIsRestored(run)),
      run.guard('newestStateIsRestored', () => newestStateIsRestored(run)),
    ]);
  };
}
