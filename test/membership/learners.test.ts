/** A learner in a region of its own, beside three full nodes. The tests run in order. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../harness/cluster.ts';
import { stopLog } from '../harness/faults/database.ts';
import { freeze } from '../harness/faults/processes.ts';
import { changeRole } from '../harness/learner.ts';
import { createPortRole, portUrl, sqlPortEnv, writerPlace } from '../harness/sql-port.ts';
import { appUrl, asApp, outcome, startApplication } from '../schemas/application.ts';
import { metricIn } from '../support/metric-lines.ts';
import { acksAtAll, idsOn, insertSql, row } from './learner-rows.ts';
import { startUsers } from './users.ts';

const learner = 3;
const full = [0, 1, 2];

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

  test('a node is not demoted if a collection needs it for its replicas, copies or zones', async () => {
    const api = cluster.client();
    await api.collections.put('needy', { dimension: 1, shards: 1, replicationFactor: 3, copies: 3 });
    await expect(api.cluster.addLearner({ name: 'n3' })).rejects.toMatchObject({
      code: 'too_few_nodes',
      detail: expect.stringContaining('the replication factor and copies of collection needy'),
    });
    await api.collections.drop('needy');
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
          return problems.some(({ what }) => what.includes('it is a learner, so no write waits for it'));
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
