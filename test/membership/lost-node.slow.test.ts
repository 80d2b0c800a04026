/**
 * A node is lost for good, with writes that only one of the other nodes has applied or parked. After it was declared
 * lost, the others exchange these writes and continue without it. Creating collections and purging no longer wait for
 * it. When the node returns, it is told that it was removed, and refuses writes.
 */
import { expect, test } from '@jest/globals';
import pg from 'pg';
import { sharedKafka } from '#testing/broker.kafka.ts';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { withServers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Scene } from './scene.ts';
import { topicsOf } from './topics.ts';

const logs = await changeLogs(['wal']);

const has = async (scene: Scene, node: number, id: string): Promise<boolean> =>
  (await scene.query(node, 'select from docs where id = $1', [id])).length === 1;

const parked = (scene: Scene): Promise<object[]> => scene.query(0, 'select from pgquorum.parked');

async function lose(log: LogName): Promise<void> {
  await withServers({ count: 3 }, async (servers) => {
    await using scene = await Scene.start({ log, databases: 3, members: 3, servers, each: true });
    const [first, second, third] = scene.replicators;
    for (const replicator of scene.replicators) replicator.start();
    await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
    await scene.query(2, `insert into docs (id, embedding) values ('all', '[1,2,3]')`);
    for (const node of [0, 1]) await eventually('all have it', () => has(scene, node, 'all'));

    // The second node no longer receives changes of the third.
    second!.signal('SIGSTOP');
    await scene.query(2, `insert into docs (id, embedding) values ('one', '[1,2,3]')`);
    await eventually('the first has it', () => has(scene, 0, 'one'));
    // The first node cannot apply the last change of this row either.
    const user = new pg.Client(servers.nodes[0]!.url);
    await user.connect();
    await user.query(`begin; select from docs where id = 'all' for update`);
    await scene.query(2, `update docs set embedding = '[4,5,6]' where id = 'all'`);
    await eventually('it is parked', async () => (await parked(scene)).length === 1);
    await servers.nodes[2]!.kill9();
    await third!.kill('SIGKILL');
    second!.signal('SIGCONT');
    await eventually(
      'the gateway notices',
      async () =>
        (await scene.gateway.send('DELETE', '/v1/replication/replicas/n3?lost=true')).status === 202,
    );
    const { items } = await scene.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
    const { id } = items[0]!;
    await eventually(
      'it is marked',
      async () =>
        (await scene.query(0, `select from pgquorum.member where name = 'n3' and change = 'lost'`)).length >
        0,
      { everyMs: 5 },
    );
    for (const replicator of [first!, second!]) {
      await replicator.kill('SIGKILL');
      replicator.start();
    }
    await eventually(
      'its number is retired',
      async () =>
        (await scene.query(0, `select from pgquorum.member where name = 'n3' and retired`)).length > 0,
    );
    await user.query('commit');
    await user.end();
    expect(await scene.finished(id)).toMatchObject({ state: 'done', result: { node: 'n3', lost: true } });
    expect(await has(scene, 1, 'one')).toBe(true);
    expect(await parked(scene)).toEqual([]);
    expect(await scene.query(1, `select embedding::text from docs where id = 'all'`)).toEqual([
      { embedding: '[4,5,6]' },
    ]);
    await scene.converged([0, 1], 'docs');
    for (const node of [0, 1]) {
      const traces = await scene.traces(node);
      expect(traces).toMatchObject({ origins: [1, 2], names: ['n1', 'n2'] });
      expect(traces.slots.filter((slot) => slot.endsWith('_3') || slot.includes('_3_'))).toEqual([]);
    }
    // Its topic is kept, because consumers may not have read all of it.
    if (log === 'kafka')
      expect(await topicsOf((await sharedKafka()).brokers, scene.fresh.cluster)).toContain(
        `pgquorum.${scene.fresh.cluster}.n3`,
      );
    // Creating a collection no longer needs the node.
    expect((await scene.gateway.send('PUT', '/v1/collections/more', { body: { dimension: 3 } })).status).toBe(
      201,
    );

    await servers.nodes[2]!.start();
    third!.start();
    await eventually('it is told', async () =>
      (
        await scene.query<{ problem: string | null }>(
          2,
          'select identity_problem as problem from pgquorum.node',
        )
      ).some(({ problem }) => problem?.includes('declared lost')),
    );
    await eventually('it takes no writes', () =>
      scene.query(2, `insert into docs (id, embedding) values ('late', '[1,2,3]')`).then(
        () => false,
        (cause: unknown) => (cause as { code?: string }).code === 'PQ013',
      ),
    );
    const nodes = await scene.call<{ items: { id: string }[] }>('GET', '/v1/cluster/nodes');
    expect(nodes.items.map((one) => one.id)).toEqual(['n1', 'n2']);
    const { name, url, zone } = scene.fresh.nodes[2]!;
    expect(
      await scene.gateway.send('POST', '/v1/replication/replicas', { body: { name, url, zone } }),
    ).toMatchObject({ status: 409, body: { code: 'node_exists' } });
    // No slots were created for it again.
    for (const node of [0, 1])
      expect(
        (await scene.traces(node)).slots.filter((slot) => slot.endsWith('_3') || slot.includes('_3_')),
      ).toEqual([]);
  });
}

/** Two nodes are lost, each with a write that only one other node has applied. It is a different one for each. */
async function loseTwo(): Promise<void> {
  await withServers({ count: 5 }, async (servers) => {
    await using scene = await Scene.start({ log: 'wal', databases: 5, members: 5, servers, each: true });
    const [first, second, third] = scene.replicators;
    for (const replicator of scene.replicators) replicator.start();
    await eventually(
      'the collection is made',
      async () =>
        (await scene.gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3, shards: 4 } }))
          .status < 300,
    );
    for (const node of [3, 4])
      await scene.query(node, `insert into docs (id, embedding) values ('all-${node}', '[1,2,3]')`);
    for (const node of [0, 1, 2])
      for (const id of ['all-3', 'all-4']) await eventually('all have it', () => has(scene, node, id));
    for (const replicator of scene.replicators) await replicator.kill('SIGKILL');
    for (const [from, to, hears] of [
      [3, 0, first],
      [4, 1, second],
    ] as const) {
      hears!.start();
      await scene.query(from, `insert into docs (id, embedding) values ('one-${from}', '[1,2,3]')`);
      await eventually('one has it', () => has(scene, to, `one-${from}`)).catch((cause: unknown) => {
        throw new Error(`one-${from}\n${scene.log.split('\n').slice(-30).join('\n')}`, { cause });
      });
      await hears!.kill('SIGKILL');
      await servers.nodes[from]!.kill9();
    }
    for (const node of [0, 1, 2])
      expect([await has(scene, node, 'one-3'), await has(scene, node, 'one-4')]).toEqual([
        node === 0,
        node === 1,
      ]);
    for (const replicator of [first!, second!, third!]) replicator.start();
    for (const name of ['n4', 'n5'])
      await eventually(
        'the gateway notices',
        async () =>
          (await scene.gateway.send('DELETE', `/v1/replication/replicas/${name}?lost=true`)).status === 202,
      );
    const { items } = await scene.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
    expect(items).toHaveLength(2);
    for (const { id } of items) expect(await scene.finished(id)).toMatchObject({ state: 'done' });
    await scene.converged([0, 1, 2], 'docs');
    for (const node of [0, 1, 2]) {
      for (const id of ['one-3', 'one-4']) expect(await has(scene, node, id)).toBe(true);
      expect(await scene.traces(node)).toMatchObject({ origins: [1, 2, 3], names: ['n1', 'n2', 'n3'] });
    }
  });
}

interface Asked {
  readonly job: { readonly id: string };
}

/** Repeats the request until the gateway has noticed that the node is down. */
async function declareLost(scene: Scene, name: string): Promise<string> {
  const asked = await eventually('it is declared lost', async () => {
    const answer = await scene.gateway.send('DELETE', `/v1/replication/replicas/${name}?lost=true`);
    if (answer.status === 202) return answer.body as Asked;
    expect(answer.body).toMatchObject({ code: 'node_reachable' });
    return null;
  });
  return asked.job.id;
}

/** A long transaction delays the removal of a node. */
async function loseWhileLeaving(): Promise<void> {
  await withServers({ count: 3 }, async (servers) => {
    await using scene = await Scene.start({ log: 'wal', databases: 3, members: 3, servers });
    scene.replicator.start();
    await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
    const user = new pg.Client(servers.nodes[1]!.url);
    user.on('error', () => undefined); // happens only if the test has failed
    await user.connect();
    await user.query(`begin; insert into docs (id, embedding) values ('late', '[1,2,3]')`);
    const leaving = (await scene.call<Asked>('DELETE', '/v1/replication/replicas/n2')).job.id;
    const waits = async (): Promise<boolean> => (await scene.job(leaving)).error?.code === 'table_busy';
    await eventually('the removal waits for the transaction', waits);
    // The node that does not store the job.
    const lost = (await scene.job(leaving)).home === 'n1' ? 2 : 0;
    await servers.nodes[lost]!.kill9();
    expect(await scene.finished(await declareLost(scene, `n${lost + 1}`))).toMatchObject({ state: 'done' });
    await user.query('commit');
    await user.end();
    expect(await scene.finished(leaving)).toMatchObject({ state: 'done' });
    const left = 2 - lost;
    expect(await has(scene, left, 'late')).toBe(true);
    expect(await scene.traces(left)).toMatchObject({ origins: [left + 1], names: [`n${left + 1}`] });
  });
}

/** A joining node copies from the lost node, and then continues with another one. */
async function loseWhileJoining(): Promise<void> {
  await withServers({ count: 3 }, async (servers) => {
    const env = { PGQUORUM_RESYNC_KEYS_PER_S: '100' };
    await using scene = await Scene.start({ log: 'wal', databases: 3, members: 2, servers, env });
    scene.replicator.start();
    await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
    await scene.query(
      1,
      `insert into docs (id, embedding) select 'k' || n, '[1,2,3]' from generate_series(1, 300) n`,
    );
    await scene.converged([0, 1], 'docs');
    const { name, url, zone } = scene.fresh.nodes[2]!;
    const joining = (await scene.call<Asked>('POST', '/v1/replication/replicas', { name, url, zone })).job.id;
    const copied = `select from pgquorum.resync having sum(copied) > 0 and bool_and(phase = 'copying')`;
    await eventually('it copies', async () => (await scene.query(2, copied).catch(() => [])).length > 0, {
      everyMs: 20,
    });
    const lost = (await scene.job(joining)).home === 'n1' ? 1 : 0;
    await servers.nodes[lost]!.kill9();
    expect(await scene.finished(await declareLost(scene, `n${lost + 1}`))).toMatchObject({ state: 'done' });
    expect(await scene.finished(joining)).toMatchObject({ state: 'done' });
    await scene.converged([1 - lost, 2], 'docs');
    expect(
      await scene.query(
        2,
        `select distinct body ->> 'from' as from from pgquorum.event where type = 'resync'
          and body ->> 'reason' like '%was declared lost while this node was joining'`,
      ),
    ).toEqual([{ from: String(2 - lost) }]);
  });
}

/** Starts as many jobs as a replicator runs at once, which all copy from the lost node. */
async function loseWhileSyncing(): Promise<void> {
  await withServers({ count: 2 }, async (servers) => {
    await using scene = await Scene.start({ log: 'wal', databases: 2, members: 2, servers });
    scene.replicator.start();
    await scene.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
    await scene.query(1, `insert into docs (id, embedding) values ('one', '[1,2,3]')`);
    await eventually('both have it', () => has(scene, 0, 'one'));
    await servers.nodes[1]!.kill9();
    const syncs = [];
    for (let asked = 0; asked < 2; asked += 1)
      syncs.push((await scene.call<Asked>('POST', '/v1/replication/replicas/n1/sync')).job.id);
    for (const id of syncs)
      await eventually('it says for whom it waits', async () =>
        (await scene.job(id)).error?.detail.startsWith('n2 cannot be reached'),
      );
    for (const id of [await declareLost(scene, 'n2'), ...syncs])
      expect(await scene.finished(id)).toMatchObject({ state: 'done' });
  });
}

const losses = [
  ...logs.map((log) => ({
    what: `a node that is lost is declared so, through ${log}`,
    run: () => lose(log),
  })),
  { what: 'a node is lost from which others copy: they do not wait for it', run: loseWhileSyncing },
  { what: 'a node is lost while another one leaves: both go', run: loseWhileLeaving },
  { what: 'a node is lost while another one joins: one goes, the other comes', run: loseWhileJoining },
  // This needs five servers, so it runs only in the long form.
  ...(process.env['PGQUORUM_TEST_LONG'] === '1'
    ? [
        {
          what: 'two nodes of five are lost at once, and the others give each other what they had of them',
          run: loseTwo,
        },
      ]
    : []),
];
test.each(losses)('$what', ({ run }) => run(), 600_000);
