/** A delta that is parked until its whole row is fetched has been read from the log, but must not count as applied. */
import { expect, test } from '@jest/globals';
import { listCollections } from '#core/collections/catalog.pg.ts';
import { isReached } from '#core/replica/postgres/token-reached.pg.ts';
import { findWrites } from '#core/replica/postgres/arrivals.pg.ts';
import type { Token } from '#core/replica/token.ts';
import { awaitBarriers, barriersOf } from '#core/replication/drain/drain.ts';
import { logsOf } from '#core/replication/drain/log-replica.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { expectAlike, parked, unpaused } from './set-aside.ts';

const dimension = 768;

test('a delta that waits for a fetch does not count for tokens, quorums, purging or hand-overs', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  await cluster.create('docs', { dimension });
  await cluster.query(0, `insert into docs values ('k', array_fill(1, array[${dimension}]))`);
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await cluster.query(1, `update docs set embedding = array_fill(2, array[${dimension}])`);
  await cluster.query(0, `update docs set metadata = '{"n": 1}'`);
  const origin = await cluster.session(0);
  const target = await cluster.session(1);
  const barriers = await barriersOf(logsOf([{ node: cluster.numbered[0]!, client: origin }]));
  const [dot] = await cluster.query<{ origin: number; counter: number }>(
    0,
    'select origin, counter::int from pgquorum.version_docs',
  );
  const [collection] = await listCollections(target);
  const awaited = { id: 'k', shard: 0, dots: [dot!] };
  const token = (positions: Token['positions']): Token => ({ collection: 'docs', writes: [], positions });
  const counted = async () => ({
    tokenOfWrite: await isReached(target, collection!, token([]), [{ id: 'k', dot: dot! }]),
    tokenOfPosition: await isReached(
      target,
      collection!,
      token([{ origin: dot!.origin, position: barriers[0]!.position, index: 0 }]),
      [],
    ),
    quorum: (await findWrites(target, collection!.table, [awaited])).has(awaited),
    // Purging, verification and all hand-overs wait for barriers in this way.
    caughtUp:
      (
        await awaitBarriers(barriers, logsOf([{ node: cluster.numbered[1]!, client: target }]), {
          collections: ['docs'],
          withinMs: 0,
          signal: new AbortController().signal,
        })
      ).length === 0,
  });

  // The table lock blocks the fetch of the row, but not the reading of the change log.
  await origin.query('begin; lock table docs');
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  expect(await parked(cluster)).toBe(1);
  expect(await counted()).toEqual({
    tokenOfWrite: false,
    tokenOfPosition: false,
    quorum: false,
    caughtUp: false,
  });
  await origin.query('rollback');
  await unpaused(cluster);
  expect(await counted()).toEqual({
    tokenOfWrite: true,
    tokenOfPosition: true,
    quorum: true,
    caughtUp: true,
  });
  cluster.edges.start(1, 0);
  await cluster.edges.caughtUp();
  await expectAlike(cluster, 'docs');
});
