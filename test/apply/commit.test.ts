/**
 * The applier sends the commit together with the writes, without waiting for their results. If a write fails, the
 * commit must have no effect.
 */
import { expect, test } from '@jest/globals';
import { ConcurrentLocalWrite } from '#core/replication/apply/target/outcomes.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction, type SendStatements } from '#core/replication/apply/transaction/transaction.pg.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { SlotReading } from '../harness/slot-reading.ts';

const openSession = (cluster: Cluster): Promise<ApplySession> =>
  ApplySession.open({
    node: cluster.numbered[1]!.address,
    application: 'commit test',
    originName: `pgquorum_${cluster.name}_commit`,
  });

/** Writes rows on the first node, and tries to apply their changes to the second one. */
async function applyRows(cluster: Cluster, count: number, sendStatements: SendStatements): Promise<unknown> {
  await using reading = await SlotReading.start(cluster);
  await cluster.query(
    0,
    `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, $1) i on conflict (id) do update
      set embedding = '[4,5,6]'`,
    [count],
  );
  // The slot is read from its beginning and also returns the writes of earlier calls. So take only the last writes.
  const { last } = (
    await cluster.query<{ last: number }>(0, 'select max(counter)::int as last from pgquorum.version_docs')
  )[0]!;
  const changes = await reading.until(
    'the rows',
    ({ writes }) => writes.some((write) => write.version.dot.counter === last) && writes.slice(-count),
  );
  const session = await openSession(cluster);
  try {
    await applyTransaction(session, {
      kind: 'retry',
      changes,
      actions: 'wait',
      lockTimeoutMs: 1000,
      sendStatements,
    });
    return null;
  } catch (cause) {
    return cause;
  } finally {
    await session.close();
  }
}

const rowsAndVersions = async (cluster: Cluster) =>
  (
    await cluster.query(
      1,
      'select (select count(*)::int from docs) as rows, (select count(*)::int from pgquorum.version_docs) as versions',
    )
  )[0];

test.each([1, 50])(
  'of %i rows nothing stays when the driver refuses to send one of the statements',
  async (count) => {
    await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
    // This statement fails, because the session already has another prepared statement with the name `shards`.
    const refused = (session: ApplySession) => session.run('shards', 'select 1', []);
    expect(await applyRows(cluster, count, refused)).toMatchObject({
      message: expect.stringMatching(/must be unique/),
    });
    expect(await rowsAndVersions(cluster)).toEqual({ rows: 0, versions: 0 });
    expect(await applyRows(cluster, count, () => Promise.resolve())).toBeNull();
    expect(await rowsAndVersions(cluster)).toEqual({ rows: count, versions: count });
  },
);

test('nothing stays when a version is not what it was read as', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  expect(await applyRows(cluster, 1, () => Promise.resolve())).toBeNull();
  await cluster.asSuper(
    1,
    `create function keep_version() returns trigger language plpgsql as $$ begin return null; end $$;
     create trigger keep_version before update on pgquorum.version_docs for each row execute function keep_version();
     alter table pgquorum.version_docs enable always trigger keep_version`,
  );
  expect(await applyRows(cluster, 1, () => Promise.resolve())).toBeInstanceOf(ConcurrentLocalWrite);
  expect(await cluster.query(1, 'select embedding::text as embedding from docs')).toEqual([
    { embedding: '[1,2,3]' },
  ]);
});
