/** A change stream reads a copy of another slot. The reader of that slot does not wait for the copy. */
import { expect, test } from '@jest/globals';
import { lsnFromText } from '#core/changelog/lsn.ts';
import { SlotStream } from '#core/changelog/wal/slot.pg.ts';
import { edgeSlot } from '#core/model/names.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster } from '../harness/cluster.ts';

test.each([
  ['advances', 'select pg_replication_slot_advance($1, pg_current_wal_flush_lsn())'],
  ['is dropped', 'select pg_drop_replication_slot($1)'],
])('if the newest slot %s just before it is copied, an older one is copied', async (_, sql) => {
  await using cluster = await startCluster({ started: 'nodes' });
  const [origin, ...peers] = cluster.numbered;
  const copyOf = peers.map(({ number }) => edgeSlot(cluster.name, origin!.number, number));
  const write = () => cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
  await write();
  const [newest] = await cluster.query<{ lsn: string }>(
    0,
    'select end_lsn::text as lsn from pg_replication_slot_advance($1, pg_current_wal_flush_lsn())',
    [copyOf[0]],
  );
  await write();

  await using proxy = await FaultProxy.beforeUrl(origin!.address.url);
  let copies = 0;
  proxy.toServer.holdUntil = (piece) =>
    piece.includes('pg_copy_logical') && ++copies === 1 ? cluster.query(0, sql, [copyOf[0]]) : null;
  const stream = new SlotStream({
    node: { ...origin!.address, url: proxy.through(origin!.address.url) },
    slot: `${copyOf[0]}_copy`,
    copyOf,
    from: lsnFromText(newest!.lsn),
    publication: null,
  });
  await stream.open();
  await stream.close();
  expect(copies).toBe(2);
});
