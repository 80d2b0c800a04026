/** Backups and archives while a clock is wrong, and what a restore says about its moment. */
import { expect, jest, test } from '@jest/globals';
import type { RestoreRequest } from '#features/backup/restore/restore-job.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { archiveStatus } from '#features/backup/problems/archive.ts';
import type { Evidence } from '#core/health/problems/evidence.ts';
import { FakeClock, findFakeClock } from '#testing/fake-clock.ts';
import { eventually } from '#testing/wait.ts';
import type { BackupDetails } from '#features/backup/problems/details.ts';
import { startCluster } from '../../harness/cluster.ts';
import { Archiving, type Moment } from './archiving.ts';
import { restoreInto } from './restoring.ts';
import { Taking } from './taking.ts';

const found = findFakeClock();
const yearS = 365 * 86_400;

const available = !('missing' in found);
(available ? test : test.skip)('the moments after a jump of the clock can be restored', async () => {
  if ('missing' in found) throw new Error(found.missing);
  using clock = new FakeClock(found.library);
  await using archiving = await Archiving.open(1, { environment: () => clock.environment });
  const insert = (id: string) => archiving.query('insert into docs (id) values ($1)', [id]);
  clock.set(yearS);
  const backup = await archiving.backUp();
  await insert('ahead');
  clock.set(-yearS);
  await insert('behind');
  clock.set(0);
  // The archive is written seconds later, so the time of reading does not tell when the commits were made.
  const moments: Moment[] = [];
  await archiving.query(`update pgquorum.heartbeat set received = pgquorum.received(null, $1, '{}')`, [
    Date.now(),
  ]);
  for (const id of ['first', 'second']) {
    await insert(id);
    moments.push(await archiving.moment());
  }
  await eventually('seconds have passed', () => Date.now() > moments[0]!.timeMs + 2600);
  archiving.start();
  await archiving.untilReached(backup, { timeMs: Date.now() + 500 });
  for (const { timeMs, state } of moments) expect(await archiving.replayed(backup, timeMs)).toEqual(state);
});

test('a backup that is dated in the future does not stay the newest', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  using taking = new Taking(cluster);
  const right = Date.now;
  const clock = jest.spyOn(Date, 'now').mockImplementation(() => right() + 1000 * yearS);
  await taking.backUp().finally(() => clock.mockRestore());
  const plan = () => restoreInto(cluster, taking, { dryRun: true });
  expect(await plan()).toMatchObject({
    complete: false,
    warnings: [expect.stringContaining('in the future')],
  });
  await cluster.create('later');
  const { id } = await taking.backUp();
  expect(await plan()).toMatchObject({
    backup: id,
    complete: true,
    collections: [{ name: 'docs' }, { name: 'later' }],
  });
});

/** Makes a real backup with an archive. */
async function archived(archiving: Archiving) {
  const { cluster, folder } = archiving;
  using taking = new Taking(cluster, { settings: { backupAllowedTargets: [folder] } });
  archiving.start();
  await taking.finish(await taking.start({ target: folder, archive: true }));
  const target = await openTarget(archiving.settings);
  return {
    plan: (request: RestoreRequest) =>
      restoreInto(cluster, { target: () => Promise.resolve(target) }, { ...request, dryRun: true }),
    /** Returns the present, once the archive has a later heartbeat. */
    passMoment: async (): Promise<string> => {
      const timeMs = Date.now();
      await eventually('a later heartbeat is archived', async () =>
        (await archiving.archives()).some(
          ({ received, wholeMs }) => wholeMs !== null && (received?.sentMs ?? 0) > timeMs,
        ),
      );
      return new Date(timeMs).toISOString();
    },
  };
}

(available ? test : test.skip)('a restore warns if the clock jumped while no replicator ran', async () => {
  if ('missing' in found) throw new Error(found.missing);
  using clock = new FakeClock(found.library);
  await using archiving = await Archiving.open(1, { environment: () => clock.environment });
  const { plan, passMoment } = await archived(archiving);
  const before = await passMoment();
  await archiving.stop();
  clock.set(yearS);
  await archiving.query(`insert into docs (id) values ('misdated')`);
  clock.set(0);
  const during = new Date().toISOString();
  archiving.start();
  await passMoment();
  const after = await passMoment();
  expect(await plan({ to: during })).toMatchObject({
    complete: false,
    warnings: [expect.stringContaining('the clock of n1 jumped')],
  });
  for (const to of [before, after]) expect(await plan({ to })).toMatchObject({ complete: true });
});

test('no moment is complete while a collection is in no backup', async () => {
  await using archiving = await Archiving.open();
  const { plan, passMoment } = await archived(archiving);
  const before = await passMoment();
  await archiving.cluster.create('later');
  const created = await passMoment();
  const after = await passMoment();
  for (const request of [{}, { to: after }])
    expect(await plan(request)).toMatchObject({
      complete: false,
      warnings: [expect.stringContaining('such as later')],
    });
  for (const request of [{ to: before }, { collections: ['docs'] }])
    expect(await plan(request)).toMatchObject({ complete: true });
  const nodes = [{ name: 'n1', details: { archives: await archiving.archives() } }];
  const completeMs = Date.parse(archiveStatus({ nodes } as unknown as Evidence<BackupDetails>)!.completeAt!);
  expect(completeMs).toBeGreaterThan(Date.parse(before));
  expect(completeMs).toBeLessThanOrEqual(Date.parse(created));
});
