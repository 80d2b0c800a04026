/** A delta that is parked until its whole row is fetched has been read from the log, but must not count as applied. */
import { expect, test } from '@jest/globals';
import { listCollections } from '#core/tables/catalog.pg.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { isReached } from '#core/quorum/replica/postgres/token-reached.pg.ts';
import { findWrites } from '#core/quorum/replica/postgres/arrivals.pg.ts';
import type { Token } from '#core/quorum/replica/token.ts';
import { awaitBarriers, barriersOf, type Unapplied } from '#core/replication/drain/drain.ts';
import { logsOf, PostgresLog } from '#core/replication/drain/log-replica.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster } from '../harness/cluster.ts';
import { movingOptions } from '../shards/moving.ts';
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

test('a drain does not wait for changes that are parked after it has reached its barriers', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const client = await cluster.session(1);
  // Before each check of the drain, the parked change goes and a new one comes, as with a row that is always written.
  const replaceParked = `with applied as (delete from pgquorum.parked)
    insert into pgquorum.parked (origin, collection, key, payload) values (1, 'docs', 'hot', '')`;
  class BusyLog extends PostgresLog {
    override async lastUnapplied(which: Unapplied, upTo: number): Promise<number> {
      await client.query(replaceParked);
      return super.lastUnapplied(which, upTo);
    }
  }
  const target = new BusyLog({ node: cluster.numbered[1]!, client });
  expect(await awaitBarriers([], [target], { collections: ['docs'], withinMs: 10_000 })).toEqual([]);
});

test('a parked delta outlasts its origin, and goes with its shard to the new replica', async () => {
  await using cluster = await startCluster({ started: 'nodes' });
  await cluster.create('docs', { dimension, shards: 1 });
  await cluster.query(0, `insert into docs values ('k', array_fill(1, array[${dimension}]))`);
  cluster.edges.start(0, 1);
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(`begin; update docs set embedding = array_fill(2, array[${dimension}])`);
  await cluster.query(0, `update docs set metadata = '{"n": 1}'`);
  await eventually('the whole state is stored', async () => {
    return (await cluster.query(1, 'select from pgquorum.parked where not lacks_row')).length === 1;
  });
  await cluster.edges.stop();
  await (await cluster.session(0)).query('begin; lock table docs');

  // The new replica refuses the row too, and keeps it once, however often the move is repeated.
  await cluster.query(2, `alter table docs add check (not metadata ? 'n')`);
  await user.query('commit');
  const { copier } = movingOptions(cluster, { collection: 'docs', shard: 0, from: 'n2', to: 'n3' });
  const place = { collection: 'docs', shard: 0 as ShardNumber };
  for await (const _ of copier.copy(place, { source: 'n2', target: 'n3', after: null }));
  const compare = () => copier.compare(place, { sources: ['n2'], target: 'n3' });
  await compare();
  await compare();
  expect(await parked(cluster, 2)).toBe(1);

  cluster.edges.start(2, 1);
  await unpaused(cluster);
  expect(await cluster.query(1, 'select (embedding::real[])[1] as first, metadata from docs')).toEqual([
    { first: 1, metadata: { n: 1 } },
  ]);
});
