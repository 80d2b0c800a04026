/** Verification of three nodes: what it finds, what it repairs, and what it does not report as a difference. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import type { Report } from '#core/replication/verify/report.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { eventually } from '#testing/wait.ts';
import { countedRowByRow } from '../apply/whole.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { pretendCaughtUp, runVerify } from './run-verify.ts';

const initialized = () =>
  startCluster({ count: 3, major: [18, 16, 18], collections: ['docs'], started: 'nodes' });

/** Runs SQL without firing the triggers: a session of pgquorum's own role that claims to be an applier. */
async function behindTriggers(cluster: Cluster, place: number, text: string): Promise<void> {
  const client = await cluster.session(place);
  await client.query(`set pgquorum.apply = 'on'`);
  await client.query(text);
  await client.end();
}

const expectAlike = async (cluster: Cluster): Promise<void> => {
  const [first, ...others] = await cluster.states('docs');
  for (const other of others) expect(other).toEqual(first);
};

const byText = (a: unknown, b: unknown): number => (String(a) < String(b) ? -1 : 1);
const kinds = (report: Report) =>
  report.listed.map((difference) => [difference.key, difference.kind, difference.outcome]).sort(byText);

test('nodes that agree differ in nothing, on two majors, deep or not', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(
    0,
    `insert into docs select 'k' || i, array[i, 1.0 / i, -0.1]::vector, jsonb_build_object('n', i, 'f', 1.10)
      from generate_series(1, 500) i`,
  );
  await cluster.query(1, `delete from docs where id like 'k1%'`);
  await cluster.edges.caughtUp();
  for (const place of [0, 1, 2])
    await cluster.query(place, `update docs set metadata = '{"by":${place}}' where id in ('k2', 'k3')`);
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  for (const deep of [false, true]) {
    const report = await runVerify(cluster, { deep });
    expect(report).toMatchObject({
      differences: 0,
      inFlight: 0,
      shards: 8,
      keys: 500,
      unreachable: [],
      behind: [],
    });
  }
});

test('a dry run reports each difference with what every node has, and changes nothing', async () => {
  await using cluster = await initialized();
  // Nothing is delivered. The progress is set to a later position, so that verification does not assume that changes
  // are still on their way.
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 3) i`);
  await cluster.query(1, `insert into docs values ('k3', '[3,2,1]')`);
  await pretendCaughtUp(cluster);
  const before = await cluster.states('docs');
  const report = await runVerify(cluster, { repair: 'none' });
  expect(await cluster.states('docs')).toEqual(before);
  expect(kinds(report)).toEqual([
    ['k1', 'missing', 'found'],
    ['k2', 'missing', 'found'],
    ['k3', 'missing', 'found'],
  ]);
  const [dots] = await cluster.query<{ dot: string }>(
    1,
    `select origin || '.' || counter as dot from pgquorum.version_docs`,
  );
  expect(report.listed.find((difference) => difference.key === 'k3')!.nodes).toMatchObject({
    n2: { version: dots!.dot, deleted: false, row: true, openConflicts: [] },
    n3: { version: null, deleted: false, row: false, openConflicts: [] },
  });
  expect(report).toMatchObject({
    differences: 3,
    byKind: { missing: 3 },
    byOutcome: { found: 3 },
    truncated: false,
  });
});

test('merge repairs lost writes, deletes and conflict records both ways, in pages', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 300) i`);
  await cluster.edges.caughtUp();
  await cluster.edges.stop();
  await cluster.query(0, `update docs set metadata = '{"by":0}' where id between 'k1' and 'k2'`);
  await cluster.query(1, `update docs set metadata = '{"by":1}' where id between 'k19' and 'k3'`);
  await cluster.query(2, `delete from docs where id like 'k5%'`);
  await cluster.query(2, `insert into docs select 'new' || i, '[1,2,3]' from generate_series(1, 20) i`);
  await pretendCaughtUp(cluster);
  const report = await runVerify(cluster, { repair: 'merge' }, { pageKeys: 40 });
  expect(report.differences).toBeGreaterThan(200);
  expect(report.byOutcome).toEqual({ found: 0, repaired: report.differences, refused: 0, left: 0 });
  await expectAlike(cluster);
  expect(
    await cluster.query(0, `select count(*)::int as n from pgquorum.conflict where state = 'open'`),
  ).toEqual([{ n: 12 }]);
  expect(await runVerify(cluster, { deep: true })).toMatchObject({ differences: 0 });
  // A conflict record that is open on one node only is found and repaired too.
  await behindTriggers(cluster, 1, `delete from pgquorum.conflict where key = 'k19'`);
  expect(kinds(await runVerify(cluster, { repair: 'merge' }))).toEqual([['k19', 'conflicts', 'repaired']]);
  await expectAlike(cluster);
});

test('deep finds what was changed behind the triggers, and only the operator decides which row is right', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 60) i`);
  await cluster.query(0, `delete from docs where id = 'k9'`);
  await cluster.edges.caughtUp();
  await behindTriggers(cluster, 1, `update docs set metadata = '{"secret":1}' where id = 'k1'`);
  await behindTriggers(cluster, 1, `update docs set embedding = '[1,2,3.0000002]' where id = 'k2'`);
  await behindTriggers(cluster, 2, `delete from docs where id = 'k3'`);
  await behindTriggers(cluster, 1, `insert into docs values ('k9', '[9,9,9]')`);
  await behindTriggers(cluster, 1, `insert into docs values ('alone', '[7,7,7]')`);
  for (const node of [0, 1])
    await behindTriggers(cluster, node, `insert into docs values ('both', '[7,7,7]')`);
  expect(await runVerify(cluster, {})).toMatchObject({ differences: 0 });

  const before = await cluster.states('docs');
  const dry = await runVerify(cluster, { deep: true });
  expect(kinds(dry)).toEqual([
    ['alone', 'unversioned-row', 'found'],
    ['both', 'unversioned-row', 'found'],
    ['k1', 'row', 'found'],
    ['k2', 'row', 'found'],
    ['k3', 'missing-row', 'found'],
    ['k9', 'unexpected-row', 'found'],
  ]);
  expect(JSON.stringify(dry)).not.toContain('secret');
  const digests = dry.listed.find((difference) => difference.key === 'k1')!.nodes;
  expect(digests['n1']!.rowDigest).toBe(digests['n3']!.rowDigest);
  expect(digests['n1']!.rowDigest).not.toBe(digests['n2']!.rowDigest);
  expect(await cluster.states('docs')).toEqual(before);

  const merged = await runVerify(cluster, { deep: true, repair: 'merge' });
  expect(kinds(merged)).toEqual([
    ['alone', 'unversioned-row', 'repaired'],
    ['both', 'unversioned-row', 'repaired'],
    ['k1', 'row', 'left'],
    ['k2', 'row', 'left'],
    ['k3', 'missing-row', 'left'],
    ['k9', 'unexpected-row', 'left'],
  ]);
  expect(await cluster.query(2, `select id from docs where id = 'alone'`)).toHaveLength(1);

  const preferred = await runVerify(cluster, { deep: true, repair: 'prefer:n2' });
  expect(kinds(preferred)).toEqual([
    ['k1', 'row', 'repaired'],
    ['k2', 'row', 'repaired'],
    ['k3', 'missing-row', 'repaired'],
    ['k9', 'unexpected-row', 'repaired'],
  ]);
  await cluster.edges.caughtUp();
  await expectAlike(cluster);
  expect(
    await cluster.query(
      0,
      `select id, embedding::text, metadata from docs where id in ('k1', 'k2', 'k3', 'k9') order by 1`,
    ),
  ).toEqual([
    { id: 'k1', embedding: '[1,2,3]', metadata: { secret: 1 } },
    { id: 'k2', embedding: '[1,2,3.0000002]', metadata: {} },
    { id: 'k3', embedding: '[1,2,3]', metadata: {} },
    { id: 'k9', embedding: '[9,9,9]', metadata: {} },
  ]);
  // The repair is a normal write. The next write has seen it, and it creates no conflict.
  await cluster.query(2, `update docs set metadata = '{"after":true}' where id = 'k1'`);
  await cluster.edges.caughtUp();
  await expectAlike(cluster);
  expect(
    await cluster.query(0, `select key from pgquorum.conflict where state = 'open' and key in ('k1', 'k2')`),
  ).toEqual([]);
  expect(await runVerify(cluster, { deep: true })).toMatchObject({ differences: 0 });
});

test('if the preferred node has lost the row, the row is deleted on all nodes', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  await behindTriggers(cluster, 2, `delete from docs`);
  const report = await runVerify(cluster, { deep: true, repair: 'prefer:n3', collection: 'docs' });
  expect(kinds(report)).toEqual([['k', 'missing-row', 'repaired']]);
  await cluster.edges.caughtUp();
  await expectAlike(cluster);
  expect(await cluster.query(0, 'select deleted from pgquorum.version_docs')).toEqual([{ deleted: true }]);
});

test('while users write everywhere, nothing that is merely on its way is reported', async () => {
  await using cluster = await initialized();
  cluster.edges.startAll();
  await cluster.query(0, `insert into docs select 'k' || i, '[1,2,3]' from generate_series(1, 200) i`);
  let writing = true;
  const users = [0, 1, 2].map(async (place) => {
    for (let n = 0; writing; n += 1, await sleep(20)) {
      const id = `k${((n * 13 + place) % 200) + 1}`;
      await cluster.query(place, `update docs set metadata = $1 where id = $2`, [{ n, place }, id]);
      if (n % 6 === 0)
        await cluster.query(place, `insert into docs values ($1, '[1,2,3]')`, [`own ${place} ${n}`]);
      if (n % 9 === 0) await cluster.query(place, 'delete from docs where id = $1', [`own ${place} ${n}`]);
    }
  });
  for (const deep of [false, true]) {
    const report = await runVerify(cluster, { deep, repair: 'none' });
    expect(report.listed).toEqual([]);
    expect(report.differences).toBe(0);
  }
  writing = false;
  await Promise.all(users);
  await cluster.edges.caughtUp();
  await cluster.edges.caughtUp();
  expect(await runVerify(cluster, { deep: true })).toMatchObject({ differences: 0, inFlight: 0 });
  await expectAlike(cluster);
});

test('a repair does not copy a busy key ahead of its transaction', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  // The log is slower than a copy.
  const far = cluster.numbered[1]!;
  const link = cluster.outlasting(await FaultProxy.beforeUrl(far.address.url));
  link.toServer.delayMs = 150;
  cluster.edges.start(0, 1, {
    target: { ...far, address: { ...far.address, url: link.through(far.address.url) } },
  });
  cluster.edges.start(1, 0);
  await cluster.query(0, `insert into docs values ('k', '[1,2,3]')`);
  await cluster.edges.caughtUp();
  const counted = countedRowByRow();
  const user = await cluster.session(0);
  let isWriting = true;
  const writing = (async () => {
    for (let n = 0; isWriting; n += 1) await user.query('update docs set metadata = $1', [{ n }]);
  })();
  const isUndecided = async () => (await runVerify(cluster, { repair: 'merge' })).inFlight > 0;
  await eventually('the key differs in each check', isUndecided).finally(() => (isWriting = false));
  await writing;
  expect(counted()).toEqual({});
});
