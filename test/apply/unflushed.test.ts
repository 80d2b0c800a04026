/**
 * The target server crashes before its disk has a change that an edge has applied. The log must still have the change,
 * so that it is delivered again.
 */
import { expect, test } from '@jest/globals';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { RenewedLeases } from '#core/leases/renewals.ts';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { ShardPlacement } from '#core/topology/shard-placement.ts';
import { CollectionDirectory } from '#core/ddl/directory/directory.pg.ts';
import { ReplicaRouter } from '#core/quorum/routing/replica-router.pg.ts';
import { Fencing } from '#core/quorum/writes/fencing.ts';
import { QuorumReplicator } from '#core/quorum/writes/quorum-replicator.ts';
import { dotOf, type VersionColumns } from '#core/model/versioning/version-view.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const triesMax = 20;

const has = async (cluster: Cluster, id: string): Promise<boolean> =>
  (await cluster.query(1, 'select from docs where id = $1', [id])).length > 0;

/**
 * Returns a row that was visible on the target and is gone after its crash. Nobody reads the log at that time, so the
 * row cannot have been delivered again.
 */
async function loseOne(cluster: Cluster, target: TestServer): Promise<string> {
  for (let tries = 1; tries <= triesMax; tries += 1) {
    const edge = cluster.edges.start(0, 1);
    const id = `row ${tries}`;
    await cluster.query(0, `insert into docs (id, embedding) values ('${id}', '[1,2,3]')`);
    await eventually('the row is applied', () => has(cluster, id), { everyMs: 1 });
    await target.kill9();
    await edge.stop();
    await target.start();
    if (!(await has(cluster, id))) return id;
  }
  throw new Error('the disk had all rows in time: this shows nothing');
}

// With this setting, the server flushes its WAL only when a transaction commits synchronously, or after 10 s.
const settings = { wal_writer_delay: '10s' };
const start = () =>
  startCluster({ count: 2, servers: { settings }, collections: ['docs'], started: 'nodes' });

test('the log is told that a change is held when the disk of the target has it', async () => {
  await using cluster = await start();
  for (const id of ['first', 'second', 'third']) {
    const edge = cluster.edges.start(0, 1);
    await cluster.query(0, `insert into docs (id, embedding) values ('${id}', '[1,2,3]')`);
    const [at] = await cluster.query<{ lsn: string }>(0, 'select pg_current_wal_insert_lsn()::text as lsn');
    await eventually(
      'the change is confirmed',
      async () =>
        (
          await cluster.query(0, 'select from pg_replication_slots where confirmed_flush_lsn >= $1::pg_lsn', [
            at!.lsn,
          ])
        ).length > 0,
      { everyMs: 1 },
    );
    await cluster.servers[1]!.kill9();
    await edge.stop();
    await cluster.servers[1]!.start();
    expect({ id, there: await has(cluster, id) }).toEqual({ id, there: true });
  }
});

test('a change that a crash of the target takes back is applied again', async () => {
  await using cluster = await start();
  const lost = await loseOne(cluster, cluster.servers[1]!);
  cluster.edges.start(0, 1);
  await eventually('the row is applied again', () => has(cluster, lost));
  expect(await cluster.state(1, 'docs')).toEqual(await cluster.state(0, 'docs'));
});

test.each([
  { way: 'its state is read', waits: false },
  { way: 'the gateway waits for the log', waits: true },
])('a node counts for the level of a write once its disk has it: $way', async ({ waits }) => {
  await using cluster = await start();
  cluster.edges.start(0, 1);
  const nodes = new Nodes(cluster.numbered, { poolMax: 2 });
  const directory = new CollectionDirectory(nodes);
  const logger = createLogger({ app: 'test', level: 'silent' });
  const states = new ReplicaStates({ nodes, sessionsMax: 1, logger });
  const placement = new ShardPlacement(nodes.all, { placement: 'ketama' });
  const router = new ReplicaRouter({ nodes, states, placement, directory });
  const network = new PostgresLeaseNetwork(cluster.name, cluster.addresses());
  const fencing = new Fencing(new RenewedLeases(network).reader);
  const replicator = new QuorumReplicator({ router, fencing, logger });
  const lsn = async (what: 'flush' | 'insert'): Promise<bigint> => {
    const text = `select (pg_current_wal_${what}_lsn() - '0/0')::text as at`;
    return BigInt((await cluster.query<{ at: string }>(1, text))[0]!.at);
  };
  try {
    for (let tries = 1; ; tries += 1) {
      if (tries > triesMax) throw new Error('the disk had all rows in time: this shows nothing');
      const id = `row ${tries}`;
      await eventually('writes wait for the log', () =>
        states.latencyOf(nodes.all[0]!, nodes.all[1]!).isFast(monotonicMs()),
      );
      await cluster.query(0, `insert into docs (id, embedding) values ($1, '[1,2,3]')`, [id]);
      await eventually('the row is applied', () => has(cluster, id), { everyMs: 1 });
      const written = await lsn('insert');
      const wasFlushed = (await lsn('flush')) >= written;
      const [version] = await cluster.query<VersionColumns & { shard: ShardNumber }>(
        1,
        'select origin, counter::text as counter, shard from pgquorum.version_docs where id = $1',
        [id],
      );
      const key = {
        id,
        shard: version!.shard,
        dots: [dotOf(version!)],
        acked: new Set<string>(),
        sets: [],
      };
      const collection = await directory.get('docs', deadlineIn(5000));
      const source = nodes.byName('n1')!;
      const target = nodes.byName('n2')!;
      if (waits) {
        const arrived = await states.arrived(target, source, { collection, keys: [key] });
        if (!arrived.has(key)) continue; // `arrived` was called too late; try again
      } else {
        await replicator.replicateFrom(target, [key], {
          collection,
          level: 'quorum',
          deadline: deadlineIn(5000),
        });
        expect([...key.acked]).toContain('n2');
      }
      expect((await lsn('flush')) >= written).toBe(true);
      if (!wasFlushed) return;
    }
  } finally {
    await states.close();
    await nodes.close();
  }
});
