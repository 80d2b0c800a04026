/**
 * Opens an existing cluster while a node stops and returns. A process that starts then must work with the available
 * nodes. A node that was removed as lost must be told so when it returns.
 */
import { describe, expect, jest, test } from '@jest/globals';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { readTopology } from '#core/topology/control/tables.pg.ts';
import { refuseAnswering } from '#core/membership/leaving/removable.pg.ts';
import { watchReturned } from '#core/membership/identity/returned.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import { openCluster } from '#core/membership/startup/open-cluster.pg.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { confirming } from '../identity/confirming.ts';
import type { NodeUrl, TestGateway } from '../support/gateway-fixture.ts';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { edgeSlot } from '#core/model/names.ts';
import { followAdvice } from '../health/health-fixture.ts';

const logger = createLogger({ app: 'test', level: 'silent' });

/** Starts the replicator and a gateway with another list of nodes. */
async function startPrograms(cluster: Cluster, nodes: readonly NodeUrl[]): Promise<TestGateway> {
  const env = { PGQUORUM_NODES: JSON.stringify(nodes.map(({ name, url, zone }) => ({ name, url, zone }))) };
  await cluster.replicator.start(env);
  return cluster.startGateway(env);
}

test('a node that is lost again and again while a process starts keeps it from nothing', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const [first, second] = fresh.nodes;
  await using proxy = await FaultProxy.beforeUrl(second!.url);
  const options = {
    nodes: [first!, { ...second!, url: proxy.through(second!.url) }].map((node) => ({ ...node, weight: 1 })),
    cluster: fresh.cluster,
    log: 'wal',
  } as const;
  // The node answers the first check, and is gone again when the work starts.
  let lost = 0;
  proxy.toServer.cutWithin = (piece) => piece.includes('pgquorum initialize') && (lost += 1) === 1;
  expect(await openCluster(options)).toMatchObject({ nodes: [{ number: 1 }, { number: 2 }], waiting: [] });
  expect(lost).toBe(2);

  lost = 0;
  proxy.toServer.cutWithin = (piece) => piece.includes('pgquorum initialize') && (lost += 1) <= 3;
  const opened = await openCluster(options);
  expect(lost).toBe(4);
  expect(opened.unreachable).toEqual([]);
  expect(opened.nodes.map(({ name, number }) => [name, number])).toEqual([
    ['n1', 1],
    ['n2', 2],
  ]);

  {
    // Now every attempt loses its connection, including the last one. Each seems to take a second.
    lost = 0;
    const now = performance.now.bind(performance);
    using _ = jest.spyOn(performance, 'now').mockImplementation(() => now() + 1000 * lost);
    proxy.toServer.cutWithin = (piece) => piece.includes('pgquorum initialize') && (lost += 1) > 0;
    expect(await openCluster(options)).toMatchObject({ nodes: [{ number: 1 }, { number: 2 }], waiting: [] });
  }

  proxy.heal();
  proxy.refuse = true;
  expect(await openCluster(options)).toMatchObject({
    nodes: [{ number: 1 }, { number: 2 }],
    unreachable: [{ name: 'n2', problem: expect.stringContaining('ECONNRESET') }],
  });
});

test('an answer that is lost on its way holds up a start for seconds, not for ever', async () => {
  await using fresh = await freshNodes({ count: 2 });
  const [first, second] = fresh.nodes;
  await using proxy = await FaultProxy.beforeUrl(second!.url);
  const options = {
    nodes: [first!, { ...second!, url: proxy.through(second!.url) }].map((node) => ({ ...node, weight: 1 })),
    cluster: fresh.cluster,
    log: 'wal',
  } as const;
  await initCluster(options);
  let lost = 0;
  proxy.toServer.swallowFrom = (piece) => piece.includes('pg_advisory_lock') && (lost += 1) === 1;
  const opened = await openCluster(options);
  expect(lost).toBeGreaterThan(1);
  expect(opened).toMatchObject({ nodes: [{ number: 1 }, { number: 2 }], unreachable: [] });
});

test('a node whose database is gone, new or closed delays no other; only an operator declares it lost', async () => {
  await using cluster = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  await using others = await freshNodes({ count: 1, bare: true });
  await using foreign = await startCluster({ count: 3, collections: ['docs'], started: 'nodes' });
  // The foreign cluster lists its own n2 as lost. That must not affect the n2 of this cluster.
  await foreign.query(2, `update pgquorum.member set retired = true, change = 'lost' where name = 'n2'`);
  const third = cluster.nodes[2]!;
  const changed = (change: (url: URL) => void): string => {
    const url = new URL(third.url);
    change(url);
    return url.href;
  };
  const listing = (url: string) => [...cluster.nodes.slice(0, 2), { ...third, url }];
  for (const { url, answer, problem } of [
    { url: changed((to) => void (to.password = 'old')), answer: '28P01', problem: 'password' },
    { url: changed((to) => void (to.pathname = '/dropped')), answer: '3D000', problem: 'does not exist' },
    { url: others.nodes[0]!.url, answer: 'other_database', problem: 'its database is new' },
    {
      url: foreign.nodes[2]!.url,
      answer: 'other_database',
      problem: `belongs to cluster ${foreign.name}`,
    },
    { url: cluster.nodes[1]!.url, answer: 'other_database', problem: 'belongs to node n2' },
  ]) {
    const nodes = listing(url).map((node) => ({ ...node, weight: 1 }));
    const opened = await openCluster({ nodes, cluster: cluster.name, log: 'wal' });
    expect(opened.nodes.map(({ number }) => number)).toEqual([1, 2, 3]);
    expect(opened.unreachable).toEqual([{ name: 'n3', problem: expect.stringContaining(problem) }]);
    const [, , lost] = opened.nodes;
    await expect(refuseAnswering(lost!, null)).rejects.toMatchObject({
      code: 'node_answers',
      extra: { answer },
    });
    await refuseAnswering(lost!, answer);
  }
  const [, , alive] = cluster.numbered;
  await expect(refuseAnswering(alive!, '28P01')).rejects.toMatchObject({ code: 'node_reachable' });
  const silent = changed((to) => void (to.port = '1'));
  await refuseAnswering({ ...alive!, address: { ...alive!.address, url: silent } }, null);

  const nodes = listing(foreign.nodes[2]!.url);
  const untouched = `select h.at::text, (select count(*)::int from docs) as rows from pgquorum.heartbeat h
    where h.number = 3`;
  const before = await foreign.query(2, untouched);
  await using gateway = await startPrograms(cluster, nodes);
  await cluster.query(0, `insert into docs (id, embedding) values ('k', '[1,2,3]')`);
  await eventually('the others go on', async () => (await cluster.query(1, 'select from docs')).length === 1);
  await eventually('it is named, with the reason', async () =>
    JSON.stringify((await gateway.send('GET', '/v1/cluster/health')).body).includes(
      `node n3 cannot be reached: the database at its address belongs to cluster ${foreign.name}`,
    ),
  );
  for (let at = 0; at < 9; at += 1)
    expect(
      await gateway.send('POST', '/v1/collections/docs/vectors', {
        body: { vectors: [{ id: `g${at}`, embedding: [1, 2, 3] }] },
      }),
    ).toMatchObject({ status: 200 });
  await cluster.replicator.stop();
  expect(await foreign.query(2, untouched)).toEqual(before);
});

test('a new node that can not join holds up no start, and joins when it can', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1, collections: ['docs'], started: 'nodes' });
  const [first, second] = cluster.nodes;
  const proxy = cluster.outlasting(await FaultProxy.beforeUrl(second!.url));
  const joiner = cluster.nodes[2]!;
  const nodes = [first!, { ...second!, url: proxy.through(second!.url) }, joiner];
  // It also has its own table with the name of a collection.
  await query(joiner, 'create table docs (id text primary key)');
  proxy.refuse = true;
  await using gateway = await startPrograms(cluster, nodes);
  const names = (problem: string) =>
    eventually(
      `health says ${problem}`,
      async () => JSON.stringify((await gateway.send('GET', '/v1/cluster/health')).body).includes(problem),
      { everyMs: 500 },
    );
  await names('node n3 is listed but cannot join: node n2: ECONNRESET');
  expect(gateway.log.join('')).toContain('started without node n3');
  await cluster.query(0, `insert into docs (id, embedding) values ('k', '[1,2,3]')`);
  proxy.heal();
  proxy.refuse = false;
  await names('node n3 is listed but cannot join: node n3 has a relation');
  await eventually('the others go on', async () => (await cluster.query(1, 'select from docs')).length === 1);

  await followAdvice(gateway, { code: 'node_cannot_join', node: 'n3' }, ({ says, why }) => {
    says(/remove the cause, and the node joins by itself/);
    expect(why).toContain('docs');
    return query(joiner, 'drop table docs');
  });
  await eventually('it has joined', async () => {
    const answer = await gateway.send('GET', '/v1/cluster/nodes');
    const { items } = answer.body as { items: { status: string }[] };
    return items.filter(({ status }) => status === 'alive').length === 3;
  });
  expect(await query(joiner, 'select id from docs')).toEqual([{ id: 'k' }]);
  expect((await gateway.send('GET', '/v1/cluster/health')).body).toMatchObject({ problems: [] });
});

test('a node that was declared lost is told when it is back, also where no settings list it', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1, collections: ['docs'], started: 'nodes' });
  const [first, second] = cluster.numbered.map(({ address }) => address);
  const insert = `insert into docs (id, embedding) values ('late', '[1,2,3]')`;
  {
    await using store = new TopologyStore([first!]);
    await store.decide({ kind: 'begin-removal', name: 'n2', lost: false, job: 'a job' });
    await store.untilNoVoter(2);
    await store.decide({ kind: 'begin-removal', name: 'n2', lost: true, job: 'a job' });
    await store.decide({ kind: 'remove-node', name: 'n2', job: 'a job' });
  }
  const opening = { cluster: cluster.name, log: 'wal' } as const;
  expect(await openCluster({ ...opening, nodes: [first!, second!] })).toMatchObject({
    nodes: [{ number: 1 }],
    removed: [{ name: 'n2' }],
  });
  const again = { ...second!, url: cluster.nodes[2]!.url };
  await expect(initCluster({ ...opening, nodes: [first!, again], adding: 'n2' })).rejects.toMatchObject({
    code: 'node_exists',
  });
  const end = new AbortController();
  const watching = watchReturned(
    {
      listed: [],
      members: [first!],
      known: async () => readTopology(await cluster.session(0)),
      cluster: cluster.name,
      logger,
    },
    { everyMs: 5000, signal: end.signal },
  );
  try {
    await eventually('its address is forgotten', async () => {
      const { length } = await cluster.query(
        0,
        `select from pgquorum.topology_part where (value ->> 'removed')::boolean and value ->> 'url' is not null`,
      );
      return length === 0;
    });
    await expect(cluster.query(1, insert)).rejects.toMatchObject({ code: 'PQ013' });
  } finally {
    end.abort();
    await watching;
  }
  // The removed node's own topology does not show the removal. Even so, a process that reaches only this node must not
  // use it.
  const alone = new Nodes(cluster.numbered.slice(1), { poolMax: 1 });
  try {
    await eventually('it counts as down', () => alone.all[0]?.problem?.includes('a removed node') === true);
    expect(alone.live).toEqual([]);
  } finally {
    await alone.close();
  }
});

test('the old database of a node that has left does not take the place of a new node with its name', async () => {
  await using cluster = await startCluster({ count: 2, spare: 1, collections: ['docs'], started: 'nodes' });
  const [first, second] = cluster.numbered.map(({ address }) => address);
  {
    await using store = new TopologyStore([first!]);
    await store.decide({ kind: 'begin-removal', name: 'n2', lost: false, job: 'a job' });
    await store.untilNoVoter(2);
    await store.decide({ kind: 'remove-node', name: 'n2', job: 'a job' });
  }
  const opening = { cluster: cluster.name, log: 'wal' } as const;
  await cluster.dropSlot(1, edgeSlot(cluster.name, cluster.numbered[1]!.number, cluster.numbered[0]!.number));
  await initCluster({
    ...opening,
    nodes: [first!, { ...second!, url: cluster.nodes[2]!.url }],
    adding: 'n2',
  });
  expect(await openCluster({ ...opening, nodes: [first!, second!] })).toMatchObject({
    nodes: [{ number: 1 }, { number: 5 }],
    unreachable: [{ name: 'n2', problem: expect.stringContaining('a removed node') }],
  });
});

describe('a new node with the name and the address of a node that has left', () => {
  const insert = `insert into docs (id, embedding) values ('k', '[1,2,3]')`;

  /** Removes n2, and adds a new n2 at `url`. The result `before` is n1's topology between these two steps. */
  async function replaceSecond(cluster: Cluster, url: string) {
    const [first, second] = cluster.numbered.map(({ address }) => address);
    await using store = new TopologyStore([first!]);
    await store.decide({ kind: 'begin-removal', name: 'n2', lost: false, job: 'a job' });
    await store.untilNoVoter(2);
    await store.decide({ kind: 'remove-node', name: 'n2', job: 'a job' });
    const before = await readTopology(await cluster.session(0));
    const address = { ...second!, url };
    await cluster.dropSlot(
      1,
      edgeSlot(cluster.name, cluster.numbered[1]!.number, cluster.numbered[0]!.number),
    );
    await initCluster({ cluster: cluster.name, log: 'wal', nodes: [first!, address], adding: 'n2' });
    return { address, before };
  }

  test('is not closed by a process that knows only of the removal', async () => {
    await using cluster = await startCluster({ count: 2, spare: 1, collections: ['docs'], started: 'nodes' });
    const { address, before } = await replaceSecond(cluster, cluster.nodes[2]!.url);
    const lookAt = async (place: NodeAddress): Promise<void> => {
      const end = new AbortController();
      let rounds = 0;
      const known = () => {
        if ((rounds += 1) > 1) end.abort();
        return before;
      };
      await watchReturned(
        { listed: [place], members: [cluster.numbered[0]!.address], known, cluster: cluster.name, logger },
        { everyMs: 10, signal: end.signal },
      );
    };
    await lookAt(address);
    await cluster.query(2, insert);
    // The database of the removed node still refuses writes.
    await lookAt(cluster.numbered[1]!.address);
    await expect(cluster.query(1, insert)).rejects.toMatchObject({ code: 'PQ013' });
  });

  test('is not closed because a peer knows only of the removal', async () => {
    await using cluster = await startCluster({ count: 2, spare: 1, collections: ['docs'], started: 'nodes' });
    const { address } = await replaceSecond(cluster, cluster.nodes[2]!.url);
    // A new node gets its identity before its peers are told of it.
    await cluster.query(0, `delete from pgquorum.member where name = 'n2' and not retired`);
    {
      await using _ = confirming({ ...cluster.numbered[1]!, address }, [cluster.numbered[0]!]);
      await eventually('the peer was asked', async () => {
        const sql = 'select from pgquorum.node where identity_problem is not null';
        return (await cluster.query(2, sql)).length === 1;
      });
    }
    await cluster.query(2, insert);
  });
});

test('a process that lists one node finds all others', async () => {
  await using cluster = await startCluster({ count: 3, started: 'nodes' });
  const opened = await openCluster({
    nodes: [cluster.numbered[1]!.address],
    cluster: cluster.name,
    log: 'wal',
  });
  expect(opened.nodes.toSorted((a, b) => a.number - b.number)).toEqual(cluster.numbered);
});
