/**
 * Postgres completes a new slot only after all transactions that were running on the server have ended. This includes
 * prepared transactions, which may have been forgotten.
 */
import { expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { edgeSlot } from '#core/model/names.ts';
import { startCluster } from '../harness/cluster.ts';

test('an edge that makes its slot anew waits for a prepared transaction and brings what it wrote', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const [origin, target] = cluster.numbered.map(({ number }) => number);
  await cluster.dropSlot(0, edgeSlot(cluster.name, origin!, target!));
  await cluster.query(0, `begin; insert into docs values ('k', '[1,2,3]'); prepare transaction 'forgotten'`);
  await cluster.program('replicator', { beside: 1 }).start();
  const waiting = () =>
    cluster.query(
      0,
      `select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'
          and query like '%pg_create_logical_replication_slot%'`,
    );
  await eventually('the edge waits', async () => (await waiting()).length === 1);
  const reported = () =>
    cluster.query<{ problem: string }>(
      1,
      `select problem from pgquorum.source
      where log = 'wal' and problem is not null`,
    );
  const [source] = await eventually('it says what for', async () => {
    const found = await reported();
    return found.length > 0 && found;
  });
  expect(source!.problem).toMatch(
    /node n1: the new slot is created when .* the prepared transaction 'forgotten' in database/,
  );
  expect(await cluster.query(1, 'select id from docs')).toEqual([]);
  await cluster.query(0, `commit prepared 'forgotten'`);
  await eventually('the row is there', async () => (await cluster.query(1, 'select from docs')).length === 1);
  expect(await reported()).toEqual([]);
});
