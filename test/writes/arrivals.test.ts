/** Writes at QUORUM or ALL that the change log delivers to the other replicas, while the gateway waits for them. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { randomBytes } from 'node:crypto';
import { setImmediate } from 'node:timers/promises';
import type { Node } from '#core/nodes/node.pg.ts';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { CollectionDirectory } from '#core/ddl/directory/directory.pg.ts';
import { keyedRequestId } from '#core/model/versioning/request-id.ts';
import { dotOf, type VersionColumns } from '#core/model/versioning/version-view.ts';
import type { ShardNumber } from '#core/model/versioning/version.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { LogLatency } from '#core/quorum/replica/log-latency.ts';
import type { AwaitedWrites } from '#core/quorum/replica/port.ts';
import { ApplySessions } from '#core/quorum/replica/postgres/apply-sessions.pg.ts';
import { ArrivalWatcher } from '#core/quorum/replica/postgres/arrivals.pg.ts';
import { ReplicaStates } from '#core/quorum/replica/postgres/replica-states.pg.ts';
import { expediteChannel } from '#core/replication/apply/lanes/edge.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

const collections = ['docs', 'other'];
const logger = createLogger({ app: 'test', level: 'silent' });

let cluster: Cluster;
let nodes: Nodes;
let states: ReplicaStates;
let directory: CollectionDirectory;

beforeAll(async () => {
  cluster = await startCluster({ count: 2, collections, started: 'nodes' });
  nodes = new Nodes(cluster.numbered, { poolMax: 2 });
  directory = new CollectionDirectory(nodes);
});
afterAll(async () => {
  await nodes.close();
  await cluster[Symbol.asyncDispose]();
});

/** Runs `work` with new `states`, so that each test begins with a change log that counts as fast. */
async function withStates(work: () => Promise<void>): Promise<void> {
  states = new ReplicaStates({ nodes, sessionsMax: 1, logger });
  try {
    await work();
  } finally {
    await states.close();
  }
}

const pair = (): [Node, Node] => nodes.all as unknown as [Node, Node];

async function insert(id: string, collection: string): Promise<AwaitedWrites> {
  await cluster.query(0, `insert into ${collection} (id, embedding) values ($1, '[1,2,3]')`, [id]);
  return versionOf(id, collection);
}

async function versionOf(id: string, collection: string): Promise<AwaitedWrites> {
  const [version] = await cluster.query<VersionColumns & { shard: ShardNumber }>(
    0,
    `select origin, counter::text as counter, shard from pgquorum.version_${collection} where id = $1`,
    [id],
  );
  return {
    collection: await directory.get(collection, deadlineIn(5000)),
    keys: [{ id, shard: version!.shard, dots: [dotOf(version!)] }],
  };
}

/** Writes a row on the first node, and waits until the log has brought it to the second one. */
async function arrives(id: string, collection = 'docs'): Promise<boolean> {
  const [source, target] = pair();
  return (await states.arrived(target, source, await insert(id, collection))).size > 0;
}

const isThere = async (id: string): Promise<boolean> =>
  (await cluster.query(1, 'select from docs where id = $1', [id])).length > 0;

test('a write counts when the log has brought it, and one that the log does not bring does not', () =>
  withStates(async () => {
    const edge = cluster.edges.start(0, 1);
    for (let times = 0; times < 5; times += 1) {
      let id = '';
      await eventually('the log brings a write in time', () => arrives((id = `row ${performance.now()}`)));
      expect(await isThere(id)).toBe(true);
    }
    await edge.stop();
    expect(await arrives('alone')).toBe(false);
    expect(await isThere('alone')).toBe(false);
  }));

test('a wait tells the edge from the origin not to pause', () =>
  withStates(async () => {
    await using listener = await cluster.session(1);
    const origins: unknown[] = [];
    listener.on('notification', ({ payload }) => origins.push(payload));
    await listener.query(`listen ${expediteChannel}`);
    await arrives('expedited');
    await eventually('the edge is told', () => origins.length > 0);
    expect(origins).toEqual(['n1']);
  }));

test('a write with an idempotency key counts only where its request is remembered too', async () => {
  const watcher = new ArrivalWatcher({ node: pair()[0], nodes, logger });
  const request = keyedRequestId(randomBytes(16));
  await cluster.query(
    0,
    `begin; set local pgquorum.request = '${request}'; insert into docs (id) values ('replaced'); commit`,
  );
  const { collection, keys } = await versionOf('replaced', 'docs');
  await cluster.query(0, `update docs set metadata = '{"later": true}' where id = 'replaced'`);
  const writes = {
    collection,
    keys: [request, keyedRequestId(randomBytes(16))].map((requestId) => ({
      ...keys[0]!,
      request: requestId,
    })),
  };
  const arrived = await eventually('the node answers in time', async () => {
    const found = await watcher.wait(writes, new LogLatency(() => 0));
    return found.size > 0 && found;
  });
  expect([...arrived.keys()]).toEqual([writes.keys[0]]);
});

test('the question waits on the node, and is answered when the write arrives', async () => {
  const watcher = new ArrivalWatcher({ node: pair()[1], nodes, logger });
  const sleeping = `select from pg_stat_activity
    where datname = current_database() and wait_event = 'PgSleep' and query like '%wait_for_writes%'`;
  await eventually('a write arrives while its question waits', async () => {
    const writes = await insert(`awaited ${performance.now()}`, 'docs');
    let isOver = false;
    // A round trip of two seconds simulates a very distant node, so the query may wait for four seconds.
    const waiting = watcher.wait(writes, new LogLatency(() => 2000)).finally(() => (isOver = true));
    await eventually(
      'the question waits',
      async () => isOver || (await cluster.query(1, sleeping)).length > 0,
    );
    const edge = cluster.edges.start(0, 1);
    const arrived = await waiting;
    await edge.stop();
    return arrived.size > 0;
  });
});

test('while the log stands still, writes do not wait for it, and they do again soon after it goes on', () =>
  withStates(async () => {
    const [source, target] = pair();
    expect(states.latencyOf(source, target).isFast(monotonicMs())).toBe(true);
    expect(await arrives('still')).toBe(false);
    expect(states.latencyOf(source, target).isFast(monotonicMs())).toBe(false);
    const edge = cluster.edges.start(0, 1);
    // On a busy machine, a write may arrive so late that the log rightly counts as slow again.
    await eventually(
      'the log is waited for again',
      async () =>
        (await arrives(`again ${performance.now()}`)) &&
        states.latencyOf(source, target).isFast(monotonicMs()),
    );
    await edge.stop();
  }));

test('a node that knows other members does not count, though it has the write', () =>
  withStates(async () => {
    const edge = cluster.edges.start(0, 1);
    await eventually('the log brings a write in time', () => arrives(`first ${performance.now()}`));
    await cluster.query(1, `insert into pgquorum.member (number, name, zone) values (900, 'stranger', 'z')`);
    try {
      expect(await arrives('strange')).toBe(false);
      await eventually('the log brings it all the same', () => isThere('strange'));
    } finally {
      await cluster.query(1, 'delete from pgquorum.member where number = 900');
      await edge.stop();
    }
  }));

test('a collection that a node lacks does not hold up the writes of others', () =>
  withStates(async () => {
    const edge = cluster.edges.start(0, 1);
    await eventually('the log brings a write in time', () => arrives(`whole ${performance.now()}`));
    await cluster.query(1, 'alter table pgquorum.version_other rename to version_away');
    try {
      await eventually('one arrives, and the other does not', async () => {
        const [other, own] = await Promise.all([
          arrives(`lacking ${performance.now()}`, 'other'),
          arrives(`beside ${performance.now()}`),
        ]);
        expect(other).toBe(false);
        return own;
      });
    } finally {
      await cluster.query(1, 'alter table pgquorum.version_away rename to version_other');
      await edge.stop();
    }
  }));

test('requests that find the cached collection too old all get the same new row', async () => {
  const get = () => directory.get('docs', deadlineIn(5000));
  const old = await get();
  const rows = await eventually('the row is read again', async () => {
    const found = await Promise.all([get(), get(), get()]);
    return found.some((row) => row !== old) && found.filter((row) => row !== old);
  });
  expect(new Set(rows).size).toBe(1);
});

test('a session that is still opening when the gateway closes begins no work', async () => {
  const sessions = new ApplySessions({
    target: cluster.numbered[0]!.address,
    sessionsMax: 1,
    application: 'test',
    whenLost: () => () => undefined,
  });
  const used = sessions.use(() => Promise.resolve('done'));
  await setImmediate();
  await sessions.close();
  try {
    await expect(used).rejects.toMatchObject({ code: 'node_unreachable' });
  } finally {
    await sessions.close();
  }
});
