/**
 * An edge that cannot start writes the reason to its row in `pgquorum.source`. Status and health show it to operators.
 */
import { expect, test } from '@jest/globals';
import { loadSettings } from '#testing/settings.ts';
import { runUnlimitedCopier } from '#testing/copier.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { Nodes } from '#core/nodes/nodes.pg.ts';
import { StatusBoard } from '#core/health/status.pg.ts';
import { startCluster } from '../harness/cluster.ts';
import { openWal } from '../harness/edges.ts';

test('what keeps an edge from beginning stands in its source until it has begun', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const problem = async () =>
    (
      await cluster.query<{ problem: string | null }>(
        1,
        `select problem from pgquorum.source where log = 'wal'
          and origin = (select number from pgquorum.member where name = 'n1' and not spare)`,
      )
    )[0]!.problem;
  const state = (to: string) =>
    cluster.query(1, `update pgquorum.source set state = '${to}' where log = 'wal'`);
  expect(await problem()).toBeNull();
  await state('creating');
  cluster.edges.start(0, 1);
  await eventually('the problem is reported', async () =>
    (await problem())?.includes('is not yet registered as a source'),
  );
  await state('ready');
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await eventually('the edge runs and has no problem', async () => (await problem()) === null);
  await cluster.edges.caughtUp();
});

test('what an edge has received before its log breaks off is applied, and its progress says so', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  let opened = 0;
  const edge = cluster.edges.start(0, 1, {
    // With this long interval, the lanes are still waiting for more changes when the log fails.
    syncIntervalMs: 60_000,
    openReader: (start) => {
      if (opened++ > 0) throw new Error('the origin is gone');
      const log = openWal(cluster.numbered[0]!, start);
      const read = async function* (options: Parameters<typeof log.read>[0]) {
        for await (const batch of log.read(options)) {
          yield batch;
          if (batch.changes.some(({ kind }) => kind === 'write')) throw new Error('the origin is gone');
        }
      };
      return Promise.resolve({
        origin: log.origin,
        read,
        confirm: (position) => log.confirm(position),
        positions: () => log.positions(),
        close: () => log.close(),
      });
    },
  });
  const [written] = await cluster.query<{ at: string }>(
    0,
    `insert into docs values ('a', '[1,2,3]')
      returning (pg_current_wal_insert_lsn() - '0/0'::pg_lsn)::bigint::text as at`,
  );
  await eventually('the edge has ended', () => Promise.resolve(edge.failures.length > 0));
  expect(await cluster.query(1, 'select id from docs')).toEqual([{ id: 'a' }]);
  const reached = await cluster.query(
    1,
    `select bool_and(position > $1) as past from pgquorum.progress where log = 'wal' and origin = $2`,
    [written!.at, cluster.numbered[0]!.number],
  );
  expect(reached).toEqual([{ past: true }]);
});

test('a change that the target refuses to keep aside ends no edge: its collection is copied', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const edge = cluster.edges.start(0, 1);
  await cluster.query(1, 'alter table pgquorum.parked add constraint never check (false)');
  await cluster.query(0, `insert into docs values ('a', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const user = await cluster.session(1);
  await user.query(`begin; select from docs where id = 'a' for update`);
  await cluster.query(0, `update docs set metadata = '{"later": true}'`);
  await eventually('it is reported', async () => {
    const rows = await cluster.query(1, `select from pgquorum.pause where missed and reason like '%never%'`);
    return rows.length === 1;
  });
  await user.query('commit');
  cluster.edges.startCopier(0, 1);
  await eventually('the change is there', async () => {
    const rows = await cluster.query(1, `select from docs where metadata ? 'later'`);
    return rows.length === 1;
  });
  expect(edge.failures).toEqual([]);
});

test('what keeps a copy from going on is told until it is done', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  const [origin, target] = cluster.numbered as [ClusterNode, ClusterNode];
  await cluster.query(0, 'alter table docs add column note text');
  await cluster.query(0, `insert into docs (id, embedding, note) values ('a', '[1,2,3]', 'x')`);
  await cluster.query(1, `update pgquorum.source set state = 'resync' where origin = ${origin.number}`);
  await cluster.query(
    1,
    `insert into pgquorum.resync (origin, log, reason, phase)
      values (${origin.number}, 'wal', 'it was asked for', 'copying')`,
  );
  const nodes = new Nodes(cluster.numbered, { poolMax: 1, application: 'test' });
  const board = new StatusBoard(nodes, loadSettings({}));
  const problem = async () =>
    (await board.read()).edges.find(({ from, to }) => from === origin.name && to === target.name)!.problem;
  const stopping = new AbortController();
  const ends = { cluster: 'test', origin, target };
  try {
    const copying = runUnlimitedCopier(ends, stopping.signal);
    await eventually('what is in the way is reported', async () =>
      /^resync: it was asked for; collection docs is paused: .*no column note/.test((await problem()) ?? ''),
    );
    await cluster.query(1, 'alter table docs add column note text');
    await eventually('the copy is done', async () => (await problem()) === null);
    stopping.abort();
    await copying;
    expect(await cluster.query(1, 'select id, note from docs')).toEqual([{ id: 'a', note: 'x' }]);
  } finally {
    stopping.abort();
    await nodes.close();
  }
});
