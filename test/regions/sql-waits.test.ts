/** pgquorum.await_replicas between regions: what it costs, the examples of its guide, and the loss of a node. */
import { execFile } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { ReplicaWaits } from '#core/writer/waits/replica-waits.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { isUnreachable } from '#core/postgres/classify.ts';
import { changeLogs } from '#testing/change-logs.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { eventually } from '#testing/wait.ts';
import { blocksIn } from '../documents/readme-cluster.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { frameworkPackages } from '../schemas/application.ts';
import { roundTrips, scale, startRegions, type RegionalCluster } from './distances.ts';
import { manual } from '../documents/manual.ts';

const python = await pythonWith('migrations', frameworkPackages);
if (python.kind === 'unavailable') process.stderr.write(`skipped: the waits of Python (${python.reason})\n`);
const logs = await changeLogs(['kafka']);

const guide = manual('docs/guides/sql-port.md#durable-commits');
const insertSql = `insert into docs (id, embedding) values ($1, '[1,2,3]')`;
const awaitSql = 'call pgquorum.await_replicas($1, 120000)';

const idsOn = async (cluster: Cluster, ...places: number[]): Promise<string[]> =>
  (await Promise.all(places.map((place) => cluster.query<{ id: string }>(place, 'select id from docs'))))
    .flat()
    .map(({ id }) => id);

const django = `import sys, django
from urllib.parse import urlsplit
from django.conf import settings
at, id = urlsplit(sys.argv[1]), sys.argv[2]
settings.configure(DATABASES={"default": dict(ENGINE="django.db.backends.postgresql", HOST=at.hostname, PORT=at.port,
    NAME=at.path[1:], USER=at.username, PASSWORD=at.password)})
django.setup()
from django.db import models
class Doc(models.Model):
    id = models.TextField(primary_key=True)
    class Meta:
        app_label, db_table = "test", "docs"
`;
const sqlAlchemy = `import sys
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
engine, id = create_engine("postgresql+psycopg:" + sys.argv[1].split(":", 1)[1]), sys.argv[2]
class Base(DeclarativeBase):
    pass
class Doc(Base):
    __tablename__ = "docs"
    id: Mapped[str] = mapped_column(primary_key=True)
`;
const nodePostgres = `import pg from 'pg';
const pool = new pg.Pool({ connectionString: process.argv[1], allowExitOnIdle: true });
const id = process.argv[2];
`;

/** For each example of the guide: the interpreter, its options, and the code to run. */
const examples: (readonly [string, string[], string])[] = [
  [process.execPath, ['--input-type=module', '-e'], nodePostgres + blocksIn(guide, 'js')[0]!],
  ...(python.kind === 'available'
    ? [django, sqlAlchemy].map((head, at): [string, string[], string] => [
        python.python,
        ['-c'],
        head + blocksIn(guide, 'python')[at]!,
      ])
    : []),
];

describe('in three regions', () => {
  let cluster: RegionalCluster;
  beforeAll(async () => {
    cluster = await startRegions({ servers: true, collections: { docs: {} } });
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  async function commit(id: string, level = 'quorum'): Promise<void> {
    await cluster.query(0, insertSql, [id]);
    await cluster.query(0, awaitSql, [level]);
  }

  async function expectTrips(atMost: number, call: (turn: number) => Promise<unknown>): Promise<void> {
    expect(await roundTrips(cluster, call, { atMost })).toBeLessThanOrEqual(atMost);
  }

  test('a commit and its call take one round trip to the nearest majority, or to the farthest replica', async () => {
    await expectTrips(1.25, (turn) => commit(`one ${turn}`));
    await expectTrips(2.5, (turn) => commit(`all ${turn}`, 'all'));
  });

  // The last call begins after 60 ms, long before the first one has its answer.
  test('a call does not wait for the round trip of another one', () =>
    expectTrips(1.6, (turn) =>
      Promise.all([0, 30, 60].map((ms) => sleep(ms).then(() => commit(`${ms} ${turn}`)))),
    ));

  test('the examples of the guide wait for the replicas, and fail without them', async () => {
    const runAll = (name: string, timeoutMs: string) =>
      examples.map(([program, options, code], at) =>
        promisify(execFile)(
          program,
          [...options, code.replace('3000', timeoutMs), cluster.nodes[0]!.url, `${name} ${at}`],
          {
            cwd: projectRoot,
          },
        ),
      );
    const ids = (name: string): unknown => expect.arrayContaining(examples.map((_, at) => `${name} ${at}`));
    await Promise.all(runAll('guide', '120000'));
    expect(await idsOn(cluster, 1, 2)).toEqual(ids('guide'));

    for (const place of [1, 2]) await cluster.replicators[place]!.stop();
    const stderr = expect.stringContaining('have not reached a majority of the replicas');
    await Promise.all(
      runAll('alone', '300').map((running) => expect(running).rejects.toMatchObject({ stderr })),
    );
    expect(await idsOn(cluster, 0)).toEqual(ids('alone'));
    for (const place of [1, 2]) await cluster.replicators[place]!.start();
  });

  test('no wait succeeds after the crash of a backend, which keeps the start time of the server', async () => {
    const { numbered } = cluster;
    const { signal } = new AbortController();
    await using waits = new ReplicaWaits({
      node: numbered[2]!,
      nodes: () => numbered,
      application: 'test waits',
    });
    await waits.wait('quorum', signal);
    const ownSql = `select pid from pg_stat_activity where application_name = 'test waits'`;
    process.kill((await cluster.query<{ pid: number }>(2, ownSql))[0]!.pid, 'SIGKILL');
    await expect(waits.wait('quorum', signal)).rejects.toThrow('node n3 has crashed');
  });

  test('all servers crash under load and one disk is lost: no commit whose call has returned is lost', async () => {
    await cluster.ready();
    scale(cluster, 2);
    const awaited: string[] = [];
    const client = async (name: number): Promise<void> => {
      const session = await cluster.session(0);
      for (let turn = 0; ; turn++) {
        const id = `load ${name} ${turn}`;
        await session.query(insertSql, [id]);
        await session.query(awaitSql, ['quorum']);
        awaited.push(id);
      }
    };
    const clients = Promise.allSettled(Array.from({ length: 8 }, (_, name) => client(name)));
    await eventually('many calls have returned', () => awaited.length > 100, { everyMs: 1 });
    cluster.regions.cutOff('n1');
    await Promise.all(cluster.servers.map((server) => server.kill9()));
    for (const ended of await clients)
      expect(ended.status === 'rejected' && isUnreachable(ended.reason)).toBe(true);
    for (const place of [1, 2]) await cluster.servers[place]!.start();
    expect(await idsOn(cluster, 1, 2)).toEqual(expect.arrayContaining(awaited));
  });

  test('a node whose server has started promises nothing until it is confirmed', async () => {
    await cluster.servers[0]!.start();
    await eventually('the call fails for that reason', async () => {
      await expect(cluster.query(0, `call pgquorum.await_replicas('quorum', 1000)`)).rejects.toMatchObject({
        detail: expect.stringContaining('Node n1 has not been confirmed'),
      });
      return true;
    });
    const token = 'call pgquorum.await_token(pgquorum.write_token(), 100)';
    await expect(cluster.query(0, token)).rejects.toMatchObject({ code: 'PQ071' });
    cluster.regions.reconnect();
    await commit('back', 'all');
    expect(await idsOn(cluster, 2)).toContain('back');
  });
});

test.each(logs)('the call and the token work through %s', async (log) => {
  await using cluster = await startCluster({ log, collections: { docs: {} } });
  await cluster.ready();
  for (const id of ['a', 'b', 'c']) {
    await cluster.query(0, insertSql, [id]);
    await cluster.query(0, awaitSql, ['all']);
    for (const place of [1, 2]) expect(await idsOn(cluster, place)).toContain(id);
  }
  await cluster.query(1, insertSql, ['d']);
  const [taken] = await cluster.query<{ token: string }>(1, 'select pgquorum.write_token() as token');
  await cluster.query(2, 'call pgquorum.await_token($1, 120000)', [taken!.token]);
  expect(await idsOn(cluster, 2)).toContain('d');
});
