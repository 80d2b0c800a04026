/**
 * Scheduled backups with their archive. The schedule starts when the fault of this workload is first injected. At the
 * end, a restore must have exactly the rows of the nodes.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import type { RestoreRequest } from '#features/backup/restore/restore-job.ts';
import { restore } from '#features/backup/restore/restore.pg.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { difference } from '../checkers/states.ts';
import { tablesOf } from '../checkers/cluster.ts';
import { startCluster, type Cluster } from '../cluster.ts';
import { startJob } from '../faults/topology.ts';
import { patient, surely, type Fault, type Run, type Workload } from '../run.ts';
import { accountsOfBank, opening } from './bank.ts';
import { upsert } from './keys.ts';

/** The rows of a table that any of the nodes has. */
async function rowsOf(nodes: readonly TestNode[], table: string): Promise<string[]> {
  const sql = `select to_jsonb(t)::text as line from ${table} t`;
  const found = await Promise.all(nodes.map((node) => query<{ line: string }>(node, sql)));
  return [...new Set(found.flat().map(({ line }) => line))];
}

/** Restores into a new cluster of one node. */
export async function restored(run: Run, request: RestoreRequest) {
  const { cluster } = run;
  const fresh = cluster.use(await startCluster({ count: 1, started: 'nodes' }));
  const result = await restore(request, {
    target: await openTarget({ backupTarget: cluster.env()['PGQUORUM_BACKUP_TARGET']! }),
    nodes: fresh.numbered,
    logger: createLogger({ app: 'test', level: 'silent' }),
    signal: AbortSignal.timeout(600_000),
  });
  run.say(`restored ${JSON.stringify({ backup: result.backup, to: request.to, warnings: result.warnings })}`);
  return { ...result, node: fresh.nodes[0]! };
}

export const archiveHas = (cluster: Cluster, field: 'reachedAt' | 'completeAt', timeMs = Date.now()) =>
  eventually(
    `the archive has its ${field} after ${new Date(timeMs).toISOString()}`,
    async () => {
      const { archive, problems } = await cluster.client().cluster.health();
      if (Date.parse(archive?.[field] ?? '') > timeMs) return archive;
      throw new Error(JSON.stringify({ archive, problems }));
    },
    { ...longWait, everyMs: 500 },
  );

export const backups: Workload = async (run) => {
  const { cluster } = run;
  const api = cluster.client();
  const notes = 'notes';
  const banks = await Promise.all(
    (['everywhere', 'parts', 'leased', 'single'] as const).map((layout) => run.collection(layout)),
  );
  const collections = [notes, ...banks];
  await run.create(notes, {});
  await upsert(api, notes, { id: 'first', embedding: null }, patient);
  const schedule = { everyMs: 600_000, keep: { count: 10 }, verify: 'files' } as const;
  let scheduled: Promise<unknown> | undefined;
  const hasSchedule = () =>
    (scheduled ??= surely('backups have a schedule', () => api.backups.setSchedule(schedule)));

  /**
   * The backup that was made while the write of a note was parked: the id of the note, and the restores to try. The
   * restores run at the end, when the machine is idle.
   */
  let saved: { readonly id: string; readonly requests: readonly RestoreRequest[] } | undefined;

  const parkedDuringBackup: Fault = async ({ place }) => {
    await hasSchedule();
    await archiveHas(cluster, 'reachedAt');
    const session = await cluster.session(place);
    await session.query(`begin; lock table ${notes} in share mode`);
    const id = `note ${run.seconds}`;
    await upsert(api, notes, { id, embedding: null }, patient);
    const parkedSql = `select from pgquorum.parked where collection = '${notes}'`;
    await eventually('the note is parked', async () => (await cluster.query(place, parkedSql)).length > 0);
    // Wait, because a point-in-time restore may miss the writes of its last second without a warning.
    await sleep(2000);
    const moment = new Date();
    const done = await startJob(run, 'backup', () => api.backups.create({ collections }));
    return async () => {
      const backup = (await done()).result!['id'] as string;
      await session.end();
      saved = { id, requests: [{ backup }, { to: moment.toISOString() }] };
      await archiveHas(cluster, 'reachedAt', moment.getTime());
    };
  };

  /** The restore must contain the note, or warn that it may be incomplete. It must contain no partial transfer. */
  async function checkSaved(request: RestoreRequest): Promise<void> {
    const { node, complete, warnings } = await restored(run, { ...request, collections });
    if (complete) expect(await query(node, `select id from ${notes}`)).toContainEqual({ id: saved!.id });
    else expect(warnings).not.toEqual([]);
    if (warnings.some((warning) => warning.includes('transactions'))) return;
    for (const bank of banks) {
      const sql = `select count(*)::int, sum((metadata -> 'balance')::int)::int from ${bank} where id ~ '^account'`;
      const whole = { count: accountsOfBank, sum: accountsOfBank * opening };
      expect([request, bank, await query(node, sql)]).toEqual([request, bank, [whole]]);
    }
  }

  async function checkNewest(): Promise<void> {
    await hasSchedule();
    const { backup } = await archiveHas(cluster, 'completeAt');
    const { node, complete } = await restored(run, { backup });
    for (const table of (await tablesOf(cluster)).values()) {
      const lines = difference(await rowsOf(cluster.members, table), await rowsOf([node], table));
      expect([table, lines]).toEqual([table, []]);
    }
    expect(complete).toBe(true);
  }

  return {
    steps: {},
    pauseMs: 0,
    faults: { 'changes parked during a backup': parkedDuringBackup },
    check: async () => {
      await awaitAll([checkNewest(), ...(saved?.requests ?? []).map(checkSaved)]);
      await surely('the schedule ends', () => api.backups.deleteSchedule());
    },
  };
};
