/**
 * Runs the job `backup`. A snapshot ends with its connection, so a job that was interrupted begins again under a new
 * backup id, and removes what it had written. The manifest is stored in the checkpoint before it is written to the
 * target. Only the process that holds the job's lock can store a checkpoint. So a process that has lost the lock cannot
 * write a manifest for files that the next process removes.
 */
import { readTopology } from '#core/topology/index.pg.ts';
import type { Topology } from '#core/topology/index.ts';
import type { JobHandle, JobNode, JobWork } from '#core/jobs/job.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { pause, timeoutSignal, wallClockMs, wallClockText } from '#core/platform/runtime.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { beginArchive } from '../archive/begin.pg.ts';
import { backupFolders, findManifest, hasFiles, removeBackup } from '../format/backups.ts';
import { idsText } from '../format/ids-text.ts';
import {
  backupView,
  manifestName,
  nextBackupId,
  type BackupCollection,
  type Manifest,
  type SplitTransaction,
} from '../format/manifest.ts';
import { removeLeftovers } from '../schedule/retention.ts';
import { holdBackup } from '../targets/hold.ts';
import { openTarget, type TargetSettings } from '../targets/open.ts';
import type { BackupTarget } from '../targets/target.ts';
import type { BackupJob } from './backup-job.ts';
import { chooseNodes } from './choose-nodes.pg.ts';
import { Dumper, isWarningOf, planDumps, rowsToRead, warningsOf, type PlannedCollection } from './dump.pg.ts';
import { awaitBase, BaseBehind, reuseDumps, findBase, inheritedBy } from './increment.pg.ts';
import { openSnapshot, type NodeSnapshot } from './snapshot.pg.ts';
import { exportAtOnce, findSplit, hasTransactions } from './transactions.pg.ts';
import { Sessions } from '#core/postgres/sessions.pg.ts';

export interface BackupNeeds {
  readonly settings: TargetSettings & {
    readonly cluster: string;
    readonly pgBin?: string | undefined;
    readonly failureTimeoutMs?: number;
    readonly archiveIntervalMs?: number;
  };
  readonly logger: Logger;
  /** How long a backup waits for replication, and for a transaction in doubt, before it goes on with a warning. */
  readonly catchUpWithinMs?: number;
  /** How long an incremental backup waits for the archive of its base, beyond the interval between two files. */
  readonly baseWithinMs?: number;
}

interface Attempt extends BackupNeeds {
  readonly job: JobHandle<BackupJob>;
  readonly home: JobNode;
  readonly nodes: readonly JobNode[];
  readonly target: BackupTarget;
  readonly id: string;
  readonly startedAt: Date;
  readonly baseId: string | undefined;
}

const reportEveryMs = 250;
const rollbackWithinMs = 10_000;

export const backupWork =
  (needs: BackupNeeds): JobWork<BackupJob> =>
  async (job, place) => {
    const target = await openTarget(needs.settings, job.arguments.target);
    const resultOf = (manifest: Manifest) => ({ ...backupView(manifest), target: target.place });
    const finished = job.checkpoint?.manifest;
    if (finished !== undefined && (await hasFiles(target, finished))) {
      await writeManifest(target, finished);
      return resultOf(finished);
    }
    const ending = job.id.slice(-6);
    const { signal } = job;
    if (job.isRollback) {
      // A cancellation does not wait for a target that is down. `removeLeftovers` finds these files later.
      await removeAttempts(target, ending, timeoutSignal(rollbackWithinMs)).catch((err: unknown) =>
        needs.logger.warn({ err }, 'the files of a cancelled backup could not be removed'),
      );
      return null;
    }
    const folders = await removeAttempts(target, ending, signal);
    // A scheduled backup skips this cleanup, because the schedule runs it separately, without delaying a backup.
    if (job.arguments.scheduled !== true)
      await removeLeftovers(target, { signal }).catch((err: unknown) =>
        needs.logger.warn({ err }, 'the remains of interrupted backups could not be removed'),
      );
    const take = async (baseId?: string): Promise<Manifest> => {
      const startedAt = new Date(wallClockMs());
      const archived = job.arguments.archive === true ? await archivedBackups(place.nodes) : [];
      const id = nextBackupId(startedAt, ending, [...folders, ...archived]);
      try {
        return await takeBackup({ ...needs, ...place, job, target, id, startedAt, baseId });
      } catch (cause) {
        const cleanup = { signal: signal.aborted ? timeoutSignal(rollbackWithinMs) : signal };
        await removeBackup(target, id, cleanup).catch((err: unknown) =>
          needs.logger.warn(
            { err, backup: id },
            'the files of a backup that has failed could not be removed',
          ),
        );
        if (!(cause instanceof BaseBehind)) throw cause;
        needs.logger.warn({ reason: cause.message }, 'making a full backup instead of an incremental one');
        return take();
      }
    };
    return resultOf(await take(job.arguments.base));
  };

/**
 * Removes the files of earlier attempts, whose backup ids end as the job id does. The ids are not stored in a
 * checkpoint, because that would count as progress, and a job that fails again and again would never end. Returns all
 * folders that the target had.
 */
async function removeAttempts(target: BackupTarget, ending: string, signal: AbortSignal): Promise<string[]> {
  const folders = await backupFolders(target, { signal });
  for (const id of folders)
    if (id.endsWith(ending) && (await findManifest(target, id, { signal })) === null)
      await removeBackup(target, id, { signal });
  return folders;
}

/** The ids of the backups that have an archive on a node. They may be in another target. */
async function archivedBackups(nodes: readonly JobNode[]): Promise<string[]> {
  await using sessions = new Sessions(nodes, { application: 'pgquorum backup', answerWithinMs: 30_000 });
  const found = await awaitAll(
    (await sessions.onLive()).map(({ client }) =>
      client.query<{ backup: string }>('select backup from pgquorum.archive'),
    ),
  );
  return found.flatMap(({ rows }) => rows.map(({ backup }) => backup));
}

/** The manifest is not encrypted, so that gateways and retention can read it without the private key. */
async function writeManifest(target: BackupTarget, manifest: Manifest): Promise<void> {
  await target.write(manifestName(manifest.id), `${JSON.stringify(manifest, null, 2)}\n`, { plain: true });
  failpoint('backup-manifest-written');
}

function aliasesIn(aliases: Topology['aliases'], dumped: Manifest['collections']): Manifest['aliases'] {
  const saved = [...aliases].filter(([, { collection }]) => dumped.some(({ name }) => name === collection));
  return saved.length === 0
    ? undefined
    : Object.fromEntries(saved.map(([name, alias]) => [name, alias.collection]));
}

async function takeBackup(attempt: Attempt): Promise<Manifest> {
  const { job, target, id, baseId, settings, catchUpWithinMs = 15_000, baseWithinMs = 120_000 } = attempt;
  const { collections, scheduled = false } = job.arguments;
  const hasArchive = job.arguments.archive === true && collections === undefined;
  const failure = new AbortController();
  const signal = AbortSignal.any([job.signal, failure.signal]);
  await using held = new AsyncDisposableStack();
  held.adopt(await holdBackup(target, id, job.id, { signal }), (hold) => hold.release());
  try {
    const silentAfterMs = hasArchive ? settings.failureTimeoutMs : undefined;
    const base = !hasArchive || baseId === undefined ? null : await findBase(target, baseId, signal);
    const preferred = base?.nodes.map(({ name }) => name);
    const choice = await chooseNodes({
      ...attempt,
      collections,
      catchUpWithinMs,
      silentAfterMs,
      preferred,
      signal,
    });
    const { snapshots, split } = await openSnapshots({ ...attempt, catchUpWithinMs }, choice.nodes, {
      hasArchive,
      held,
      signal,
    });
    const allEverywhere = hasArchive || (snapshots.length > 1 && (await hasTransactions(snapshots)));
    const increment = base && { id, base, nodes: choice.nodes, snapshots };
    const reused = increment === null ? [] : await reuseDumps(increment);
    const planned = await planDumps(snapshots, { allEverywhere, except: reused.map(({ name }) => name) });
    const { aliases } = await readTopology(snapshots[0]!.sessions[0]);
    const dumper = new Dumper(target, { id, hasArchive }, { failure, signal });
    const dumped = await writeDumps(planned, dumper, job);
    const all = [...reused, ...dumped].toSorted((a, b) => (a.name < b.name ? -1 : 1));
    let inherited: Pick<Manifest, 'earlier' | 'files'> = { files: [] };
    if (increment !== null && reused.length > 0) {
      // Release the locks on the tables first, so that no migration waits for the archive.
      await awaitAll(snapshots.map(async (snapshot) => snapshot[Symbol.asyncDispose]()));
      const withinMs = baseWithinMs + (settings.archiveIntervalMs ?? 0);
      await awaitBase(increment, { target, withinMs, signal });
      inherited = inheritedBy(reused, increment.base);
    }
    const manifest: Manifest = {
      format: 1,
      id,
      cluster: settings.cluster,
      startedAt: attempt.startedAt.toISOString(),
      finishedAt: wallClockText(),
      isOfAll: collections === undefined,
      isScheduled: scheduled,
      hasArchive,
      nodeNumbers: choice.nodeNumbers,
      nodes: snapshots.map(({ node }) => node),
      collections: all,
      earlier: inherited.earlier,
      ...(target.recipients.length > 0 && { recipients: [...target.recipients] }),
      aliases: aliasesIn(aliases, all),
      splitTransactions: split,
      files: [...inherited.files, ...dumper.files].toSorted((a, b) => (a.name < b.name ? -1 : 1)),
      warnings: [
        ...choice.warnings,
        ...planned.flatMap((plan, at) => warningsOf(plan, dumped[at]!)),
        ...(base?.warnings ?? []).filter((text) =>
          reused.some((collection) => isWarningOf(collection, text)),
        ),
        ...(hasArchive ? [] : splitWarnings(split)),
      ],
    };
    await job.reportLast({ done: dumper.rowsRead, total: dumper.rowsRead, unit: 'rows' }, { manifest });
    failpoint('backup-files-written');
    await writeManifest(target, manifest);
    return manifest;
  } catch (cause) {
    // Report the first error. It has closed the sessions, so `cause` may be only a consequence of it.
    signal.throwIfAborted();
    throw cause;
  }
}

/** The snapshots stay open until `held` is disposed of. */
async function openSnapshots(
  {
    job,
    target,
    id,
    settings,
    logger,
    catchUpWithinMs: withinMs,
  }: Attempt & { readonly catchUpWithinMs: number },
  nodes: readonly JobNode[],
  { hasArchive, held, signal }: { hasArchive: boolean; held: AsyncDisposableStack; signal: AbortSignal },
): Promise<{ snapshots: NodeSnapshot[]; split: SplitTransaction[] }> {
  const { cluster, pgBin } = settings;
  const { collections } = job.arguments;
  const onWaiting = (what: string) => logger.info({ backup: id }, `a backup waits: ${what}`);
  await using atOnce =
    hasArchive || nodes.length === 1 ? null : await exportAtOnce(nodes, { withinMs, signal });
  // Open all snapshots in parallel, because pg_dump needs hundreds of round trips per node. Otherwise the tables of the
  // first node would stay locked for all that time.
  const opening = nodes.map(async (node, at) => {
    const request = { cluster, node, backup: id, place: target.place, signal, onWaiting };
    const exportSnapshot = hasArchive
      ? async () => held.use(await beginArchive(request))
      : atOnce === null
        ? undefined
        : () => Promise.resolve(atOnce.exported[at]!);
    return held.use(await openSnapshot({ node, collections, exportSnapshot, pgBin, signal }));
  });
  const snapshots = await awaitAll(opening);
  const split = atOnce?.split ?? (nodes.length > 1 ? await findSplit(nodes, snapshots, signal) : []);
  return { snapshots, split };
}

/** The warning lists the transactions with the most dumped parts first, because `idsText` shortens a long list. */
function splitWarnings(split: readonly SplitTransaction[]): string[] {
  if (split.length === 0) return [];
  const ids = split.toSorted((a, b) => b.dumped.length - a.dumped.length).map(({ id }) => id);
  return [
    `a transaction was in doubt, so the backup may have only a part of these transactions: ${idsText(ids)}`,
  ];
}

async function writeDumps(
  planned: readonly PlannedCollection[],
  dumper: Dumper,
  job: JobHandle<BackupJob>,
): Promise<BackupCollection[]> {
  const expected = rowsToRead(planned);
  const over = new AbortController();
  const reporting = (async () => {
    for (; !over.signal.aborted; await pause(reportEveryMs, over.signal)) {
      const done = dumper.rowsRead;
      await job.report({ done, total: Math.max(done, expected), unit: 'rows' });
    }
    // If a report fails, the job has lost its lock or is cancelled. The error can be ignored, because `job.signal` then
    // aborts the dumps.
  })().catch(() => undefined);
  try {
    const dumped: BackupCollection[] = [];
    for (const plan of planned) dumped.push(await dumper.write(plan));
    return dumped;
  } finally {
    over.abort();
    await reporting;
  }
}
