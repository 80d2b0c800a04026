/** Runs the commands of docs/operating/backups.md against clusters with replicators, which are destroyed and killed. */
import { execFile } from 'node:child_process';
import { mkdtempSync, readFileSync, realpathSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { archiveReach } from '#features/backup/archive/read.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { cleanEnvironment } from '../../harness/processes.ts';
import { failpointsOf } from '../../guarantees/failpoints/places.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { crdtRules, withFields } from './restoring.ts';
import { pgBin } from './taking.ts';
import { manual } from '../../documents/manual.ts';

const page = manual('docs/operating/backups.md#restoring');
const folder = realpathSync(mkdtempSync(join(tmpdir(), 'pgquorum-restore-')));
const env = { PGQUORUM_BACKUP_TARGET: folder, PGQUORUM_PG_BIN: pgBin, PGQUORUM_ARCHIVE_INTERVAL_MS: '500' };
let cluster: Cluster;
let lostVersions: string[];
let lost: { rows: string[][]; highest: number; timeMs: number };

const commandsUnder = (heading: string): string[] =>
  [
    ...page
      .split(`\n### ${heading}\n`)[1]!
      .split('\n### ')[0]!
      .matchAll(/^ *\$ (.+)$/gm),
  ].map(([, line]) => line!);

async function shell(command: string): Promise<string> {
  const own = cleanEnvironment({
    PGQUORUM_URL: `http://127.0.0.1:${cluster.gateway.gateway.httpPort}`,
    NODE: cluster.nodes[0]!.url,
    PATH: `${pgBin}:${process.env['PATH']}`,
    TZ: 'Asia/Tokyo',
  });
  const program = `pgquorum() { '${process.execPath}' '${join(projectRoot, 'dist/apps/cli/src/main.js')}' "$@"; }`;
  const options = { env: own, cwd: folder, timeout: 300_000 };
  return (await promisify(execFile)('bash', ['-c', `${program}; ${command}`], options)).stdout;
}

const lines = async (node: number, select: string): Promise<string[]> =>
  (await cluster.query<{ line: string }>(node, `select t::text as line from (${select}) t order by 1`)).map(
    ({ line }) => line,
  );
const rowsOn = async (node: number): Promise<string[][]> => [
  await lines(node, withFields('docs')),
  await lines(node, 'table ledger'),
];
const versionsSql = 'select id, hlc, origin, counter, clock, deleted, crdt from pgquorum.version_docs';

/** Returns a moment after all writes so far, and before all later ones. */
async function moment(): Promise<number> {
  const target = await openTarget({ backupTarget: folder });
  const reachedMs = async (): Promise<number> => {
    const { id: backup, nodes, cluster: name } = await readManifest(target);
    if (name !== cluster.name) return 0;
    return (await archiveReach({ target, backup, node: nodes[0]! })).last.timeMs;
  };
  await eventually('this cluster has a backup', async () => (await reachedMs()) > 0);
  const timeMs = Date.now() + 1;
  await eventually('the archive has the moment', async () => (await reachedMs()) > timeMs);
  return timeMs;
}

/** A write to a leased collection is refused until its shard has a writer. */
const writeLedger = (id: string, amount: number) =>
  eventually(`${id} is written`, async () => {
    const body = { vectors: [{ id, embedding: [amount, 0, 0] }] };
    const answer = await cluster.gateway.send('POST', '/v1/collections/ledger/vectors?consistency=all', {
      body,
    });
    return answer.status === 200 && !JSON.stringify(answer.body).includes('"error"');
  });

beforeAll(async () => {
  cluster = await startCluster({ count: 1, env });
  await cluster.call('PUT', '/v1/collections/docs', { dimension: 3, conflicts: crdtRules });
  await cluster.call('PUT', '/v1/collections/ledger', { dimension: 3, shards: 6, writes: 'leased' });
  await cluster.query(0, `insert into docs select 'k' || i, '[1,1,1]' from generate_series(1, 20) i`);
  await cluster.call('PUT', '/v1/backups/schedule', { everyMs: 3_600_000, keep: { count: 2 } });
  await moment();
  await cluster.query(
    0,
    `insert into docs values ('archived', '[2,2,2]'); delete from docs where id = 'k20';
     select pgquorum.counter_add('docs', 'k1', 'views', 7)`,
  );
  for (let at = 0; at < 8; at++) await writeLedger(`a${at}`, 1);
  const [numbers] = await cluster.query<{ highest: number }>(
    0,
    'select max(number) as highest from pgquorum.member',
  );
  lostVersions = await lines(0, versionsSql);
  lost = { rows: await rowsOn(0), highest: numbers!.highest, timeMs: await moment() };
  await cluster[Symbol.asyncDispose]();
  cluster = await startCluster({ env });
});
afterAll(async () => {
  await cluster?.[Symbol.asyncDispose]();
  rmSync(folder, { recursive: true, force: true });
});

test('all nodes are destroyed, and the commands of the page bring back what was archived', async () => {
  const printed: string[] = [];
  for (const command of commandsUnder('All nodes are lost')) printed.push(await shell(command));
  expect(Date.parse(/reached: +(\S+)/.exec(printed.join())![1]!)).toBeGreaterThan(lost.timeMs);
  for (const node of [0, 1, 2]) {
    expect(await rowsOn(node)).toEqual(lost.rows);
    expect(await lines(node, versionsSql)).toEqual(lostVersions);
    const numbers = `select from pgquorum.member where not retired and number <= ${lost.highest}`;
    expect(await lines(node, numbers)).toEqual([]);
  }
  for (const node of [0, 1, 2])
    await cluster.query(node, `update docs set embedding = '[3,3,3]' where id = $1`, [`k${node + 2}`]);
  await cluster.converged('docs', [0, 1, 2]);
  expect(await lines(0, `select from pgquorum.version_docs where origin > ${lost.highest}`)).toHaveLength(3);
  expect(await lines(0, 'select from pgquorum.conflict')).toEqual([]);
  // The purge horizon must cover the tombstone from the old cluster. Otherwise that tombstone would never be purged.
  expect(
    await lines(
      2,
      `select v.id from pgquorum.version_docs v join pgquorum.horizon h on h.collection = 'docs'
    and h.shard = v.shard where v.deleted and pgquorum.clock_includes(h.clock, v.clock)`,
    ),
  ).toEqual(['(k20)']);
  await cluster.healthy(longWait);
});

test('rows that were deleted come back with one command, or beside the later writes', async () => {
  await writeLedger('a0', 2);
  await cluster.converged('docs', [0, 1, 2]);
  const rows = await rowsOn(0);
  const timeMs = await moment();
  const inTokyo = new Date(timeMs + 9 * 3_600_000).toISOString().replace('T', ' ').slice(0, -1);
  const [overwrite, ...beside] = commandsUnder('I deleted half the rows ten minutes ago').map((command) =>
    command.replace('10 minutes ago', inTokyo),
  );
  const damage = `delete from docs where id like 'k1_'; insert into docs values ('later') on conflict do nothing`;
  await cluster.query(0, damage);
  for (const command of beside) await shell(command);
  expect(await lines(0, 'select from docs')).toHaveLength(rows[0]!.length + 1);

  await cluster.query(0, damage);
  await expect(shell(overwrite!)).rejects.toMatchObject({
    code: 2,
    stderr: expect.stringMatching(/docs +overwritten +20 +10 +0 +1\n[^]*add --yes/),
  });
  for (let at = 0; at < 9; at++) await writeLedger(`a${at}`, 5);
  const printed = await shell(`${overwrite} --collection ledger --yes`);
  expect(Date.parse(/reached: +(\S+)/.exec(printed)![1]!)).toBeLessThanOrEqual(timeMs);
  for (const node of [0, 1, 2]) expect(await rowsOn(node)).toEqual(rows);
});

test('a restore goes on after its replicator was killed between the commits of the nodes', async () => {
  expect(failpointsOf('restore')).toEqual(['restore-committed']);
  await cluster.insist('DELETE', '/v1/backups/schedule');
  await cluster.replicator.stop();
  const to = { time: new Date(lost.timeMs).toISOString() };
  const { job } = await cluster.call<{ job: { id: string } }>('POST', '/v1/restores', {
    collections: ['docs'],
    as: 'again',
    to,
  });
  await cluster.replicator.dies('restore-committed');
  await cluster.replicator.dies('collections-committed');
  await cluster.replicator.start();
  expect(await cluster.finished(job.id)).toMatchObject({
    state: 'done',
    result: { collections: [{ name: 'again', rows: 20 }] },
  });
  for (const node of [0, 1, 2]) expect(await lines(node, withFields('again'))).toEqual(lost.rows[0]);
  await cluster.query(2, `insert into again values ('new')`);
  await cluster.converged('again', [0, 1, 2]);
});

test('the command that drops a collection waits while its table is locked on all nodes, as by a backup', async () => {
  await cluster.call('PUT', '/v1/collections/dumped', { dimension: 3 });
  const holders = await Promise.all(cluster.places.map((place) => cluster.session(place)));
  for (const holder of holders)
    await eventually('the node has the table', () => holder.query('table dumped; begin; table dumped'));
  expect(await cluster.gateway.send('DELETE', '/v1/collections/dumped')).toMatchObject({
    status: 503,
    body: { code: 'table_busy' },
  });
  const dropping = shell('pgquorum collections drop dumped --yes 2> waiting.txt');
  await eventually('the command says why it waits', () =>
    /will try again: a backup/.test(readFileSync(join(folder, 'waiting.txt'), 'utf8')),
  );
  await cluster.endUsers();
  expect(await dropping).toContain('collection dumped is dropped');
});
