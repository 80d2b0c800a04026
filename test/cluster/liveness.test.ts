/** What the leader decides about nodes whose server or replicator is killed or frozen, and about their return. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import pg from 'pg';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';

/** Long enough that a busy machine makes no node suspect. */
const failureTimeoutMs = 3000;
const all = [0, 1, 2];
let cluster: Cluster;

beforeAll(async () => {
  const env = {
    PGQUORUM_FAILURE_TIMEOUT_MS: String(failureTimeoutMs),
    PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
  };
  cluster = await startCluster({ servers: true, replicators: 'each', env, children: 'replicators' });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3 });
  await allAlive();
});

afterAll(() => cluster[Symbol.asyncDispose]());

const one = async <T>(node: number, sql: string): Promise<T> =>
  (await cluster.query<{ one: T }>(node, `select (${sql}) as one`))[0]!.one;
const nameOf = (node: number): string => `n${node + 1}`;
const statuses = async (): Promise<string[]> =>
  (await cluster.call<{ items: { status: string }[] }>('GET', '/v1/cluster/nodes')).items.map(
    ({ status }) => status,
  );
const allAlive = (): Promise<unknown> =>
  eventually(
    'all nodes are alive',
    async () => {
      const { status } = await cluster.call<{ status: string }>('GET', '/v1/cluster/health');
      return status === 'healthy' && (await statuses()).join() === 'alive,alive,alive';
    },
    { ...longWait, everyMs: 300 },
  );
const livenessOf = (node: number): Promise<string> =>
  one((node + 1) % 3, `select liveness from pgquorum.topology_node where name = '${nameOf(node)}'`);
const becomes = (node: number, state: string): Promise<unknown> =>
  eventually(`${nameOf(node)} is ${state}`, async () => (await livenessOf(node)) === state, longWait);

/** Returns the indexes of the three nodes, with the leader first. */
async function roles(): Promise<[number, number, number]> {
  const name = await eventually('there is a leader', () =>
    one<string | null>(
      0,
      'select n.name from pgquorum.topology t join pgquorum.topology_node n on n.member = t.leader',
    ),
  );
  const leader = all.find((node) => nameOf(node) === name)!;
  return [leader, (leader + 1) % 3, (leader + 2) % 3];
}

/** Returns a function that lists what leaders have decided since this call. */
async function history(node: number): Promise<() => Promise<string[]>> {
  const index = await one<string>(node, 'select index from pgquorum.topology');
  return () =>
    one(
      node,
      `array(select what from pgquorum.topology_history where index > ${index} and who like 'leader %' order by index)`,
    );
}

/** Waits until the replicator of a node has written some more heartbeats. */
async function beats(node: number, count: number): Promise<void> {
  const last = (): Promise<string> => one(node, 'select max(at)::text from pgquorum.pulse');
  for (let beat = 0; beat < count; beat += 1) {
    const before = await last();
    await eventually('another heartbeat is written', async () => (await last()) !== before);
  }
}

const course = (node: number, ...states: string[]): string[] =>
  states.map((state) => `node ${nameOf(node)} is ${state}`);

test('nothing is decided about healthy nodes', async () => {
  const decided = await history(0);
  await beats(0, 5);
  expect(await decided()).toEqual([]);
});

test('a killed server is suspect, then down, and up only when it has what it missed', async () => {
  const [leader, killed] = await roles();
  const decided = await history(leader);
  await cluster.servers[killed]!.kill9();
  await becomes(killed, 'down');
  expect((await statuses())[killed]).toBe('down');
  await cluster.call('PUT', '/v1/collections/later', { dimension: 3 });
  await cluster.query(leader, `insert into later (id) select 'a' || i from generate_series(1, 500) i`);
  await cluster.servers[killed]!.start();
  await becomes(killed, 'up');
  expect(await one(killed, 'select count(*)::int from later')).toBe(500);
  await allAlive();
  expect(await decided()).toEqual(course(killed, 'suspect', 'down', 'returning', 'up'));
});

test('a node whose replicator was frozen is returning for as long as it cannot apply what it missed', async () => {
  const [leader, , frozen] = await roles();
  const decided = await history(leader);
  const user = new pg.Client(cluster.servers[frozen]!.url);
  await user.connect();
  try {
    // Changes can be applied but not committed, because the progress cannot be written.
    await user.query('begin; lock table pgquorum.progress in exclusive mode');
    cluster.replicators[frozen]!.signal('SIGSTOP');
    await becomes(frozen, 'down');
    await eventually('it is shown as suspect', async () => (await statuses())[frozen] === 'suspect');
    await cluster.query(leader, `insert into docs (id) values ('missed')`);
    cluster.replicators[frozen]!.signal('SIGCONT');
    await eventually('it is shown as returning', async () => (await statuses())[frozen] === 'returning');
    await beats(leader, 4);
    expect(await livenessOf(frozen)).toBe('returning');
    expect(await cluster.call('GET', '/v1/cluster/health')).toMatchObject({
      status: 'degraded',
      healthyNodes: 2,
    });
  } finally {
    await user.end();
  }
  await becomes(frozen, 'up');
  expect(await one(frozen, `select count(*)::int from docs where id = 'missed'`)).toBe(1);
  await allAlive();
  expect(await decided()).toEqual(course(frozen, 'suspect', 'down', 'returning', 'up'));
});

test('a leader that was frozen is the only node that is blamed', async () => {
  const [leader, other] = await roles();
  const decided = await history(other);
  cluster.replicators[leader]!.signal('SIGSTOP');
  await becomes(leader, 'down');
  cluster.replicators[leader]!.signal('SIGCONT');
  await becomes(leader, 'up');
  await allAlive();
  expect(await decided()).toEqual(course(leader, 'suspect', 'down', 'returning', 'up'));
});

test('a node that has failed before must stay steady: short returns between its failures decide nothing', async () => {
  const [leader, ...others] = await roles();
  const flapping = others[0];
  const replicator = cluster.replicators[flapping]!;
  const decided = await history(leader);
  const failures = `select failures from pgquorum.topology_node where name = '${nameOf(flapping)}'`;
  // Each node has failed once by now.
  expect(await one(leader, failures)).toBeGreaterThanOrEqual(1);
  replicator.signal('SIGSTOP');
  await becomes(flapping, 'down');
  const answers = (): Promise<string> =>
    one(
      leader,
      `select max(m.number) from pgquorum.raft_message m join pgquorum.topology_node n on n.member = m.sender
      where n.name = '${nameOf(flapping)}'`,
    );
  for (let round = 0; round < 2; round += 1) {
    const before = await answers();
    replicator.signal('SIGCONT');
    await eventually('it answers the leader', async () => (await answers()) !== before);
    replicator.signal('SIGSTOP');
    await beats(leader, 7);
  }
  expect(await decided()).toEqual(course(flapping, 'suspect', 'down'));
  replicator.signal('SIGCONT');
  await becomes(flapping, 'up');
  expect(await one(leader, failures)).toBeGreaterThanOrEqual(2);
});

test('a frozen server is down although its replicator runs, and returns when it thaws', async () => {
  const [leader, frozen] = await roles();
  const decided = await history(leader);
  cluster.servers[frozen]!.signal('SIGSTOP');
  try {
    await becomes(frozen, 'down');
  } finally {
    cluster.servers[frozen]!.signal('SIGCONT');
  }
  await becomes(frozen, 'up');
  await allAlive();
  expect(await decided()).toEqual(course(frozen, 'suspect', 'down', 'returning', 'up'));
});
