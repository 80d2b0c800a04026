/** If the slot that feeds a Kafka topic was created again, the topic has a gap, and all its readers must resync. */
import { expect, test } from '@jest/globals';
import { MemoryLog } from '#core/changelog/memory.ts';
import { logSlot } from '#core/model/names.ts';
import { runResyncedFeed } from '#core/replication/resync/resynced-feed.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { openWal, TestEdge } from '../harness/edges.ts';

test('a reader is in resync before it applies a change from beyond the gap, and begins only one', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: ['docs'],
    log: 'kafka',
    started: 'nodes',
  });
  const origin = cluster.numbered[0]!;
  const target = cluster.numbered[1]!;
  const log = new MemoryLog({ origin: origin.number });
  const feed = (signal: AbortSignal): Promise<void> =>
    runResyncedFeed(
      {
        cluster: cluster.name,
        origin,
        openReader: (start) => openWal(origin, start),
        openAppender: () => Promise.resolve(log.appender()),
        batchSize: 1,
        idleProgressMs: 0,
      },
      signal,
    );
  /**
   * Replicates one row. Returns the state of the edge in the first snapshot that has the row. Nothing executes resyncs
   * here, so a requested resync stays visible.
   */
  const replicate = async (id: string) => {
    await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [id]);
    const stop = new AbortController();
    const feeding = feed(stop.signal);
    const openReader = () => Promise.resolve(log.reader());
    const edge = new TestEdge(cluster.name, origin, target, { log: 'kafka', openReader });
    const stateSql = `select s.state, (select r.reason from pgquorum.resync r),
        (select count(*)::int from pgquorum.event where type = 'resync' and body ->> 'happened' = 'started') as begun
      from pgquorum.source s, docs d where s.log = 'kafka' and d.id = $1`;
    try {
      return await eventually(`${id} arrives`, async () => (await cluster.query(1, stateSql, [id]))[0]);
    } finally {
      stop.abort();
      await Promise.all([feeding, edge.stop()]);
    }
  };
  expect(await replicate('before')).toEqual({ state: 'ready', reason: null, begun: 0 });

  await cluster.dropSlot(0, logSlot(cluster.name, origin.number));
  await cluster.query(0, `insert into docs values ('never in the topic', '[1,2,3]')`);
  await expect(feed(new AbortController().signal)).rejects.toMatchObject({ code: 'position_lost' });

  const reason = 'the slot that feeds the topic of n1 was created again, or the topic has lost changes';
  expect(await replicate('after')).toEqual({ state: 'resync', reason, begun: 1 });
  expect(await replicate('after a restart')).toEqual({ state: 'resync', reason, begun: 1 });
});
