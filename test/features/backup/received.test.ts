/** What a node says in its heartbeats about the writes of its peers, and what a restore concludes from that. */
import { expect, test } from '@jest/globals';
import { pointBefore, receivedBefore } from '#features/backup/archive/read.ts';
import { limitsOf, type Received } from '#features/backup/archive/received.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { beginResync } from '#core/changelog/resync-state.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { recordMissed } from '#core/replication/apply/parking/parking.pg.ts';
import { Archiving } from './archiving.ts';
import { restoreInto } from './restoring.ts';
import { Taking } from './taking.ts';

test('missed changes and a resync keep the complete moment where it was, while the log is read on', async () => {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  const backup = await archiving.backUp();
  archiving.start();
  cluster.edges.start(1, 0);
  const node = cluster.numbered[0]!;
  const origin = cluster.numbered[1]!.number;
  const heard = async () => {
    await cluster.edges.caughtUp();
    // Wait twice, because the heartbeat that ends the first wait may have begun before the node had caught up.
    for (let turn = 0; turn < 2; turn += 1) await archiving.untilReached(backup, await archiving.moment());
    return (await receivedBefore(backup, await pointBefore(backup, Infinity)))!.origins[0]!;
  };
  const before = await heard();
  expect(before).toMatchObject({ origin: 'n2', appliedMs: before.readMs, obstacle: null });

  await withClient(node.address.url, (client) =>
    recordMissed(client, { collection: 'docs', origin, reason: 'test' }),
  );
  const missed = await heard();
  expect(missed).toMatchObject({ appliedMs: before.appliedMs, obstacle: 'missed', collections: ['docs'] });
  expect(missed.readMs).toBeGreaterThan(before.readMs);

  await archiving.query('delete from pgquorum.pause');
  await withClient(node.address.url, (client) =>
    beginResync(client, { origin, log: 'wal', reason: 'test', phase: 'copying', synced: null }),
  );
  expect(await heard()).toMatchObject({ readMs: missed.readMs, obstacle: 'resync', collections: null });
});

test('a restore asks if a write arrived seconds after its moment, or if an origin is silent', async () => {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  using taking = new Taking(cluster, { settings: { backupAllowedTargets: [archiving.folder] } });
  cluster.edges.startAll();
  archiving.start();
  await taking.finish(await taking.start({ target: archiving.folder, archive: true }));
  const target = await openTarget(archiving.settings);
  const { id, nodes } = await readManifest(target);
  const backup = { target, backup: id, node: nodes[0]!, schema: '' };
  const from = { target: () => Promise.resolve(target) };
  const archived = async (afterMs = 0): Promise<{ to: string }> => {
    const timeMs = Math.ceil((await archiving.moment()).timeMs) + afterMs;
    await archiving.untilReached(backup, { timeMs: timeMs + 1 });
    return { to: new Date(timeMs).toISOString() };
  };
  const catchUp = async (): Promise<void> => {
    await cluster.edges.caughtUp();
    for (let turn = 0; turn < 2; turn += 1) await archived();
  };

  // Until the next heartbeat of the peer arrives, the archived node cannot know whether the peer has written anything.
  const quiet = await archived();
  const copy = await restoreInto(cluster, from, { ...quiet, as: 'copy', dryRun: true });
  expect(copy).toMatchObject({ complete: false, warnings: [expect.stringMatching(/n2 .*may be missing/)] });
  await catchUp();
  expect(await restoreInto(cluster, from, quiet)).toMatchObject({ complete: true, warnings: [] });

  await cluster.edges.stop();
  await cluster.query(1, `insert into docs values ('late', '[1,2,3]')`);
  const lagging = await archived(1100);
  cluster.edges.startAll();
  await catchUp();
  await expect(restoreInto(cluster, from, lagging)).rejects.toMatchObject({ code: 'restore_incomplete' });

  await cluster.edges.stop();
  await archiving.query(`update pgquorum.progress set commit_time = commit_time - interval '1 hour'`);
  await archived();
  const silent = await archived();
  for (const request of [silent, {}, { backup: id }])
    await expect(restoreInto(cluster, from, request)).rejects.toMatchObject({
      code: 'restore_incomplete',
      detail: expect.stringContaining('n2 or its replicator is down'),
    });
});

test('a backup that could not wait for a peer overwrites only with consent', async () => {
  await using archiving = await Archiving.open(2);
  const { cluster } = archiving;
  using taking = new Taking(cluster, { catchUpWithinMs: 0 });
  await taking.backUp();
  await expect(restoreInto(cluster, taking)).rejects.toMatchObject({
    code: 'restore_incomplete',
    detail: expect.stringContaining('had not applied the latest writes'),
  });
});

test('the writes of a node that may hold shards and is not archived count only up to the snapshot', () => {
  const from = (origin: string) => ({
    origin,
    readMs: 900,
    appliedMs: 900,
    obstacle: null,
    collections: null,
  });
  const received: Received = {
    atMs: 1000,
    sentMs: 1000,
    clockErrorMs: 0,
    backups: null,
    origins: [from('n2'), from('n3')],
  };
  expect(limitsOf('n1', received, { nodes: ['n1', 'n2'], inPartsSinceMs: 500 })).toEqual([
    { node: 'n1', origin: 'n3', completeMs: 500, obstacle: 'not_archived' },
  ]);
});
