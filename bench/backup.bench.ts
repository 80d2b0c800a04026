/**
 * Measures a backup and a restore of one collection on one node, beside pg_dump and pg_restore of its table and its
 * version table, with their default options. A replicator runs the jobs in its own process. The time runs from the
 * start of the job until it is done, with its indexes. Each restore goes into a new server.
 *
 *     npx node dist/bench/backup.bench.js [small] [wide]
 */
import { execFile } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { restoreJob } from '#core/backup/restore/restore-job.ts';
import { backupJob } from '#core/backup/take/backup-job.ts';
import { readJob, startJob } from '#core/jobs/job-store.pg.ts';
import { isFinished, type JobRequest } from '#core/jobs/job.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { until } from '#core/platform/loops.ts';
import { withClient } from '#embedded/database.pg.ts';
import { query } from '#testing/query.pg.ts';
import type { Servers } from '#testing/servers.pg.ts';
import { testInstallation } from '#testing/template.pg.ts';
import {
  chosen,
  finish,
  full,
  median,
  rate,
  rounds,
  say,
  show,
  size,
  title,
  whole,
} from './setup/figures.ts';
import { ReplicatorProcess } from './setup/replicator.ts';
import { RowSource, smallRows, upsertMany, wideRows } from './setup/rows.ts';
import { addresses, clusterName, makeCollection, settle, startBenchServers } from './setup/servers.ts';
import { byIndex, indexOnTable } from './setup/vector-index.ts';

const index = indexOnTable();
const variants = {
  small: { shape: smallRows, rows: size('SMALL_ROWS', full ? 1_000_000 : byIndex(20_000, 100_000)) },
  wide: { shape: wideRows, rows: size('WIDE_ROWS', full ? 100_000 : byIndex(5000, 10_000)) },
};
const ratioMin = 0.8;
const memoryMaxMb = 512;
const table = 'docs';

async function startNode(): Promise<Servers> {
  const servers = await startBenchServers(1);
  await initCluster({ nodes: addresses(servers.nodes), cluster: clusterName, log: 'wal' });
  return servers;
}

const programsOf = async ({ nodes }: Servers): Promise<string> =>
  (await testInstallation(nodes[0]!.major)).folder!;

async function timeProgram(servers: Servers, name: string, args: readonly string[]): Promise<number> {
  const file = join(await programsOf(servers), name);
  await settle(servers.nodes);
  const began = performance.now();
  await promisify(execFile)(file, [`--dbname=${servers.nodes[0]!.url}`, ...args]);
  return performance.now() - began;
}

async function timeJob(
  servers: Servers,
  target: string,
  request: JobRequest,
): Promise<{ ms: number; mb: number }> {
  const { name, url } = servers.nodes[0]!;
  const settings = { PGQUORUM_BACKUP_TARGET: target, PGQUORUM_PG_BIN: await programsOf(servers) };
  await using replicator = await ReplicatorProcess.start({ pair: { servers }, serves: [name], settings });
  await settle(servers.nodes);
  return await withClient(url, async (client) => {
    const leads = async () =>
      (await client.query('select from pgquorum.topology where leader is not null')).rowCount === 1;
    await until(leads, { everyMs: 20 });
    let job = await startJob(client, request);
    await until(async () => (job = (await readJob(client, job.id))!).state !== 'waiting', { everyMs: 10 });
    const began = performance.now();
    await until(async () => isFinished((job = (await readJob(client, job.id))!).state), { everyMs: 20 });
    if (job.state !== 'done') throw new Error(`${JSON.stringify(job.error)}\n${replicator.complaints}`);
    return { ms: performance.now() - began, mb: replicator.memory().highest * 1.048576 };
  });
}

async function expectRows({ nodes }: Servers, rows: number): Promise<void> {
  for (const relation of [`public.${table}`, `pgquorum.version_${table}`]) {
    const [found] = await query<{ count: number }>(
      nodes[0]!,
      `select count(*)::int as count from ${relation}`,
    );
    if (found!.count !== rows) throw new Error(`${relation} has ${found!.count} rows, not ${rows}`);
  }
}

/** pg_restore creates the triggers of both tables, so their functions must exist. */
const triggerFunctionsSql = `select distinct pg_get_functiondef(g.tgfoid) as text from pg_trigger g
  where g.tgrelid in ('public.${table}'::regclass, 'pgquorum.version_${table}'::regclass)`;

async function measure(source: Servers, rows: number) {
  const folder = mkdtempSync(join(source.folder, 'backups-'));
  const [dump, target] = [join(folder, 'dump'), join(folder, 'target')];
  const tables = [`--table=public.${table}`, `--table=pgquorum.version_${table}`];
  const dumpMs = await timeProgram(source, 'pg_dump', ['--format=directory', `--file=${dump}`, ...tables]);
  const backup = await timeJob(source, target, backupJob.request({ target }));
  const loadMs = await (async () => {
    await using servers = await startNode();
    for (const { text } of await query<{ text: string }>(source.nodes[0]!, triggerFunctionsSql))
      await query(servers.nodes[0]!, text);
    const ms = await timeProgram(servers, 'pg_restore', ['--exit-on-error', dump]);
    await expectRows(servers, rows);
    return ms;
  })();
  await using servers = await startNode();
  const restore = await timeJob(servers, target, restoreJob.request({ target }));
  await expectRows(servers, rows);
  rmSync(folder, { recursive: true });
  return { backup: { ...backup, baseMs: dumpMs }, restore: { ...restore, baseMs: loadMs } };
}

for (const variant of chosen(['small', 'wide'] as const)) {
  const { shape, rows } = variants[variant];
  title(`${whole(rows)} rows of ${shape.dimension} dimensions`);
  await using source = await startNode();
  await makeCollection(source.nodes, table, index, shape.dimension);
  await withClient(source.nodes[0]!.url, async (client) => {
    for (const batch of (await RowSource.of(client, shape)).batches('row', rows, 500))
      await upsertMany(client, table, batch);
  });
  const measured = [];
  for (let round = 1; round <= rounds; round++) {
    const { backup, restore } = await measure(source, rows);
    measured.push({ backup, restore });
    say(
      `  round ${round}: backup ${whole(backup.ms)} ms, pg_dump ${whole(backup.baseMs)} ms; ` +
        `restore ${whole(restore.ms)} ms, pg_restore ${whole(restore.baseMs)} ms`,
    );
  }
  for (const [name, against] of [
    ['backup', 'pg_dump'],
    ['restore', 'pg_restore'],
  ] as const) {
    const all = measured.map((one) => one[name]);
    const ratio = median(all.map(({ ms, baseMs }) => baseMs / ms));
    const mb = Math.max(...all.map((one) => one.mb));
    const value = `${whole(median(all.map(({ ms }) => rate(rows, ms))))} rows/s`;
    show({ name, value, ratio, against, goal: { text: `at least ${ratioMin}`, met: ratio >= ratioMin } });
    show({
      name: `${name}: peak memory of the replicator`,
      value: `${whole(mb)} MB`,
      goal: { text: `under ${memoryMaxMb} MB`, met: mb < memoryMaxMb },
    });
  }
}
finish();
