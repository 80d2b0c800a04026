/** `pgquorum uninstall` as a process, beside a running gateway and replicator, and killed at each of its steps. */
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { text } from 'node:stream/consumers';
import { expect, test } from '@jest/globals';
import { uninstall } from '#features/attach/uninstall/uninstall.pg.ts';
import { addWitness } from '#core/membership/witness/witness.pg.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import { rowsOf } from '../attaching.ts';
import { Taking } from '../../backup/taking.ts';
import { failpointsOf } from '../../../guarantees/failpoints/places.ts';
import { startCluster, type Cluster } from '../../../harness/cluster.ts';
import { blockWith, Shell, traces } from './pages.ts';

/** Runs `pgquorum uninstall`. Only the first node is listed, so the command must find the others in the topology. */
async function command(cluster: Cluster, args: readonly string[], failpoint = '') {
  const { name, url } = cluster.nodes[0]!;
  const main = join(projectRoot, 'dist/apps/cli/src/main.js');
  const child = spawn(process.execPath, [main, 'uninstall', '--wait-ms', '120000', ...args], {
    cwd: tmpdir(),
    env: {
      PGQUORUM_CLUSTER: cluster.name,
      PGQUORUM_NODES: JSON.stringify([{ name, url }]),
      PGQUORUM_TEST_FAULTS: failpoint && `failpoint=${failpoint}`,
    },
  });
  const [out, err, [code, signal]] = await Promise.all([
    text(child.stdout),
    text(child.stderr),
    once(child, 'close'),
  ]);
  return { out, err, end: (signal ?? code) as string | number };
}

/** Writes on one node until it is disposed. `versioned` has the keys that were committed with pgquorum's triggers. */
async function keepWriting(cluster: Cluster, place: number) {
  const client = await cluster.session(place);
  const writer = { versioned: [] as string[], plain: 0, errors: new Set<string | null>(), isOver: false };
  const writing = (async () => {
    for (let n = 0; !writer.isOver; n += 1)
      try {
        await client.query('select pg_sleep(0.1)');
        // The insert locks the table, so its triggers cannot be dropped before the commit.
        await client.query('begin');
        await client.query('insert into docs (id) values ($1)', [`k${n}`]);
        const triggers = await client.query(`select from pg_trigger where tgrelid = 'docs'::regclass`);
        await client.query('commit');
        if (triggers.rowCount === 0) writer.plain += 1;
        else writer.versioned.push(`(k${n})`);
      } catch (cause) {
        writer.errors.add(sqlStateOf(cause));
        await client.query('rollback');
      }
  })();
  return Object.assign(writer, {
    [Symbol.asyncDispose]: async () => {
      writer.isOver = true;
      await writing;
    },
  });
}

async function expectEverywhere(cluster: Cluster, keys: readonly string[]): Promise<void> {
  for (const [place, server] of cluster.members.entries()) {
    const present = new Set(await rowsOf(cluster, place, '(select id from docs)'));
    expect(keys.filter((key) => !present.has(key))).toEqual([]);
    expect(await traces(server)).toEqual([]);
  }
}

test('beside a gateway, a replicator, a witness and a writer, no write is lost and nothing comes back', async () => {
  await using cluster = await startCluster({
    count: 2,
    collections: ['docs'],
    originPrivileges: true,
    spare: 1,
    gateways: 0,
  });
  const witness = { ...cluster.nodes[2]!, name: 'w', weight: 1 };
  // The first database is given to another role, as the database of an application would be.
  const owner = `owner_${cluster.name}`;
  await cluster.asSuper(
    0,
    `create role ${owner}; grant select on docs to ${owner}; alter database ${cluster.name}_n1 owner to ${owner}`,
  );
  await addWitness(witness, { cluster: cluster.name, nodes: cluster.addresses() });
  await using gateway = await cluster.startGateway();
  const upsert = (id: string) =>
    gateway.send('POST', '/v1/collections/docs/vectors', {
      body: { vectors: [{ id, embedding: [1, 2, 3] }] },
    });
  expect((await upsert('before')).status).toBe(200);
  await using writer = await keepWriting(cluster, 1);
  const origins = () =>
    cluster.query(0, `select from pg_replication_origin where roname ~ $1`, [cluster.name]);
  await eventually(
    'writes are applied',
    async () => writer.versioned.length > 5 && (await origins()).length > 0,
  );

  const mayDump = `select where has_table_privilege('${owner}', 'pgquorum.conflict', 'select')`;
  await eventually(
    'the replicator lets the owner dump',
    async () => (await cluster.query(0, mayDump)).length > 0,
  );

  expect(await command(cluster, [])).toMatchObject({ end: 2, err: expect.stringContaining('--yes') });
  expect(await command(cluster, ['--yes'])).toMatchObject({
    end: 0,
    out: expect.stringMatching(/w: pgquorum is removed.*writing on n2\n.*each write stays on its node/s),
  });
  const logged = cluster.log.length;
  await eventually('the writer goes on', () => writer.plain > 0);
  expect([...writer.errors].filter((state) => state !== 'PQ013')).toEqual([]);

  expect((await upsert('after')).status).toBeGreaterThanOrEqual(400);
  await expect(cluster.program('replicator').start()).rejects.toMatchObject({ code: 'uninstalled' });
  await eventually('the replicator has restarted a loop', () => cluster.log.length > logged);
  await expectEverywhere(cluster, ['(before)', ...writer.versioned]);
  for (const place of [0, 1])
    expect(await cluster.query(place, `select from docs where id = 'after'`)).toEqual([]);
  expect(await traces(witness)).toEqual([]);
  expect(await origins()).toEqual([]);
});

test('killed at each step, it can be cancelled at first, and is finished by the next run', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.startAll();
  await using writer = await keepWriting(cluster, 0);
  const reached = new Set<string>();
  const killAt = async (point: string): Promise<void> => {
    expect(await command(cluster, ['--yes'], point)).toMatchObject({ end: 'SIGKILL' });
    reached.add(point.split(':')[0]!);
  };
  await killAt('uninstall-closed');
  await killAt('uninstall-flagged:2');
  await expect(cluster.query(1, `insert into docs (id) values ('x')`)).rejects.toThrow('or with --cancel');
  expect(await command(cluster, ['--cancel'])).toMatchObject({
    end: 0,
    out: 'open to writes again: n2, n1\n',
  });

  // The cancelled run has set flags on the nodes. They must not make the next run skip the wait for replication.
  await cluster.edges.stop();
  const written = writer.versioned.length;
  await eventually('the writer goes on', () => writer.versioned.length > written);
  expect(await command(cluster, ['--yes', '--wait-ms', '0'])).toMatchObject({
    end: 1,
    err: expect.stringContaining('have not reached'),
  });
  cluster.edges.startAll();
  await killAt('uninstall-flagged');
  await killAt('uninstall-dropped');
  await cluster.edges.stop();
  expect(await command(cluster, ['--cancel'])).toMatchObject({
    end: 1,
    err: expect.stringContaining('too late'),
  });
  await killAt('uninstall-dropped');
  expect(await command(cluster, ['--yes'])).toMatchObject({ end: 0 });
  await expectEverywhere(cluster, writer.versioned);
  expect([...reached]).toEqual(failpointsOf('uninstall'));
});

test('it refuses a collection in parts, and with force it changes only the listed node', async () => {
  await using cluster = await startCluster({ count: 2, started: 'nodes' });
  const nodes = cluster.addresses();
  await cluster.create('docs', { shards: 2, replicationFactor: 1 });
  await expect(uninstall({ nodes, cluster: cluster.name })).rejects.toMatchObject({
    extra: { reason: 'partial' },
    detail: expect.stringMatching(/holds only 1 of the 2 shards.*remove nodes until the cluster has 1/),
  });
  expect(await command(cluster, ['--force', '--yes'])).toMatchObject({
    end: 0,
    out: expect.stringMatching(/n2: stays as it is.*were not compared/s),
  });
  expect(await traces(cluster.nodes[0]!)).toEqual([]);
  expect(await traces(cluster.nodes[1]!)).toContain('schema pgquorum');

  await cluster.query(1, blockWith('leaving', 'drop schema'));
  expect((await traces(cluster.nodes[1]!)).filter((what) => !what.startsWith('comment'))).toEqual([]);
});

test('the commands of the page make plain tables from a backup', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs', 'more'], started: 'nodes' });
  await cluster.query(
    0,
    `insert into docs values ('a', '[1,2,3]'); insert into more values ('b', '[4,5,6]')`,
  );
  using taking = new Taking(cluster);
  const { id, nodes } = await taking.backUp();
  await using empty = await freshNodes({ count: 1, bare: true });
  const target = empty.nodes[0]!;
  using shell = new Shell();
  await shell.run(blockWith('leaving', 'pg_restore'), {
    BACKUP: join(taking.folder, id),
    NODE: nodes[0]!.name,
    EMPTY_URL: target.url,
  });
  expect((await traces(target)).filter((what) => !what.startsWith('comment'))).toEqual([]);
  await query(target, `insert into docs values ('c', '[7,8,9]')`);
  expect(
    await query(target, 'select id, embedding from (table docs union table more) t order by id'),
  ).toEqual([
    { id: 'a', embedding: '[1,2,3]' },
    { id: 'b', embedding: '[4,5,6]' },
    { id: 'c', embedding: '[7,8,9]' },
  ]);
});

test('a long reader refuses it before any node is closed', async () => {
  await using cluster = await startCluster({ count: 1, collections: ['docs'], started: 'nodes' });
  await (await cluster.session(0)).query('begin; select from docs');
  await expect(
    uninstall({ nodes: cluster.addresses(), cluster: cluster.name, waitMs: 0 }),
  ).rejects.toMatchObject({
    code: 'table_busy',
  });
  await cluster.query(0, `insert into docs (id) values ('a')`);
});
