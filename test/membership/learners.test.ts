/** A learner in a region of its own, beside three full nodes. The tests of each group run in order. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { WrittenItem } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { stopLog } from '../harness/faults/database.ts';
import { freeze } from '../harness/faults/processes.ts';
import { changeRole } from '../harness/learner.ts';
import { createPortRole, portUrl, sqlPortEnv, writerPlace } from '../harness/sql-port.ts';
import { appUrl, asApp, outcome, startApplication } from '../schemas/application.ts';
import { metricIn } from '../support/metric-lines.ts';
import { describeWithKafka } from '../support/with-kafka.ts';
import { startUsers } from './users.ts';

const learner = 3;
const full = [0, 1, 2];
const row = (id: string) => ({ id, embedding: [1, 2, 3] });
const insertSql = (id: string): string => `insert into docs (id, embedding) values ('${id}', '[1,2,3]')`;

const idsOn = async (cluster: Cluster, place: number): Promise<string[]> =>
  (await cluster.query<{ id: string }>(place, 'select id from docs order by id')).map(({ id }) => id);

async function acksAtAll(cluster: Cluster, id: string, gateway = 0): Promise<string[]> {
  const { results } = await cluster.client(gateway).vectors.upsert('docs', [row(id)], { consistency: 'all' });
  return (results[0] as WrittenItem).acks.toSorted();
}

describe('a learner far away', () => {
  let cluster: Cluster;
  beforeAll(async () => {
    cluster = await startApplication({
      count: 4,
      servers: true,
      regions: ['eu', 'eu', 'eu', 'au'],
      gateways: 2,
      env: sqlPortEnv,
      collections: { docs: {}, parts: { replicationFactor: 2, shards: 4 } },
    });
    await createPortRole(cluster);
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  const itemsAreEqual = () =>
    eventually('all nodes have the same schema changes and items', async () => {
      const states =
        await cluster.everywhere(`select (select max(number) from pgquorum.schema_change) as number,
        array(select i::text from item i order by 1) as items`);
      expect(states).toEqual(states.map(() => states[0]));
      return true;
    });

  test('a demoted node hands over its writes, its shards, the writer and the schema', async () => {
    const api = cluster.client();
    const parts = Array.from({ length: 40 }, (_, at) => row(`p${at}`));
    await eventually('the shards have rows', () => api.vectors.upsert('parts', parts));
    await eventually('n4 is the writer', () => api.cluster.moveWriter({ to: 'n4' }));
    await asApp(cluster, learner, 'create table item (id int primary key, price int not null)');
    const users = await startUsers(cluster, [0, learner]);
    await eventually('the users write', () => users.written.length > 10);
    await using early = await cluster.session(learner);
    await early.query('begin isolation level repeatable read; select');

    await changeRole(cluster, learner, 'learner');
    const ofLearner = users.written.filter((id) => id.startsWith(`n${learner}-`));
    for (const place of full) expect(await idsOn(cluster, place)).toEqual(expect.arrayContaining(ofLearner));
    await eventually('a user of the learner is refused', () => users.refusedSql.at(-1) === '25006');
    await users.stop();
    expect(users.refused).toEqual([]);
    expect(await outcome(early.query(insertSql('early')))).toMatch(/^25006 node n4 is a learner/);

    expect((await cluster.map('parts')).flatMap(({ replicas }) => replicas)).not.toContain('n4');
    expect(await cluster.query(learner, 'select from pgquorum.version_parts')).toEqual([]);
    expect(await api.vectors.count('parts')).toMatchObject({ count: parts.length });
    expect(await writerPlace(cluster)).not.toBe(learner);
    await cluster.converged('docs');
    await cluster.healthy();
    expect(metricIn(await api.metrics(), 'pgquorum_learner', { node: 'n4' })).toBe(1);
  });

  test('the gateway of its zone reads there, also with a token, and writes elsewhere', async () => {
    const api = cluster.client(1);
    const { results, token } = await api.vectors.upsert('docs', [{ id: 'here', embedding: [9, 1, 1] }], {
      consistency: 'one',
    });
    expect(results).toMatchObject([{ acks: [expect.stringMatching(/^n[123]$/)] }]);
    expect(await acksAtAll(cluster, 'all', 1)).toEqual(['n1', 'n2', 'n3']);
    const options = { consistency: 'one', token: token! } as const;
    await eventually('the learner has it', async () => (await idsOn(cluster, learner)).includes('here'));
    expect(await api.vectors.get('docs', 'here', options)).toMatchObject({ node: 'n4' });
    expect(await api.vectors.search('docs', { embedding: [9, 1, 1], k: 1, token: token! })).toMatchObject({
      matches: [{ id: 'here' }],
      nodes: ['n4'],
    });
    expect((await cluster.client().vectors.get('docs', 'here', options))!.node).not.toBe('n4');
    expect((await api.vectors.get('docs', 'here', { consistency: 'quorum' }))!.node).not.toBe('n4');
    await using nearest = await cluster.session(portUrl(cluster, { gateway: 1, route: 'nearest' }));
    expect((await nearest.query('select name from pgquorum.node')).rows).toEqual([{ name: 'n4' }]);
  });

  test('a read with a token does not get the older row of a learner that lags', async () => {
    const api = cluster.client(1);
    const resumes = await Promise.all(
      full.map((place) => stopLog(cluster.servers[place]!, cluster.servers[learner]!)),
    );
    const { token } = await api.vectors.upsert('docs', [{ ...row('here'), metadata: { n: 2 } }]);
    const read = (more = {}) => api.vectors.get('docs', 'here', { consistency: 'one', ...more });
    expect(await read()).toMatchObject({ node: 'n4', embedding: [9, 1, 1] });
    expect(await read({ token })).toMatchObject({ metadata: { n: 2 } });
    for (const resume of resumes) resume();
  });

  test('it refuses writes and schema changes, and says where they belong', async () => {
    const api = cluster.client();
    for (const sql of [
      insertSql('no'),
      `update docs set metadata = '{}'`,
      'delete from docs',
      'truncate docs',
    ])
      expect(await outcome(cluster.query(learner, sql))).toBe(
        '25006 node n4 is a learner and only serves reads: write on node n1 or n2 or n3',
      );
    expect(await outcome(asApp(cluster, learner, 'alter table item add note text'))).toContain(
      'node n4 is a learner and only serves reads: change the schema on node n1 or n2 or n3',
    );
    await expect(api.cluster.moveWriter({ to: 'n4' })).rejects.toThrow('n4 is a learner');
    const { shard, replicas } = (await cluster.map('parts'))[0]!;
    await expect(api.cluster.moveShard('parts', shard, { from: replicas[0]!, to: 'n4' })).rejects.toThrow(
      'n4 is a learner',
    );
    await expect(api.replication.replicateSchemaChanges({ node: 'n4' })).rejects.toThrow('n4 is a learner');
    await expect(api.cluster.addLearner({ name: 'n4' })).rejects.toThrow('n4 is a learner already');
  });

  test('it is no copy of a write', async () => {
    const api = cluster.client();
    const tooFew = 'only 3 of the 4 copies';
    await expect(api.vectors.upsert('docs', [row('four times')], { copies: 4 })).rejects.toThrow(tooFew);
    await expect(api.collections.change('docs', { copies: 4 })).rejects.toThrow(tooFew);
    expect(await outcome(cluster.query(0, 'call pgquorum.await_replicas(copies => 4)'))).toMatch(
      /^22023 .* copies/,
    );
  });

  test('it runs a migration only after the rows that other nodes wrote before it', async () => {
    await asApp(cluster, 0, 'alter table item add note text');
    await itemsAreEqual();
    const resume = await stopLog(cluster.servers[1]!, cluster.servers[learner]!);
    await asApp(cluster, 1, 'insert into item values (1, 7)');
    await asApp(cluster, 0, 'alter table item alter price type bigint using price * 100');
    const waitsSql = `select from pgquorum.source s where s.origin = 3
      and s.schema_reached > (select max(number) from pgquorum.schema_change)`;
    await eventually(
      'the learner waits for the log of n2',
      async () => (await cluster.query(learner, waitsSql)).length > 0,
    );
    resume();
    await itemsAreEqual();
    expect(await cluster.query(learner, 'select price::int from item')).toEqual([{ price: 700 }]);
  });

  test.each(['killed', 'frozen'])(
    'while it is %s, writers notice nothing, even with another node down',
    async (how) => {
      const api = cluster.client();
      const server = cluster.servers[learner]!;
      const heal = how === 'frozen' ? freeze(server) : await server.kill9().then(() => () => server.start());
      try {
        expect(await acksAtAll(cluster, how)).toEqual(['n1', 'n2', 'n3']);
        await cluster.query(0, insertSql(`${how} in SQL`));
        await cluster.query(0, `call pgquorum.await_replicas('all')`);
        await using port = await cluster.session(portUrl(cluster, { consistency: 'all' }));
        await port.query(insertSql(`${how} by the port`));
        await api.transaction(async (tx) => {
          await tx.getForUpdate('docs', how);
          await tx.patch('docs', how, { metadata: { n: 1 } });
        });
        await using migration = await cluster.session(appUrl(cluster, 1));
        await migration.query('alter table item alter price type bigint using price + 1');
        await eventually('health names the learner', async () => {
          const { problems, unavailable } = await api.cluster.health();
          expect(unavailable).toBeUndefined();
          return problems.some(({ what }) => what.endsWith('it is a learner, so no write waits for it'));
        });
        // Two of three are a majority. Two of four would not be.
        const spared = await writerPlace(cluster);
        const other = cluster.servers[full.findLast((place) => place !== spared)!]!;
        await other.stop('fast');
        await eventually('a quorum is left', () => api.vectors.upsert('docs', [row('two of three')]));
        await other.start();
      } finally {
        await heal();
      }
      await itemsAreEqual();
      await cluster.healthy(longWait);
    },
  );

  test('after it has lost its slots, it empties a table whose old rows do not fit a missed migration', async () => {
    await cluster.servers[learner]!.kill9();
    const slotsSql = `select slot_name as slot from pg_replication_slots where slot_name ~ '_4$'`;
    await asApp(cluster, 0, `update item set note = 'filled'`);
    await asApp(cluster, 0, 'alter table item alter note set not null');
    for (const place of full)
      for (const { slot } of await cluster.query<{ slot: string }>(place, slotsSql))
        await cluster.dropSlot(place, slot);
    await cluster.servers[learner]!.start();
    await itemsAreEqual();
    expect(await cluster.query(learner, 'select note from item')).toEqual([{ note: 'filled' }]);
    await cluster.healthy(longWait);
  });

  test('a promoted learner has every acknowledged write, counts for levels, and gets shards', async () => {
    const resume = await stopLog(cluster.servers[0]!, cluster.servers[learner]!);
    await cluster.query(0, insertSql('before the promotion'));
    const { job } = await cluster.client().cluster.removeLearner('n4');
    await expect(cluster.client().cluster.addLearner({ name: 'n3' })).rejects.toMatchObject({
      code: 'membership_busy',
    });
    await eventually('the job runs', async () => (await cluster.job(job.id)).state === 'running');
    expect(await outcome(cluster.query(learner, insertSql('too early')))).toMatch(/^25006/);
    resume();
    expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
    expect(await idsOn(cluster, learner)).toContain('before the promotion');
    expect(await acksAtAll(cluster, 'promoted')).toEqual(['n1', 'n2', 'n3', 'n4']);
    await cluster.query(learner, insertSql('on n4'));
    await cluster.converged('docs');
    await eventually(
      'n4 has a shard',
      async () => (await cluster.map('parts')).some(({ replicas }) => replicas.includes('n4')),
      longWait,
    );
  });
});

/** One or two full nodes, and a learner as the last node. The full nodes purge at once, and keep little WAL. */
async function startWithLearner(count: number, log: 'wal' | 'kafka' = 'wal'): Promise<Cluster> {
  await using stack = new AsyncDisposableStack();
  const cluster = stack.use(
    await startCluster({
      count,
      log,
      servers: true,
      replicators: 'each',
      collections: { docs: { shards: 2 } },
      env: { PGQUORUM_TOMBSTONE_GRACE_MS: '0', PGQUORUM_LEARNER_WAL_BYTES_MAX: '1000' },
      tuning: { verifyIntervalMs: 500 },
    }),
  );
  await cluster.query(count - 1, ['kept', 'deleted'].map(insertSql).join(';'));
  await changeRole(cluster, count - 1, 'learner');
  stack.move();
  return cluster;
}

const versionsOn = async (cluster: Cluster, place: number): Promise<number> =>
  (await cluster.query(place, 'select from pgquorum.version_docs')).length;

async function purgesWithoutLearner(log: 'wal' | 'kafka'): Promise<void> {
  await using cluster = await startWithLearner(2, log);
  await cluster.servers[1]!.kill9();
  // The only full node is confirmed without the learner.
  await cluster.servers[0]!.stop('fast');
  await cluster.servers[0]!.start();
  await cluster.query(0, `delete from docs where id = 'deleted'; ${insertSql('new')}`);
  await eventually('the tombstone is purged', async () => (await versionsOn(cluster, 0)) === 2, longWait);
  const slotsSql = `select from pg_replication_slots where slot_name ~ '_1_2$'`;
  await eventually('no WAL is kept for it', async () => (await cluster.query(0, slotsSql)).length === 0);

  await cluster.servers[1]!.start();
  await eventually(
    'the learner has the rows',
    async () => (await idsOn(cluster, 1)).join() === 'kept,new',
    longWait,
  );
  await cluster.query(0, `delete from docs where id = 'new'`);
  await eventually('the learner purges too', async () => (await versionsOn(cluster, 1)) === 1, longWait);
  expect(await idsOn(cluster, 0)).toEqual(['kept']);
  expect((await cluster.everywhere('table pgquorum.conflict')).flat()).toEqual([]);
  await cluster.healthy(longWait);
}

test('a learner that is away keeps no WAL and stops no purge, and loses the purged rows when it returns', () =>
  purgesWithoutLearner('wal'));

describeWithKafka('with Kafka', () => {
  test('a learner that is away stops no purge', () => purgesWithoutLearner('kafka'));
});

test('a learner that was away for longer than tombstones are kept does not read the old changes', async () => {
  await using cluster = await startWithLearner(2);
  await cluster.replicators[1]!.stop();
  await cluster.query(1, `update pgquorum.progress set commit_time = now() - interval '8 days'`);
  await cluster.replicators[1]!.start();
  const sql = `select from pgquorum.event
    where type = 'resync' and body ->> 'reason' ~ 'away for longer than tombstones'`;
  await eventually('it resyncs', async () => (await cluster.query(1, sql)).length > 0);
  await cluster.query(0, insertSql('new'));
  await cluster.converged('docs');
});

test('a node leaves while the learner is away, which then copies the last writes of that node', async () => {
  await using cluster = await startWithLearner(3);
  await cluster.servers[2]!.kill9();
  await cluster.query(1, insertSql('of the leaver'));
  const { job } = await cluster.client().replication.removeReplica('n2');
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  cluster.places = [0, 2];
  await cluster.replicators[1]!.stop();
  await expect(cluster.client().cluster.addLearner({ name: 'n1' })).rejects.toMatchObject({
    code: 'last_node',
  });
  await cluster.servers[2]!.start();
  await eventually(
    'the learner has it',
    async () => (await idsOn(cluster, 2)).includes('of the leaver'),
    longWait,
  );
  await cluster.healthy(longWait);
});

test('a way out: if the last full node is lost, the learner takes its place', async () => {
  await using cluster = await startWithLearner(2);
  await Promise.all([cluster.servers[0]!.kill9(), cluster.replicators[0]!.stop()]);
  const api = cluster.client();
  await eventually('the learner still serves reads', () =>
    api.vectors.get('docs', 'kept', { consistency: 'one' }),
  );
  const { job } = await eventually('n1 is declared lost', () =>
    api.replication.removeReplica('n1', { lost: true }),
  );
  expect(await cluster.finished(job.id, longWait)).toMatchObject({ state: 'done' });
  expect(await eventually('n2 takes writes', () => acksAtAll(cluster, 'after'))).toEqual(['n2']);
});
