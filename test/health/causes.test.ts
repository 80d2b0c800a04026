/**
 * Health must name the cause of each problem, and its advice must help. The tests cause real problems on real servers.
 */
import { execFile } from 'node:child_process';
import { existsSync, readFileSync, rmSync, symlinkSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, beforeEach, expect, test } from '@jest/globals';
import pg from 'pg';
import { decideOn, newestTopology } from '#core/topology/control/store.pg.ts';
import { collectionNamed } from '#core/topology/topology.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { GrpcClient } from '../support/grpc-client.ts';
import { followAdvice, healthOf, untilHealthy, untilProblem, type Advice } from './health-fixture.ts';
import { metricIn } from '../support/metric-lines.ts';
import { nameWithPrimary } from '../support/primaries.ts';

const env = { PGQUORUM_HEARTBEAT_INTERVAL_MS: '400', PGQUORUM_LAG_READY_MAX_MS: '2000' };
let cluster: Cluster;
let gateway: TestGateway;

/** Runs SQL as superuser on n2, where the tests cause all problems. */
const asSuper = <R extends object>(sql: string) => query<R>({ url: cluster.servers[1]!.superUrl }, sql);
const put = (name: string) =>
  gateway.send('PUT', `/v1/collections/${name}`, {
    body: { dimension: 1, shards: 16 },
  });

beforeAll(async () => {
  cluster = await startCluster({ count: 2, servers: true, env });
  ({ gateway } = cluster);
  await put('docs');
  await gateway.sql(0, `insert into docs (id) values ('secret')`);
  await eventually('n2 has the row', async () => (await gateway.sql(1, 'select from docs')).length === 1);
});

afterAll(() => cluster?.[Symbol.asyncDispose]());

beforeEach(() => untilHealthy(gateway));

/** A session of another role on n2, with an open transaction. */
async function holding(statement: string, application = 'billing') {
  const client = new pg.Client({
    connectionString: cluster.servers[1]!.superUrl,
    application_name: application,
  });
  client.on('error', () => undefined); // a test may follow the advice to terminate this session
  await client.connect();
  const { rows } = await client.query<{ pid: number }>('select pg_backend_pid() as pid');
  await client.query(`begin; ${statement}`);
  const { pid } = rows[0]!;
  const named = `session ${pid} (role postgres, application "${application}") holds a lock`;
  return { client, pid, named, [Symbol.asyncDispose]: () => client.end() };
}

const terminating = /select pg_terminate_backend\(\d+\)/;
const endSession = ({ says }: Advice) => asSuper(says(terminating));
const codes = async (): Promise<string[]> => (await healthOf(gateway)).problems.map(({ code }) => code);

/** Executes `change` now, and `undo` at the end of the block. */
async function changed(change: string, undo: string): Promise<AsyncDisposable> {
  await asSuper(change);
  return { [Symbol.asyncDispose]: async () => void (await asSuper(undo)) };
}

test('nobody looks for the holders of locks while nothing is wrong', async () => {
  await using _ = await changed(`alter system set log_statement = 'all'`, 'alter system reset log_statement');
  await asSuper('select pg_reload_conf()');
  const log = (): string => readFileSync(cluster.servers[1]!.logFile, 'utf8');
  await eventually('a healthy answer has asked for no lock', async () => {
    const from = log().length;
    const { status } = await healthOf(gateway);
    const statements = log().slice(from);
    return (
      status === 'healthy' &&
      /execute report member details/.test(statements) &&
      !/execute lock holders/.test(statements)
    );
  });
  await asSuper('alter system reset log_statement');
  await asSuper('select pg_reload_conf()');
});

test('parked changes name who has locked their row, and never a statement or a row', async () => {
  await using reader = await holding('select from docs', 'reports');
  await using user = await holding(`select from docs where id = 'secret' for update`);
  await gateway.sql(0, `update docs set metadata = '{"a": 1}'`);
  const about = { code: 'changes_parked', node: 'n2', origin: 'n1' } as const;
  const problem = await untilProblem(gateway, about);
  expect(problem).toMatchObject({
    cause: 'lock',
    why: expect.stringContaining(user.named),
    next: expect.stringContaining(`pg_terminate_backend(${user.pid})`),
  });
  expect(problem.why).not.toContain(reader.named);
  expect(problem.why).toContain('grant pg_read_all_stats');
  const [parked] = await asSuper<{ at: Date }>('select min(at) as at from pgquorum.parked');
  expect(problem.since).toBe(parked!.at.toISOString());

  await using _ = await changed(
    'grant pg_read_all_stats to pgquorum',
    'revoke pg_read_all_stats from pgquorum',
  );
  const began = (await user.client.query<{ now: Date }>('select now()')).rows[0]!.now.toISOString();
  await eventually('it says since when', async () =>
    (await untilProblem(gateway, about)).why.includes(began),
  );
  expect(JSON.stringify(await healthOf(gateway))).not.toMatch(/secret|for update/);
  using grpc = new GrpcClient(gateway.gateway.grpcPort);
  const { problems } = (await grpc.call('Cluster', 'GetHealth', {})) as unknown as Health;
  expect(problems).toContainEqual(expect.objectContaining({ ...about, cause: 'lock', since: problem.since }));
  await followAdvice(gateway, { code: 'changes_parked', cause: 'lock' }, endSession);
});

test('if the lock in the way is only wanted, the session is named that it waits for', async () => {
  await using forgotten = await holding('select from docs', 'forgotten');
  await using migration = await holding('select', 'migration');
  migration.client.query('lock table docs').catch(() => undefined);
  await eventually(
    'it waits',
    async () =>
      (await asSuper(`select pg_blocking_pids(${migration.pid}) intersect select array[${forgotten.pid}]`))
        .length > 0,
  );
  await gateway.sql(0, `insert into docs (id) values ('behind')`);
  const { why } = await untilProblem(gateway, { code: 'changes_parked', cause: 'lock' });
  expect(why).toContain(forgotten.named);
  expect(why).not.toContain(migration.named);
});

test('a lagging edge names the lock that stops it', async () => {
  await using user = await holding('lock table pgquorum.progress in exclusive mode');
  const { why } = await followAdvice(
    gateway,
    { code: 'edge_lagging', node: 'n2', origin: 'n1', cause: 'lock' },
    endSession,
  );
  expect(why).toContain(`${user.named} on table pgquorum.progress`);
});

test('a collection that cannot be brought up to date names the lock on its table', async () => {
  await using user = await holding('select from docs');
  const { revision, live } = collectionNamed(await newestTopology(cluster.addresses()), 'docs');
  const definition = { ...live!.definition, spareColumn: { name: 'embedding_2', dimension: 2 } };
  await decideOn(cluster.addresses(), { kind: 'change-collection', name: 'docs', revision, definition });
  const problem = await untilProblem(gateway, { code: 'collection_behind', node: 'n2', collection: 'docs' });
  expect(problem).toMatchObject({
    cause: 'lock',
    why: expect.stringContaining(`${user.named} on table docs`),
  });
  const [noted] = await asSuper<{ since: Date }>(
    'select problem_since as since from pgquorum.reconciled where problem is not null',
  );
  expect(problem.since).toBe(noted!.since.toISOString());
  await followAdvice(gateway, { code: 'collection_behind', cause: 'lock' }, endSession);
});

test('an edge that cannot apply its first change names the lock in its way', async () => {
  await using fresh = await startCluster({ count: 2, env, started: 'gateways' });
  const user = await fresh.session(1);
  await user.query('begin; lock table pgquorum.progress in exclusive mode');
  await fresh.replicator.start();
  await followAdvice(fresh.gateway, { code: 'edge_starting', node: 'n2', cause: 'lock' }, ({ says }) =>
    fresh.query(1, says(terminating)),
  );
  await untilHealthy(fresh.gateway);
});

/** Drops the replication slot on n2, so that the edge from n2 to n1 misses changes. */
const dropSlot = () =>
  eventually('the slot is dropped', async () => {
    await asSuper(
      'select pg_terminate_backend(active_pid, 1000), pg_drop_replication_slot(slot_name) from pg_replication_slots',
    );
    return true;
  });

test('a resync that waits for an open transaction names it', async () => {
  await using user = await holding(`insert into docs (id) values ('never committed')`);
  await dropSlot();
  await eventually('it waits', async () =>
    JSON.stringify(await healthOf(gateway)).includes(`process ${user.pid} `),
  );
  await followAdvice(gateway, { code: 'edge_resync', node: 'n1', origin: 'n2' }, async (advice) => {
    expect(advice).toMatchObject({ cause: 'lock', why: expect.stringContaining('on node n2') });
    expect((await gateway.send('GET', '/readyz')).status).toBe(200);
    await endSession(advice);
  });
});

test('the copy of one collection that waits for a prepared transaction names it', async () => {
  await asSuper(`begin; insert into docs (id) values ('prepared'); prepare transaction 'it''s forgotten'`);
  await gateway.sql(
    0,
    `insert into pgquorum.pause (collection, origin, missed, code, reason)
      values ('docs', 2, true, 'position_lost', 'its table was not published')`,
  );
  await followAdvice(gateway, { code: 'collection_paused', node: 'n1', cause: 'lock' }, ({ says }) =>
    asSuper(says(/commit prepared '.*?forgotten'/)),
  );
  await eventually(
    'n1 has the row',
    async () => (await gateway.sql(0, `select from docs where id = 'prepared'`)).length === 1,
  );
});

test('an edge that finds no free WAL sender names that limit', async () => {
  const readers: pg.Client[] = [];
  const takeOne = async (): Promise<boolean> => {
    const reader = new pg.Client({
      connectionString: `${cluster.servers[1]!.superUrl}?replication=database`,
    });
    try {
      await reader.connect();
    } catch (cause) {
      expect(cause).toMatchObject({ code: '53300' });
      return false;
    }
    return readers.push(reader) > 0;
  };
  try {
    while (await takeOne());
    await eventually('the sender of the edge is taken too', async () => {
      await asSuper('select pg_terminate_backend(active_pid, 1000) from pg_replication_slots');
      return takeOne();
    });
    const why = 'the server of node n2 has no free WAL sender';
    await followAdvice(gateway, { code: 'edge_down', node: 'n1', origin: 'n2', why }, ({ says }) => {
      says(/end one of the readers in pg_stat_replication/);
      return readers.pop()!.end();
    });
  } finally {
    await Promise.all(readers.map((reader) => reader.end()));
  }
});

const verified = async (body: object): Promise<void> => {
  const { job } = (await gateway.send('POST', '/v1/verify', { body })).body as { job: { id: string } };
  await eventually('it is verified', async () => {
    const { state } = (await gateway.send('GET', `/v1/jobs/${job.id}`)).body as { state: string };
    return state === 'done';
  });
};

test('a dead letter is one problem, also after a verification, and ends with its replay', async () => {
  await asSuper(`alter table docs add constraint only_here check (id <> 'dead')`);
  await gateway.sql(0, `insert into docs (id) values ('dead')`);
  await followAdvice(gateway, { code: 'dead_letters', node: 'n2' }, async ({ call }) => {
    await verified({ collection: 'docs' });
    expect(await codes()).not.toContain('nodes_differ');
    const { items } = (await call(/dead-letters list/)).body as {
      items: { id: string; message: string }[];
    };
    await asSuper(`alter table docs drop constraint ${/constraint "(\w+)"/.exec(items[0]!.message)![1]}`);
    await call();
  });
  await verified({ collection: 'docs' });
});

test.each([
  ['a row with its version', `delete from pgquorum.version_docs where id = 'lost'`, false],
  ['only a row', '', true],
])('a node that has lost %s is a problem from the verification until the repair', async (_, more, deep) => {
  await gateway.sql(
    0,
    `insert into docs (id) values ('lost') on conflict (id) do update set metadata = '{}'`,
  );
  const versionOn = async (node: number) =>
    JSON.stringify(await gateway.sql(node, `select counter from pgquorum.version_docs where id = 'lost'`));
  await eventually('n2 has it', async () => (await versionOn(1)) === (await versionOn(0)));
  await asSuper(
    `alter table docs disable trigger user; delete from docs where id = 'lost'; ${more};
     alter table docs enable trigger user`,
  );
  await verified({ collection: 'docs', deep });
  // A verification that is not deep cannot see the difference in the rows, so it must not end the problem.
  if (deep) await verified({ collection: 'docs', repair: 'merge' });
  await followAdvice(gateway, { code: 'nodes_differ', collection: 'docs' }, async ({ what, call }) => {
    expect(what).toContain('differ in 1 of its keys');
    const metrics = (await gateway.send('GET', '/metrics')).body as string;
    expect(metricIn(metrics, 'pgquorum_problems', { code: 'nodes_differ' })).toBe(1);
    expect(metricIn(metrics, 'pgquorum_health', { status: 'healthy' })).toBe(0);
    await call(deep ? /prefer:n1/ : undefined);
  });
  expect(await gateway.sql(1, `select from docs where id = 'lost'`)).toHaveLength(1);
});

test('a read-only database is named', async () => {
  const set = async (to: string): Promise<void> => {
    await asSuper(`alter system set default_transaction_read_only = ${to}`);
    await asSuper('select pg_reload_conf()');
  };
  await set('on');
  try {
    const { why, since } = await untilProblem(gateway, {
      code: 'node_read_only',
      node: 'n2',
      cause: 'read_only',
    });
    expect(why).toContain('default_transaction_read_only');
    await untilProblem(gateway, { code: 'too_few_voters', cause: 'read_only' });
    // The missing heartbeats and the edges of the read-only node are not reported as separate problems.
    await eventually('the edge is named with it', async () =>
      (await untilProblem(gateway, { code: 'node_read_only' })).what.includes('n1 to n2'),
    );
    expect((await codes()).filter((code) => /^(node|edge)_/.test(code))).toEqual(['node_read_only']);
    // `since` must stay the same, although no database records when the node became read-only.
    expect(await untilProblem(gateway, { code: 'node_read_only' })).toMatchObject({ since });
  } finally {
    await set('off');
  }
});

test.each([
  [
    'an old pgvector',
    `update pg_extension set extversion = '0.6.' || extversion where extname = 'vector'`,
    `update pg_extension set extversion = substr(extversion, 5) where extname = 'vector'`,
    'alter extension vector update',
  ],
  [
    'a newer schema',
    `insert into pgquorum.migration (number, name, checksum, min_version) values (999, 'later', '', 99)`,
    'delete from pgquorum.migration where number = 999',
    'upgrade this process',
  ],
  [
    'a newer schema that this process cannot read',
    `insert into pgquorum.migration (number, name, checksum, min_version) values (999, 'later', '', 99);
     alter table pgquorum.index_check rename present to found`,
    'delete from pgquorum.migration where number = 999; alter table pgquorum.index_check rename found to present',
    'upgrade this process',
  ],
  [
    'an older schema',
    `create table last as select * from pgquorum.migration order by number desc limit 1;
     delete from pgquorum.migration where number in (select number from last)`,
    'insert into pgquorum.migration select * from last; drop table last',
    'pgquorum migrate',
  ],
])('%s is named', async (_, change, undo, next) => {
  await using _changed = await changed(change, undo);
  const problem = await untilProblem(gateway, { code: 'node_unfit', node: 'n2', cause: 'version' });
  expect(problem.next).toContain(next);
  expect(await codes()).not.toContain('node_unreachable');
});

test('a renamed table is one problem, although changes wait for it', async () => {
  await asSuper('alter table docs rename to moved');
  await gateway.sql(0, `insert into docs (id) values ('while renamed')`);
  await eventually('n2 has paused it', async () => (await asSuper('select from pgquorum.pause')).length > 0);
  await followAdvice(gateway, { code: 'table_changed', node: 'n2' }, async ({ says }) => {
    await delay(260); // the gateway keeps a status for 250 ms
    expect(await codes()).not.toContain('collection_paused');
    says(/rename it back/);
    await asSuper('alter table moved rename to docs');
  });
});

test('a missing privilege on a table is named', async () => {
  await using _ = await changed('revoke insert on docs from pgquorum', 'grant insert on docs to pgquorum');
  await gateway.sql(0, `insert into docs (id) values ('refused')`);
  const problem = await untilProblem(gateway, { code: 'collection_paused', node: 'n2', collection: 'docs' });
  expect(problem).toMatchObject({
    cause: 'permission',
    what: expect.stringContaining('denied for table docs'),
  });
  const [pause] = await asSuper<{ since: Date }>('select since from pgquorum.pause');
  expect(problem.since).toBe(pause!.since.toISOString());
  await followAdvice(gateway, { code: 'collection_paused', cause: 'permission' }, ({ says, what }) => {
    says(/grant the privilege on the object that the error names/);
    return asSuper(`grant all on ${/denied for (table \w+)/.exec(what)![1]} to pgquorum`);
  });
});

test('a role without REPLICATION is one problem, with the edge that it stops', async () => {
  await using _ = await changed('alter role pgquorum noreplication', 'alter role pgquorum replication');
  await asSuper('select pg_terminate_backend(active_pid) from pg_replication_slots');
  const why = 'the role of pgquorum on node n2 lacks the attribute REPLICATION';
  await eventually('the edge is named with it', async () =>
    (await untilProblem(gateway, { code: 'node_unfit' })).what.includes('n2 to n1'),
  );
  expect(await codes()).not.toContain('edge_down');
  await followAdvice(gateway, { code: 'node_unfit', node: 'n2', cause: 'permission', why }, ({ says }) =>
    asSuper(says(/alter role .*/).replace('<role>', 'pgquorum')),
  );
});

test('pgquorum status prints each problem with its cause, and fails while there is one', async () => {
  const run = (...args: string[]): Promise<{ code: number; out: string }> =>
    new Promise((resolve) => {
      execFile(
        process.execPath,
        [join(projectRoot, 'dist/apps/cli/src/main.js'), 'status', ...args],
        {
          cwd: tmpdir(),
          env: { PATH: process.env['PATH'], PGQUORUM_NODES: JSON.stringify(cluster.addresses()) },
        },
        (error, out) => resolve({ code: error === null ? 0 : Number(error.code), out }),
      );
    });
  const json = await eventually('it succeeds', async () => {
    const answer = await run('--json');
    return answer.code === 0 && answer.out;
  });
  expect(JSON.parse(json)).toMatchObject({ status: 'healthy', totalNodes: 2 });
  await using _ = await changed('alter role pgquorum nologin', 'alter role pgquorum login');
  const { code, out } = await run('--all');
  expect(code).toBe(1);
  expect(out).toMatch(
    /^degraded: 1 of 2 nodes are alive\nwrites at quorum to docs.* fail .*\n(.+\n)*.*n2 down; n1 alive\n\nnode n2 cannot be reached: .*\n {2}code: +node_unreachable/,
  );
  expect(out).toMatch(
    /since: 2.*Z\n {2}why: +node n2 refuses the login of pgquorum's role\n {2}next: +correct/,
  );
});

test('an edge that lags because the server has no free connection says so', async () => {
  const held: pg.Client[] = [];
  const release = () => Promise.all(held.splice(0).map((client) => client.end()));
  await using _ = { [Symbol.asyncDispose]: async () => void (await release()) };
  await using admin = await holding('commit');
  // The connections that are reserved for superusers are taken too, so that none becomes free for pgquorum.
  for (let isFull = false; !isFull;) {
    const client = new pg.Client({ connectionString: cluster.servers[1]!.superUrl });
    await client.connect().then(
      () => held.push(client),
      (cause: unknown) => {
        if (!hasCondition(cause, 'too_many_connections')) throw cause;
        isFull = true;
      },
    );
  }
  await admin.client.query(
    `select pg_terminate_backend(pid) from pg_stat_activity where application_name ~ '^pgquorum apply'`,
  );
  await gateway.sql(0, `insert into docs (id) values ('while full')`);
  const about = { code: 'edge_lagging', node: 'n2', cause: 'connection' } as const;
  await followAdvice(gateway, about, async ({ says }) => {
    says(/close idle sessions/);
    await release();
  });
});

const fullDevice = existsSync('/dev/full') ? 'available' : 'missing';

// This test comes last, because the disk stays full.
(fullDevice === 'available' ? test : test.skip)(
  'a full disk is named, for changes and for requests',
  async () => {
    const blobs = nameWithPrimary('blobs', 'n2', 2);
    expect(await put(blobs)).toMatchObject({ status: 201 });
    // Gives the table a new file, which no session of the server has opened yet.
    await asSuper(`vacuum full ${blobs}`);
    const [file] = await asSuper<{ path: string }>(`select pg_relation_filepath('${blobs}') as path`);
    const path = join(cluster.servers[1]!.dataDir, file!.path);
    rmSync(path);
    symlinkSync('/dev/full', path);
    await gateway.sql(0, `insert into ${blobs} (id) values ('a')`);
    const paused = await untilProblem(gateway, { code: 'collection_paused', collection: blobs });
    expect(paused).toMatchObject({ cause: 'disk_full', why: 'the disk of node n2 is full' });
    const vectors = [{ id: 'b', embedding: [1] }];
    await gateway.send('POST', `/v1/collections/${blobs}/vectors`, { body: { vectors } });
    await untilProblem(gateway, { code: 'node_disk_full', node: 'n2', cause: 'disk_full' });
  },
);
