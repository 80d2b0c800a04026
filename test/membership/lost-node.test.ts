/**
 * A node is lost for good, with writes that only one of the other nodes has applied or parked. After it was declared
 * lost, the others exchange these writes and continue without it. Creating collections and purging no longer wait for
 * it. When the node returns, it is told that it was removed, and refuses writes.
 */
import { expect, test } from '@jest/globals';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { jobWait } from '../harness/faults/topology.ts';
import { topicsOf, tracesOn } from './traces.ts';

const logs = await changeLogs(['wal']);

const has = async (cluster: Cluster, node: number, id: string): Promise<boolean> =>
  (await cluster.query(node, 'select from docs where id = $1', [id])).length === 1;

const parked = (cluster: Cluster): Promise<object[]> => cluster.query(0, 'select from pgquorum.parked');

async function lose(log: LogName): Promise<void> {
  await using cluster = await startCluster({
    log,
    servers: true,
    replicators: 'each',
    children: 'replicators',
  });
  const [first, second, third] = cluster.replicators;
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.query(2, `insert into docs (id, embedding) values ('all', '[1,2,3]')`);
  for (const node of [0, 1]) await eventually('all have it', () => has(cluster, node, 'all'));

  // The second node no longer receives changes of the third.
  second!.signal('SIGSTOP');
  await cluster.query(2, `insert into docs (id, embedding) values ('one', '[1,2,3]')`);
  await eventually('the first has it', () => has(cluster, 0, 'one'));
  // The first node cannot apply the last change of this row either.
  const user = await cluster.session(0);
  await user.query(`begin; select from docs where id = 'all' for update`);
  await cluster.query(2, `update docs set embedding = '[4,5,6]' where id = 'all'`);
  await eventually('it is parked', async () => (await parked(cluster)).length === 1);
  await cluster.servers[2]!.kill9();
  await third!.kill();
  second!.signal('SIGCONT');
  await eventually(
    'the gateway notices',
    async () =>
      (await cluster.gateway.send('DELETE', '/v1/replication/replicas/n3?lost=true')).status === 202,
  );
  const { items } = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
  const { id } = items[0]!;
  await eventually(
    'it is marked',
    async () =>
      (await cluster.query(0, `select from pgquorum.member where name = 'n3' and change = 'lost'`)).length >
      0,
    { everyMs: 20 },
  );
  for (const replicator of [first!, second!]) {
    await replicator.kill();
    await replicator.start();
  }
  await eventually(
    'its number is retired',
    async () =>
      (await cluster.query(0, `select from pgquorum.member where name = 'n3' and retired`)).length > 0,
    longWait,
  );
  await user.query('commit');
  await user.end();
  expect(await cluster.finished(id, jobWait)).toMatchObject({
    state: 'done',
    result: { node: 'n3', lost: true },
  });
  expect(await has(cluster, 1, 'one')).toBe(true);
  expect(await parked(cluster)).toEqual([]);
  expect(await cluster.query(1, `select embedding::text from docs where id = 'all'`)).toEqual([
    { embedding: '[4,5,6]' },
  ]);
  await cluster.converged('docs', [0, 1]);
  for (const node of [0, 1]) {
    const traces = await tracesOn(cluster, node);
    expect(traces).toMatchObject({ origins: [1, 2], names: ['n1', 'n2'] });
    expect(traces.slots.filter((slot) => slot.endsWith('_3') || slot.includes('_3_'))).toEqual([]);
  }
  // The topic of the lost node is kept, because consumers may not have read all of it.
  if (log === 'kafka') expect(await topicsOf(cluster)).toContain(`pgquorum.${cluster.name}.n3`);
  // Creating a collection no longer needs the node.
  expect((await cluster.gateway.send('PUT', '/v1/collections/more', { body: { dimension: 3 } })).status).toBe(
    201,
  );

  await cluster.servers[2]!.start();
  await third!.start();
  await eventually('it is reported', async () =>
    (
      await cluster.query<{ problem: string | null }>(
        2,
        'select identity_problem as problem from pgquorum.node',
      )
    ).some(({ problem }) => problem?.includes('declared lost')),
  );
  await eventually('it takes no writes', () =>
    cluster.query(2, `insert into docs (id, embedding) values ('late', '[1,2,3]')`).then(
      () => false,
      (cause: unknown) => (cause as { code?: string }).code === 'PQ013',
    ),
  );
  const nodes = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/cluster/nodes');
  expect(nodes.items.map((node) => node.id)).toEqual(['n1', 'n2']);
  const { name, url, zone } = cluster.nodes[2]!;
  expect(
    await cluster.gateway.send('POST', '/v1/replication/replicas', { body: { name, url, zone } }),
  ).toMatchObject({ status: 409, body: { code: 'node_exists' } });
  // No slots were created again for the removed node.
  for (const node of [0, 1])
    expect(
      (await tracesOn(cluster, node)).slots.filter((slot) => slot.endsWith('_3') || slot.includes('_3_')),
    ).toEqual([]);
}

/** Two nodes are lost. Each has a write that only one surviving node has applied, and not the same node for both. */
async function loseTwo(): Promise<void> {
  await using cluster = await startCluster({
    count: 5,
    servers: true,
    replicators: 'each',
    children: 'replicators',
  });
  const [first, second, third] = cluster.replicators;
  await eventually(
    'the collection is made',
    async () =>
      (await cluster.gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 3, shards: 4 } }))
        .status < 300,
  );
  for (const node of [3, 4])
    await cluster.query(node, `insert into docs (id, embedding) values ('all-${node}', '[1,2,3]')`);
  for (const node of [0, 1, 2])
    for (const id of ['all-3', 'all-4']) await eventually('all have it', () => has(cluster, node, id));
  for (const replicator of cluster.replicators) await replicator.kill();
  for (const [from, to, hears] of [
    [3, 0, first],
    [4, 1, second],
  ] as const) {
    await hears!.start();
    await cluster.query(from, `insert into docs (id, embedding) values ('one-${from}', '[1,2,3]')`);
    await eventually('one has it', () => has(cluster, to, `one-${from}`)).catch((cause: unknown) => {
      throw new Error(`one-${from}\n${cluster.log.split('\n').slice(-30).join('\n')}`, { cause });
    });
    await hears!.kill();
    await cluster.servers[from]!.kill9();
  }
  for (const node of [0, 1, 2])
    expect([await has(cluster, node, 'one-3'), await has(cluster, node, 'one-4')]).toEqual([
      node === 0,
      node === 1,
    ]);
  for (const replicator of [first!, second!, third!]) await replicator.start();
  for (const name of ['n4', 'n5'])
    await eventually(
      'the gateway notices',
      async () =>
        (await cluster.gateway.send('DELETE', `/v1/replication/replicas/${name}?lost=true`)).status === 202,
    );
  const { items } = await cluster.call<{ items: { id: string }[] }>('GET', '/v1/jobs?kind=remove-replica');
  expect(items).toHaveLength(2);
  for (const { id } of items) expect(await cluster.finished(id, jobWait)).toMatchObject({ state: 'done' });
  await cluster.converged('docs', [0, 1, 2]);
  for (const node of [0, 1, 2]) {
    for (const id of ['one-3', 'one-4']) expect(await has(cluster, node, id)).toBe(true);
    expect(await tracesOn(cluster, node)).toMatchObject({ origins: [1, 2, 3], names: ['n1', 'n2', 'n3'] });
  }
}

interface Asked {
  readonly job: { readonly id: string };
}

/** Repeats the request until the gateway has noticed that the node is down. */
async function declareLost(cluster: Cluster, name: string): Promise<string> {
  const asked = await eventually('it is declared lost', async () => {
    const answer = await cluster.gateway.send('DELETE', `/v1/replication/replicas/${name}?lost=true`);
    if (answer.status === 202) return answer.body as Asked;
    expect(answer.body).toMatchObject({ code: 'node_reachable' });
    return null;
  });
  return asked.job.id;
}

/** A node is lost while a long transaction delays the removal of another node. */
async function loseWhileLeaving(): Promise<void> {
  await using cluster = await startCluster({ servers: true });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  const user = await cluster.session(1);
  await user.query(`begin; insert into docs (id, embedding) values ('late', '[1,2,3]')`);
  const leaving = (await cluster.call<Asked>('DELETE', '/v1/replication/replicas/n2')).job.id;
  const waits = async (): Promise<boolean> => (await cluster.job(leaving)).error?.code === 'table_busy';
  await eventually('the removal waits for the transaction', waits);
  // Of n1 and n3, the test loses the node that does not store the removal job.
  const lost = (await cluster.job(leaving)).home === 'n1' ? 2 : 0;
  await cluster.servers[lost]!.kill9();
  expect(await cluster.finished(await declareLost(cluster, `n${lost + 1}`), jobWait)).toMatchObject({
    state: 'done',
  });
  await user.query('commit');
  await user.end();
  expect(await cluster.finished(leaving, jobWait)).toMatchObject({ state: 'done' });
  const left = 2 - lost;
  expect(await has(cluster, left, 'late')).toBe(true);
  expect(await tracesOn(cluster, left)).toMatchObject({ origins: [left + 1], names: [`n${left + 1}`] });
}

/**
 * One node is about to give up its vote when another is lost. The three voters decide both changes together, and the
 * two voters that remain include the lost node.
 */
async function loseWhileVotersChange(): Promise<void> {
  await using cluster = await startCluster({ servers: true, env: { PGQUORUM_ELECTION_TIMEOUT_MS: '20000' } });
  const leader = await eventually('a node leads', async () => {
    const [topology] = await cluster.query<{ leader: number | null }>(
      0,
      'select leader from pgquorum.topology',
    );
    return topology!.leader;
  });
  const learner = leader % 3;
  const lost = (leader + 1) % 3;
  // The two followers store no change of the voters while the test holds the lock.
  const holders = await Promise.all([learner, lost].map((node) => cluster.session(node)));
  for (const holder of holders)
    await holder.query(`select pg_advisory_lock(1);
      create function hold() returns trigger language plpgsql
        as 'begin perform pg_advisory_xact_lock(1); return new; end';
      create trigger hold before insert on pgquorum.raft_entry
        for each row when (new.kind = 'membership') execute function public.hold()`);
  const untilProposed = (entry: string) =>
    eventually(
      `the leader has an entry where ${entry}`,
      async () =>
        (await cluster.query(leader - 1, `select from pgquorum.raft_entry where ${entry}`)).length > 0,
    );
  const demote = async () =>
    (await cluster.call<Asked>('POST', '/v1/cluster/learners', { name: `n${learner + 1}` })).job.id;
  const { home } = await cluster.job(await demote());
  await untilProposed(`kind = 'membership'`);
  await cluster.servers[lost]!.kill9();
  const removal = await declareLost(cluster, `n${lost + 1}`);
  await untilProposed(`position('begin-removal' in data) > 0`);
  // The follower starts again, so it receives and confirms both entries at once.
  await holders[0]!.query(`select pg_terminate_backend(pid, 5000) from pg_stat_activity
    where pg_backend_pid() = any (pg_blocking_pids(pid)); select pg_advisory_unlock(1)`);
  expect(await cluster.finished(removal, jobWait)).toMatchObject({ state: 'done' });
  // A job is lost with the node that stores it. The operator then repeats the request.
  if (home === `n${lost + 1}`)
    expect(await cluster.finished(await demote(), jobWait)).toMatchObject({ state: 'done' });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3 });
}

/** A joining node copies from a node that is then lost. It must continue with another source. */
async function loseWhileJoining(): Promise<void> {
  const tuning = { resyncKeysPerS: 100 };
  await using cluster = await startCluster({ count: 2, spare: 1, servers: true, tuning });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.query(
    1,
    `insert into docs (id, embedding) select 'k' || n, '[1,2,3]' from generate_series(1, 300) n`,
  );
  await cluster.converged('docs', [0, 1]);
  const { name, url, zone } = cluster.nodes[2]!;
  const joining = (await cluster.call<Asked>('POST', '/v1/replication/replicas', { name, url, zone })).job.id;
  const copied = `select from pgquorum.resync having sum(copied) > 0 and bool_and(phase = 'copying')`;
  await eventually('it copies', async () => (await cluster.query(2, copied).catch(() => [])).length > 0, {
    everyMs: 20,
  });
  const lost = (await cluster.job(joining)).home === 'n1' ? 1 : 0;
  await cluster.servers[lost]!.kill9();
  expect(await cluster.finished(await declareLost(cluster, `n${lost + 1}`), jobWait)).toMatchObject({
    state: 'done',
  });
  expect(await cluster.finished(joining, jobWait)).toMatchObject({ state: 'done' });
  await cluster.converged('docs', [1 - lost, 2]);
  expect(
    await cluster.query(
      2,
      `select distinct body ->> 'from' as from from pgquorum.event where type = 'resync'
        and body ->> 'reason' like '%was removed, and this node may lack its last writes'`,
    ),
  ).toEqual([{ from: String(2 - lost) }]);
}

/** Starts as many jobs as a replicator runs at once, which all copy from the lost node. */
async function loseWhileSyncing(): Promise<void> {
  await using cluster = await startCluster({ count: 2, servers: true });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, shards: 4 });
  await cluster.query(1, `insert into docs (id, embedding) values ('one', '[1,2,3]')`);
  await eventually('both have it', () => has(cluster, 0, 'one'));
  await cluster.servers[1]!.kill9();
  const syncs = [];
  for (let asked = 0; asked < 2; asked += 1)
    syncs.push((await cluster.call<Asked>('POST', '/v1/replication/replicas/n1/sync')).job.id);
  for (const id of syncs)
    await eventually('it says for whom it waits', async () =>
      (await cluster.job(id)).error?.detail.startsWith('n2 cannot be reached'),
    );
  for (const id of [await declareLost(cluster, 'n2'), ...syncs])
    expect(await cluster.finished(id, jobWait)).toMatchObject({ state: 'done' });
}

const losses = [
  ...logs.map((log) => ({
    what: `a node that is lost is declared so, through ${log}`,
    run: () => lose(log),
  })),
  { what: 'a node is lost from which others copy: they do not wait for it', run: loseWhileSyncing },
  { what: 'a node is lost while another one leaves: both go', run: loseWhileLeaving },
  {
    what: 'a node is lost while another one gives up its vote: the others go on',
    run: loseWhileVotersChange,
  },
  { what: 'a node is lost while another one joins: one goes, the other comes', run: loseWhileJoining },
  // This needs five servers, so it runs only in the long form.
  ...(isLong
    ? [
        {
          what: 'two nodes of five are lost at once, and the others give each other what they had of them',
          run: loseTwo,
        },
      ]
    : []),
];
test.each(losses)('$what', ({ run }) => run(), 600_000);
