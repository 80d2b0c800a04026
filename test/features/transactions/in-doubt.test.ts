/**
 * What an operator sees of transactions in doubt, and how they are settled. This file starts its own servers, because a
 * prepared transaction would block other tests. The first tests run without a replicator.
 */
import { randomUUID } from 'node:crypto';
import { afterAll, afterEach, beforeAll, describe, expect, test } from '@jest/globals';
import { TopologyStore } from '#core/topology/control/store.pg.ts';
import { TableLocks } from '#core/nodes/table-locks.pg.ts';
import { emitTransactionEvents } from '#core/two-phase/events.pg.ts';
import { transactionTextSql } from '#core/changelog/wal/create-slot.pg.ts';
import { explain } from '#core/health/problems/causes.ts';
import { readBlockers } from '#core/health/problems/blockers.pg.ts';
import { explainLock } from '#core/health/problems/blockers.ts';
import type { Finding } from '#core/health/problems/problem.ts';
import { FactsReader } from '#core/health/status/report.pg.ts';
import { positionNow, readEvents } from '#core/jobs/events/log.pg.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { runCli } from '../../cli/run.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { followAdvice, healthOf, untilProblem } from '../../health/health-fixture.ts';
import { type TestGateway } from '../../support/gateway-fixture.ts';
import { metricIn, metricsAt, metricsPortIn } from '../../support/metric-lines.ts';
import { allowRedoSql, lostPartSql, refuseRedoSql } from './lost-part.ts';
import pg from 'pg';

const env = {
  PGQUORUM_HEARTBEAT_INTERVAL_MS: '500',
  PGQUORUM_FAILURE_TIMEOUT_MS: '2000',
};
let cluster: Cluster;
let gateway: TestGateway;
let client: PgquorumClient;
let url: string;
let pool: pg.Pool;

beforeAll(async () => {
  cluster = await startCluster({
    servers: true,
    env,
    tuning: { transactionInDoubtMaxMs: 1000 },
    replicatorEnv: { PGQUORUM_METRICS_PORT: '0' },
  });
  ({ gateway } = cluster);
  ({ url } = cluster.gateways[0]!);
  client = new PgquorumClient({ url });
  pool = new pg.Pool({ connectionString: cluster.servers[0]!.url });
  await client.collections.put('docs', { dimension: 1 });
  await client.cluster.waitForStable();
});

/** Cleans up, so that a failed test does not block the next ones. */
afterEach(async () => {
  for (const node of cluster.servers) {
    if (!node.isRunning) await node.start();
    for (const { gid } of await query<{ gid: string }>(node, 'select gid from pg_prepared_xacts'))
      await query(node, `rollback prepared '${gid}'`);
  }
});

afterAll(async () => {
  await pool?.end();
  await cluster?.[Symbol.asyncDispose]();
});

/** Prepares a part on each of these nodes. It inserts a row whose key begins with the id. */
async function prepareOn(...places: number[]): Promise<string> {
  const id = randomUUID();
  for (const at of places)
    await gateway.sql(
      at,
      `begin; insert into docs (id) values ('${id} ${at}'); prepare transaction 'pgquorum:${id}:n${at + 1}'`,
    );
  return id;
}

const countOn = (select: string): Promise<number[]> =>
  Promise.all([0, 1, 2].map(async (at) => (await gateway.sql(at, select)).length));
const rowsOf = (id: string) => countOn(`select from docs where id like '${id}%'`);
const prepared = () => countOn('select from pg_prepared_xacts');
const cli = (args: string[], input?: string) => runCli(args, { env: { PGQUORUM_URL: url }, input });
const metric = async (name: string, node: string) =>
  metricIn(await metricsAt(gateway.gateway.httpPort), name, { node });
const listed = (id: string) =>
  eventually('it is listed', async () =>
    (await client.transactions.list()).inDoubt.find((transaction) => transaction.id === id),
  );
const eventsOf = async (at: number, id: string): Promise<string[]> => {
  const select = `select body ->> 'happened' as one from pgquorum.event where body ->> 'transaction' = $1 order by 1`;
  return (await gateway.sql<{ one: string }>(at, select, [id])).map(({ one }) => one);
};

test('the command line runs a list of operations, or one on each line, as a whole', async () => {
  const upsert = (id: string) => ({ op: 'upsert', collection: 'docs', vectors: [{ id, embedding: [1] }] });
  const check = { op: 'check', collection: 'docs', id: 'none', exists: true };
  const lines = (...operations: object[]): string =>
    operations.map((operation) => JSON.stringify(operation)).join('\n');
  const run = (input: string) => cli(['transactions', 'run', '-', '--consistency', 'all'], input);
  const [list, each, refused, broken] = await Promise.all([
    run(JSON.stringify([upsert('list 1'), upsert('list 2')], null, 2)),
    run(lines(upsert('line 1'), upsert('line 2'))),
    run(lines(upsert('refused'), check)),
    run(`${lines(upsert('refused too'))}\n{"op":`),
  ]);
  for (const { stdout } of [list, each])
    expect(stdout).toMatch(/^(upsert docs: 1 row\n){2}transaction \S+ is committed, at consistency all\n$/);
  expect(refused).toMatchObject({ code: 1, stderr: expect.stringContaining('operations.1') });
  expect(broken).toMatchObject({ code: 2, stderr: expect.stringContaining('line 2 is not JSON') });
  expect([await rowsOf('li'), await rowsOf('refused')]).toEqual([
    [4, 4, 4],
    [0, 0, 0],
  ]);
});

test('an open transaction is listed with its caller, and is not in doubt', async () => {
  const { id } = await client.transactions.begin();
  await client.transactions.execute(id, { op: 'delete', collection: 'docs', ids: ['none'] });
  const open = [{ id: id.split('.')[0], caller: expect.any(String), nodes: [expect.any(String)] }];
  expect(await client.transactions.list()).toMatchObject({ inDoubt: [], open, unreachable: [] });
  await client.transactions.rollback(id);
  expect((await client.transactions.list()).open).toEqual([]);
  const session = await pool.connect();
  const facts = await new FactsReader().read(session).finally(() => session.release());
  expect(facts.inDoubt).toBeNull();
  expect(await healthOf(gateway)).not.toHaveProperty('transactionsInDoubt');
});

describe('without a replicator', () => {
  beforeAll(() => cluster.replicator.stop());

  test('health, metrics and the command line show it, and the action of health aborts only this one', async () => {
    const id = await prepareOn(0, 1);
    const advised = { code: 'transaction_in_doubt', cause: 'no_replicator' } as const;
    // Each node measures an age when it answers. So the order is certain only if the ages differ clearly.
    await untilProblem(gateway, advised);
    const other = await prepareOn(2);
    await listed(other);
    await eventually(
      'health has both',
      async () => (await healthOf(gateway)).transactionsInDoubt?.count === 2,
    );
    const { what, actions } = await untilProblem(gateway, advised);
    expect(what).toMatch(new RegExp(`${id} is in doubt \\(undecided\\) on n1, n2: .*; 1 more is in doubt`));
    expect(actions[0]).toMatchObject({ command: `pgquorum transactions resolve ${id}`, destroys: false });
    expect((await client.transactions.list()).inDoubt).toMatchObject([
      { id, state: 'undecided', nodes: ['n1', 'n2'], collections: ['docs'] },
      { id: other, nodes: ['n3'] },
    ]);
    expect(await metric('pgquorum_transactions_in_doubt', 'n2')).toBe(1);
    expect(await metric('pgquorum_transaction_in_doubt_seconds', 'n2')).toBeGreaterThanOrEqual(1);
    const [status, list] = await Promise.all([cli(['status']), cli(['transactions'])]);
    expect(status.stdout).toContain('2 transactions in doubt');
    expect(list.stdout).toContain(`next: settle it now with pgquorum transactions resolve ${id}`);

    expect((await cli(['transactions', 'resolve', id])).stdout).toBe(`transaction ${id} is aborted\n`);
    expect(await prepared()).toEqual([0, 0, 1]);
    await eventually(
      'health has one',
      async () => (await healthOf(gateway)).transactionsInDoubt?.count === 1,
    );
    await followAdvice(gateway, { code: 'transaction_in_doubt', cause: 'no_replicator' }, ({ call }) =>
      call(),
    );
    expect([await prepared(), await rowsOf(id), await rowsOf(other)].flat()).toEqual(Array(9).fill(0));
    expect(await metric('pgquorum_transactions_in_doubt', 'n2')).toBe(0);
    expect(await client.transactions.resolve(id)).toEqual({ id, outcome: 'aborted', unreachable: [] });
    expect(await eventsOf(2, id)).toEqual(['aborted']);
    expect(gateway.log.filter((line) => line.includes('"transactions.resolve"')).join()).toContain(other);
  });

  test('to resolve a transaction that the log has committed commits it', async () => {
    const id = await prepareOn(0, 1);
    const commit = {
      kind: 'commit-transaction',
      id,
      basedOn: 2 ** 40,
      key: null,
      parts: [],
      leases: [],
    } as const;
    {
      await using store = new TopologyStore(cluster.addresses());
      await store.decideTransaction(commit);
    }
    expect(await client.transactions.resolve(`${id}.0123456789abcdef`)).toMatchObject({
      id,
      outcome: 'committed',
    });
    expect([await prepared(), await rowsOf(id)]).toEqual([
      [0, 0, 0],
      [1, 1, 0],
    ]);
    for (const unknown of [randomUUID(), 'nonsense'])
      await expect(client.transactions.resolve(unknown)).rejects.toMatchObject({
        code: 'transaction_not_found',
      });
  });

  test('advice about locks and slots never says to end one of our parts by SQL', async () => {
    await gateway.sql(0, `begin; create table foreign_one (); prepare transaction 'older'`);
    const id = await prepareOn(0);
    const resolve = `pgquorum transactions resolve ${id}`;
    const finding = { node: 'n1', collection: 'docs', mayWait: 'topology' } as Finding;
    const textOf = async (gid: string): Promise<string> => {
      const xid = `(select x.transaction from pg_prepared_xacts x where x.gid like '${gid}')`;
      return (await gateway.sql<{ text: string }>(0, `select ${transactionTextSql(xid)} as text`))[0]!.text;
    };
    for (const advice of [
      explainLock(finding, await readBlockers(pool)),
      explain(await textOf('pgq%'), 'n1'),
    ]) {
      expect(advice).toMatchObject({ why: expect.stringContaining(id), actions: [{ command: resolve }] });
      expect(advice!.next).not.toMatch(/(commit|rollback) prepared/);
    }
    expect(explain(await textOf('older'), 'n1')!.next).toContain(`commit prepared 'older'`);

    await gateway.sql(0, `rollback prepared 'older'`);
    const locking = gateway.sql(0, 'begin; lock table docs; commit');
    const locks = new TableLocks(cluster.address(0), pool);
    const busy = await eventually('the table is busy', () =>
      locks.check({ collection: 'docs', access: 'write' }, deadlineIn(5000)).then(
        () => undefined,
        (cause: Error) => cause.message,
      ),
    );
    expect(busy).toContain(`it waits for transaction ${id} of pgquorum; run ${resolve};`);
    await client.transactions.resolve(id);
    await locking;
  });

  test('a prepared transaction delays the events of its node only if it has written one', async () => {
    await listed(await prepareOn(0));
    const after = await positionNow(pool);
    const emit = (name: string) =>
      `insert into pgquorum.event (type, body) values ('index', '{"name": "${name}"}')`;
    const names = async () =>
      (await readEvents(pool, { after, types: ['index'], limit: 10 }))!.events.map(
        ({ body }) => body['name'],
      );
    await gateway.sql(0, emit('first'));
    await eventually('the event gets through', async () => (await names()).length === 1);
    await gateway.sql(0, `begin; ${emit('prepared')}; prepare transaction 'with an event'`);
    await gateway.sql(0, emit('last'));
    expect(await names()).toEqual(['first']);
    await gateway.sql(0, `commit prepared 'with an event'`);
    await eventually('the others follow', async () => (await names()).join() === 'first,prepared,last');
  });
});

describe('with a replicator', () => {
  beforeAll(async () => {
    const select = 'select epoch from pgquorum.shard_writer o join pgquorum.lease l using (resource, epoch)';
    const epoch = async () => (await gateway.sql<{ epoch: string }>(0, select))[0]?.epoch;
    const before = await epoch();
    await cluster.replicator.start();
    // A node redoes lost parts itself when it opens the transaction lease. Wait until that is over. Otherwise the
    // metric of recovered parts could be one too low in the tests below.
    await eventually(
      'n1 has opened the lease anew',
      async () => ![undefined, before].includes(await epoch()),
    );
  });

  const recovered = async (outcome: string) =>
    metricIn(await metricsAt(metricsPortIn(cluster.log)), 'pgquorum_transaction_parts_recovered_total', {
      outcome,
    });

  test('a redo that fails is explained, and each node has each event about it once', async () => {
    const id = randomUUID();
    await gateway.sql(1, refuseRedoSql(id));
    try {
      for (const at of [0, 1, 2]) await gateway.sql(at, lostPartSql(id, { node: 'n2', collection: 'docs' }));
      await eventually('it has failed twice', async () => ((await recovered('failed')) ?? 0) >= 2);
      await eventually('health says why', async () => {
        const { why } = await untilProblem(gateway, { code: 'transaction_in_doubt' });
        return /cannot be settled on node n2: .*refuses_redo/.test(why);
      });
      for (const at of [0, 1, 2])
        await eventually('the node has the events', async () => {
          expect(await eventsOf(at, id)).toEqual(['failed', 'in-doubt', 'redone']);
          return true;
        });
    } finally {
      await gateway.sql(1, allowRedoSql);
    }
    await eventually('all three are redone', async () => (await recovered('redone')) === 3);
    await eventually('it is over', async () => (await healthOf(gateway)).transactionsInDoubt === undefined);
  });

  test('without a majority it stays undecided, and is aborted when the majority is back', async () => {
    const [, ...others] = cluster.servers;
    await Promise.all(others.map((node) => node.stop()));
    const id = await prepareOn(0);
    await eventually('health says why', async () => {
      const { why } = await untilProblem(gateway, { code: 'transaction_in_doubt' });
      return why.startsWith('it waits for a decision: a decision needs a majority');
    });
    expect((await client.transactions.list()).unreachable).toEqual(['n2', 'n3']);
    await expect(client.transactions.resolve(id, { retries: 0 })).rejects.toMatchObject({
      code: 'replicas_unavailable',
    });
    await followAdvice(gateway, { code: 'transaction_in_doubt' }, async ({ says, actions }) => {
      says(/bring back n2 or n3/);
      expect(actions.map(({ command }) => command)).toContain('pgquorum nodes remove n2 --lost');
      await eventually('the event is there', async () => (await eventsOf(0, id)).includes('in-doubt'));
      await Promise.all(others.map((node) => node.start()));
    });
    await eventually('the abort is counted', async () => (await recovered('aborted')) === 1);
    await eventually('it is reported', async () => (await eventsOf(0, id)).includes('aborted'));
  });

  test('a node stores at most 100 events about transactions in a minute', async () => {
    const many = () =>
      Array.from({ length: 80 }, () => ({ happened: 'redone', transaction: randomUUID() }) as const);
    for (const events of [many(), many()]) await emitTransactionEvents(pool, events);
    const select = `select from pgquorum.event where type = 'transaction' and at > now() - interval '1 minute'`;
    const { length } = await gateway.sql(0, select);
    expect(length).toBeGreaterThanOrEqual(80);
    expect(length).toBeLessThanOrEqual(100);
  });
});
