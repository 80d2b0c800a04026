/**
 * The first visit, the tour and the pages of Operations, on a real `pgquorum up`. The tests share its cluster, which
 * begins empty and ends without one of its nodes, so their order matters.
 */
import { createHash } from 'node:crypto';
import { chmodSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import type { Locator, Page } from 'playwright-core';
import { allowSchemaChanges, withClient } from '#local-cluster/database.pg.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { query } from '#testing/query.pg.ts';
import { startServers } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { readClusterFile, type ClusterFile } from '#host/cli/cluster-file.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { jsonOfCli, program } from '../cli/run.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { allowRedoSql, lostPartSql, refuseRedoSql } from '../features/transactions/lost-part.ts';
import { describeInBrowser } from './browser.ts';

const keys = {
  admin: 'an-administrator-of-this-test-0123456789',
  reader: 'a-reader-of-this-test-0123456789-abcdefg',
};
const digest = (key: string): string => createHash('sha256').update(key).digest('hex');

let folder: string;
let up: GuardedServer;
let started: ClusterFile;
let client: PgquorumClient;

async function startUp(run: string): Promise<void> {
  writeFileSync(join(folder, 'passwords'), '');
  const grants = 'cluster:read+topology:read+leases:read';
  up = await startGuarded({
    folder: join(folder, run),
    command: program[0],
    args: [program[1], 'up'],
    env: {
      ...cleanEnvironment({}),
      PGPASSFILE: join(folder, 'passwords'),
      PGQUORUM_DATA_DIR: join(folder, 'data'),
      PGQUORUM_HTTP_PORT: '0',
      PGQUORUM_GRPC_PORT: '0',
      PGQUORUM_SQL_PORT: '0',
      PGQUORUM_ARCHIVE_INTERVAL_MS: '500',
      // Turns off anti-entropy, which would repair the differences that the tests repair by hand.
      PGQUORUM_VERIFY_ROWS_PER_S: '0',
      PGQUORUM_API_KEYS: `admin=sha256:${digest(keys.admin)},reader=sha256:${digest(keys.reader)}:${grants}`,
    },
  });
  await eventually(
    'it is ready, or has ended',
    () => up.log().includes('pgquorum ready') || !up.running(),
    longWait,
  );
  expect(up.log()).toContain('pgquorum ready');
  started = readClusterFile(join(folder, 'data/cluster.json'))!;
  client = new PgquorumClient({ url: started.http, apiKey: keys.admin });
}

const sql = <Row extends object>(node: string, text: string) =>
  query<Row>(
    started.nodes.find(({ name }) => name === node)!,
    text,
  );
/** Changes the schema of one node. */
const onlyOn = (node: string, text: string) =>
  sql(node, `set local application_name = 'pgquorum by hand'; ${text}`);
const valueOn = async (node: string, select: string): Promise<unknown> =>
  (await sql<{ value: unknown }>(node, `select (${select}) as value`))[0]!.value;
const states = async (): Promise<string> => (await client.embedded.nodes()).map(({ state }) => state).join();
const cli = (...args: string[]) =>
  jsonOfCli(args, { env: { PGQUORUM_URL: started.http, PGQUORUM_API_KEY: keys.admin } });

/** After a start, the nodes need a moment until all of them take part in decisions and replicate again. */
const settled = (): Promise<unknown> =>
  eventually(
    'the cluster is at rest',
    async () => {
      await client.cluster.waitForStable();
      const [{ edges }, { nodes }] = await Promise.all([client.replication.lag(), client.cluster.topology()]);
      const isAlive = (await client.cluster.nodes()).every(({ status }) => status === 'alive');
      return isAlive && nodes.every(({ served }) => served) && edges.every(({ changes }) => changes === 0);
    },
    { ...longWait, everyMs: 500 },
  );

const press = (within: Page | Locator, name: string | RegExp) =>
  within.getByRole('button', { name, exact: true }).click();
const dialog = (page: Page, name: string | RegExp): Locator => page.getByRole('dialog', { name });
const row = (page: Page | Locator, table: string, hasText: string | RegExp): Locator =>
  page.getByRole('table', { name: table, exact: true }).getByRole('row').filter({ hasText });

async function confirm(page: Page, title: string | RegExp, action: string, typed?: string): Promise<void> {
  const asking = dialog(page, title);
  if (typed !== undefined) {
    expect(await asking.getByRole('button', { name: action, exact: true }).isDisabled()).toBe(true);
    await asking.getByLabel(`Type ${typed} to confirm`).fill(typed);
  }
  await press(asking, action);
  await asking.waitFor({ state: 'detached' });
}

/** Waits until the job in the dialog has ended, and returns the text of its report. */
async function finish(page: Page, title: string): Promise<string> {
  const shown = page.getByRole('dialog', { name: title, exact: true });
  await shown.getByText(/^(Done|Failed)$/).waitFor({ timeout: longWait.withinMs });
  const text = await shown.innerText();
  expect(text).toContain('Done');
  await press(shown, 'Close');
  return text;
}

describeInBrowser('the console of pgquorum up', (open) => {
  const visit = async (view: string, apiKey = keys.admin) => {
    const visited = await open(`${started.http}/#/${view}`, { apiKey });
    // A request may fail because a node stops or an election runs. The client or the next poll repeats it.
    visited.allowErrors(/status of 50[34] /);
    return visited;
  };

  beforeAll(async () => {
    folder = mkdtempSync(join(tmpdir(), 'pgquorum-console-'));
    chmodSync(folder, 0o755); // the account that runs Postgres for root must be able to enter it
    await startUp('first');
  });
  afterAll(async () => {
    await up?.end('SIGTERM', 120_000);
    rmSync(folder, { recursive: true, force: true });
  });

  test('an empty cluster offers sample data, in which similar texts are near each other', async () => {
    const { page, checkAppearance } = await visit('overview');
    const welcome = page.getByRole('region', { name: 'Welcome to pgquorum' });
    await welcome.getByText('No model made their embeddings').waitFor();
    await welcome.getByRole('button', { name: 'Take the tour' }).waitFor();
    await checkAppearance('first-visit');
    await press(welcome, 'Load sample data');
    await welcome.getByRole('link', { name: 'Open the sample' }).waitFor();
    await settled();
    expect(await valueOn('n2', `select count(distinct metadata ->> 'title')::int from sample`)).toBe(320);
    const strangers = `select count(*)::int from sample a, lateral (select metadata from sample b where b.id <> a.id
      order by (b.embedding <=> a.embedding) + 0 limit 3) near where near.metadata -> 'topic' <> a.metadata -> 'topic'`;
    expect(await valueOn('n2', strangers)).toBe(0);
    const { matches } = await client.vectors.search('sample', {
      id: 'baking-01',
      k: 4,
      include: ['metadata'],
    });
    for (const { metadata } of matches)
      expect(metadata).toMatchObject({ title: expect.stringMatching(/sourdough/) });
  });

  test('the tour stops a node while writes go on, lets it catch up, and has a loser restored', async () => {
    const { page, checkAppearance } = await visit('overview');
    const tour = page.getByRole('complementary', { name: 'Tour' });
    const counted = async (name: string): Promise<number> =>
      Number(await tour.getByText(name, { exact: true }).locator('+ dd').innerText());
    await press(page, 'Take the tour');
    await press(tour, 'Stop n3');
    await eventually('writes go on', async () => (await counted('Without n3')) >= 5);
    await expect(sql('n3', 'select 1')).rejects.toThrow();
    await tour.getByText('confirmed by n1 and n2').waitFor();
    const problems = page.getByRole('region', { name: 'Problems' });
    await problems.getByRole('button', { name: 'Start n3' }).waitFor();
    expect(await problems.innerText()).toContain('pgquorum nodes start n3');
    await checkAppearance('tour-outage');

    await press(tour, 'Next');
    await page.reload();
    const confirmed = await counted('Confirmed');
    expect(await counted('Failed')).toBe(0);
    await press(tour, 'Start n3');
    await tour.getByText('n3 has caught up').waitFor();
    expect(await valueOn('n3', 'select count(*)::int from tour_writes')).toBeGreaterThanOrEqual(confirmed);
    await settled();

    await press(tour, 'Next');
    await press(tour, 'Write on two nodes');
    await tour.getByRole('link', { name: 'Show the conflict' }).click();
    const titles = () =>
      Promise.all(
        ['n1', 'n2', 'n3'].map((node) =>
          valueOn(node, `select metadata ->> 'title' from sample where id = 'baking-01'`),
        ),
      );
    const everywhere = (title: string) =>
      eventually(title, async () => (await titles()).every((nodeTitle) => nodeTitle === title));
    await everywhere('Flour for a first sourdough');
    await checkAppearance('tour-conflict');
    await press(page.getByRole('main'), 'Restore loser');
    await press(page.getByRole('dialog'), /^Restore/);
    await press(tour, 'Finish the tour');
    await everywhere('Which flour for sourdough?');
    await tour.waitFor({ state: 'detached' });
  });

  test('leaving the tour starts the node, and it can be begun again', async () => {
    await settled();
    const { page } = await visit('nodes');
    const tour = page.getByRole('complementary', { name: 'Tour' });
    await press(page, 'Take the tour');
    await press(tour, 'Stop n3');
    await press(tour, 'Next');
    await press(tour, 'Begin the tour again');
    await tour.getByRole('button', { name: 'Stop n3' }).waitFor();
    expect(await states()).toBe('running,running,running');
    await press(tour, 'Stop n3');
    await tour.getByRole('button', { name: 'Next' }).waitFor();
    await press(tour, 'Leave the tour');
    await eventually('n3 runs', async () => (await states()) === 'running,running,running');
  });

  test('of two stops at once, one is refused, and after a killed gateway each page offers the start', async () => {
    await settled();
    const stops = await Promise.allSettled(['n2', 'n3'].map((name) => client.embedded.stop(name)));
    expect(stops.flatMap((stop) => (stop.status === 'rejected' ? [stop.reason.code] : []))).toEqual([
      'majority_needed',
    ]);
    const { name } = (await client.embedded.nodes()).find(({ state }) => state === 'stopped')!;
    await expect(client.embedded.start('n9')).rejects.toMatchObject({ code: 'node_not_found' });
    const reader = new PgquorumClient({ url: started.http, apiKey: keys.reader });
    await expect(reader.embedded.start(name)).rejects.toMatchObject({ status: 403 });
    const log = (): string => readFileSync(join(folder, 'data/logs/gateway.log'), 'utf8');
    const audited = await eventually(
      'the audit log has it',
      () => /^.*"embedded\.stop".*$/m.exec(log())?.[0],
    );
    expect(audited).toContain('key:admin');

    process.kill((JSON.parse(audited) as { pid: number }).pid, 'SIGKILL');
    await eventually('the supervisor notices', () => up.log().includes('gateway ended unexpectedly'));
    await eventually('the gateway is back', states);
    const { page, checkAppearance } = await visit('jobs');
    const reminder = page.getByRole('complementary', { name: 'Stopped nodes' });
    await reminder.getByText(`Node ${name} was stopped`).waitFor();
    await checkAppearance('stopped-node');
    await press(reminder, `Start ${name}`);
    await reminder.waitFor({ state: 'detached' });
    await settled();
  });

  test('the leader is transferred, voters resume, and the databases are checked', async () => {
    const { page, checkAppearance } = await visit('nodes');
    await row(page, 'Nodes', 'Leader').waitFor();
    await checkAppearance('nodes');
    await press(page, 'Transfer leadership');
    await page.getByText(/^n\d leads now\.$/).waitFor();
    await settled();
    const follower = (await client.cluster.leader()).leader === 'n1' ? 'n2' : 'n1';
    await row(page, 'Nodes', follower).filter({ hasNotText: 'Leader' }).waitFor();
    await press(page, `Manage ${follower}`);
    await press(page, 'Make leader');
    await row(page, 'Nodes', follower).filter({ hasText: 'Leader' }).waitFor();
    await press(page, 'Resume voters');
    await confirm(page, /^Resume/, 'Resume');
    await page.getByText('No voter was waiting.').waitFor();
    await press(page, 'Check databases');
    await dialog(page, 'Check the databases').getByText('3 databases').waitFor();
    await checkAppearance('preflight');
  });

  test('a throttled sync shows its time left among the jobs, and is cancelled', async () => {
    // The job is throttled, so these rows keep it running for minutes.
    await sql('n1', `insert into tour_writes select 'bulk' || n, '[1,1]' from generate_series(1, 5000) n`);
    await eventually('n3 has them', () =>
      valueOn('n3', `select true from tour_writes where id = 'bulk5000'`),
    );
    await eventually('n2 has them', () =>
      valueOn('n2', `select true from tour_writes where id = 'bulk5000'`),
    );
    const { page, checkAppearance } = await visit('nodes');
    await press(page, 'Change limits');
    await page.getByLabel('Each edge, in MB/s').fill('0.002');
    await press(page, 'Save');
    try {
      await page.getByText('2.0 kB/s').waitFor();
      await press(page, 'Manage n2');
      await checkAppearance('manage-node');
      await press(page, 'Sync');
      await press(dialog(page, 'Sync a node'), 'Close');
      await page.getByRole('link', { name: 'Jobs' }).click();
      const job = row(page, 'Jobs', 'Sync a node');
      await job.getByText(/ left$/).waitFor();
      await checkAppearance('jobs');
      await press(job, 'Cancel job');
      await confirm(page, /^Cancel the job/, 'Cancel the job');
      await job.getByText(/^Cancelled after/).waitFor();
      await page.getByLabel('State', { exact: true }).selectOption('done');
      await job.waitFor({ state: 'detached' });
      await row(page, 'Jobs', 'Check the databases').waitFor();
    } finally {
      await client.replication.setThrottle({ bytesPerSecond: null });
    }
    await settled();
    // Each later backup and each new node would copy these rows.
    await client.collections.drop('tour_writes');
  });

  test('a clash shows both rows, and is resolved', async () => {
    await client.collections.put('names', { dimension: 2, shards: 1 });
    for (const { name } of started.nodes)
      await onlyOn(name, `create unique index on names ((metadata ->> 'name'))`);
    await withClient(started.nodes[0]!.url, async (first) => {
      await first.query(`begin; insert into names values ('one', '[1,1]', '{"name": "ann"}')`);
      await sql('n2', `insert into names values ('two', '[2,2]', '{"name": "ann"}')`);
      await first.query('commit');
    });
    const { page, checkAppearance } = await visit('clashes');
    await press(row(page, 'Clashes', 'one and two'), /^Decide/);
    await dialog(page, /^Clash/)
      .getByText('"[2,2]"')
      .waitFor();
    await checkAppearance('clash');
    await page.getByLabel('The row that stays', { exact: true }).selectOption('two');
    await press(page, 'Delete the other row');
    await page.getByText('No clashes').waitFor();
    expect(await valueOn('n1', 'select id from names')).toBe('two');
    await client.collections.drop('names');
  });

  test('dead letters are shown, replayed and discarded, and a verification repairs what is missing', async () => {
    await client.collections.put('parts', { dimension: 2, shards: 4 });
    await onlyOn(
      'n2',
      `create function refuse() returns trigger language plpgsql as $$ begin raise 'not on <b>this</b> node'; end $$;
       create trigger refuse before insert on parts for each row execute function refuse();
       alter table parts enable always trigger refuse`,
    );
    for (const id of ['replayed', 'discarded'])
      await sql('n1', `insert into parts values ('${id}', '[1,1]')`);
    const { page, checkAppearance } = await visit('dead-letters');
    await row(page, 'Dead letters', 'discarded').getByText('not on <b>this</b> node').waitFor();
    await checkAppearance('dead-letters');
    await onlyOn('n2', 'drop function refuse cascade');
    await press(row(page, 'Dead letters', 'replayed'), /^Show/);
    await dialog(page, /^Dead letter/)
      .getByText('"replayed"')
      .first()
      .waitFor();
    await checkAppearance('dead-letter');
    await press(page, 'Replay');
    await page.getByText('The change is applied.').waitFor();
    await press(row(page, 'Dead letters', 'discarded'), /^Show/);
    await press(page, 'Discard');
    await confirm(page, /^Discard/, 'Discard the change');
    await page.getByText('No dead letters').waitFor();
    expect(await valueOn('n2', `select count(*)::int from parts where id = 'replayed'`)).toBe(1);

    // With `pgquorum.apply` on, the write bypasses the triggers and is not replicated.
    await sql(
      'n3',
      `set local pgquorum.apply = 'on'; update parts set embedding = '[9,9]' where id = 'replayed'`,
    );
    await page.getByRole('link', { name: 'Verification' }).click();
    await page
      .getByRole('region', { name: 'Compare the nodes' })
      .getByLabel('Collection')
      .selectOption('parts');
    await page.getByLabel('Also compare the values of rows').check();
    await press(page, 'Start verification');
    await row(page, 'Differences', 'replayed').getByText('Same version, different values').waitFor();
    await checkAppearance('verification');
    await page.getByLabel('Repair').selectOption('prefer:n1');
    await press(page, 'Start verification');
    await confirm(page, /^Overwrite/, 'Overwrite', 'n1');
    await page.getByText('All differences were repaired.').waitFor();
    const embedding = `select embedding::text from parts where id = 'replayed'`;
    await eventually('n3 has the row of n1', async () => (await valueOn('n3', embedding)) === '[1,1]');
  });

  test('a hot shard is listed, a shard is moved, and a plan is shown before it runs', async () => {
    await client.collections.put('spread', {
      dimension: 2,
      shards: 3,
      replicationFactor: 1,
      partitioning: { type: 'range', splitPoints: ['h', 'p'] },
    });
    const ids = Array.from({ length: 1000 }, (_, at) => `a${at}`);
    await client.vectors.upsert(
      'spread',
      ids.slice(0, 50).map((id) => ({ id, embedding: [1, 1] })),
    );
    for (let round = 0; round < 5; round++) await client.vectors.getAll('spread', ids);
    const replicas = async (): Promise<string[]> =>
      (await client.cluster.shards('spread')).map((shard) => shard.replicas[0]!);
    const [, crowded] = await replicas();
    const { page, checkAppearance } = await visit('rebalancing');
    await row(page, 'Hot shards', 'spread / 0').waitFor();
    await page.getByRole('radio', { name: 'Off' }).click();
    await page.getByText('Shards move only when you ask for it.').waitFor();
    await press(row(page, 'Shards', 'spread / 0'), 'Move shard 0');
    await page.getByLabel('To', { exact: true }).selectOption(crowded!);
    await press(page, 'Move the shard');
    await finish(page, 'Move a shard');
    await eventually('the gateway knows it', async () => (await replicas())[0] === crowded);

    await press(page, 'Make a plan');
    await row(page, 'Steps', `Move ${crowded}`).first().waitFor();
    await checkAppearance('rebalancing');
    expect((await client.jobs.list({ kind: 'rebalance' })).items).toEqual([]);
    await press(page, 'Run the plan');
    await confirm(page, 'Run the rebalance?', 'Rebalance');
    expect(await finish(page, 'Rebalance')).toContain('Shards moved');
    await eventually('each node has one', async () => (await replicas()).toSorted().join() === 'n1,n2,n3');
    await client.collections.drop('spread');
  });

  test('a backup is made and verified, and restored under another name after a dry run', async () => {
    const { page, checkAppearance } = await visit('backups');
    await page.getByText('No backups yet').waitFor();
    await press(page, 'Back up now');
    await page.getByLabel('Collection').selectOption('sample');
    await press(page, 'Back up');
    expect(await finish(page, 'Backup')).toContain('sample (320 rows)');
    await press(page, /^Verify \d/);
    await page.getByLabel('Also restore it on trial').check();
    await press(page, 'Verify the backup');
    expect(await finish(page, 'Verify a backup')).toMatch(/The backup is whole.*Restored on trial\s+sample/s);

    await press(page, /^Restore \d/);
    await page.getByLabel('Collection').selectOption('sample');
    await page.getByLabel('Under another name').fill('copy');
    await press(page, 'Dry run');
    await row(page, 'Restored collections', 'copy').getByText('created').waitFor();
    expect(await valueOn('n1', `select to_regclass('copy')`)).toBeNull();
    // After a change to the form, the page requires a new dry run.
    await page.getByLabel('Under another name').fill('other');
    await page.getByRole('button', { name: 'Dry run' }).waitFor();
    await page.getByLabel('Under another name').fill('copy');
    await checkAppearance('restore');
    await press(page, 'Restore');
    await confirm(page, /^Restore to \d/, 'Restore now');
    await finish(page, 'Restore');
    expect((await client.collections.get('copy')).rows).toBe(320);
    await client.collections.drop('copy');
  });

  test('a schedule begins the archive, with which deleted rows are restored to a moment', async () => {
    const { page, checkAppearance } = await visit('backups');
    await press(page, 'Set a schedule');
    await page.getByLabel('Hours between backups').fill('6');
    await page.getByLabel('Each backup').selectOption('off');
    await press(page, 'Save');
    await page.getByRole('region', { name: 'Schedule' }).getByText('6 h', { exact: true }).waitFor();
    const archivedPast = (ms: number) =>
      eventually(
        'it is archived',
        async () => Date.parse((await client.cluster.health()).archive!.reachedAt) > ms,
        { ...longWait, everyMs: 500 },
      );
    await archivedPast(0);
    await client.vectors.upsert('parts', [{ id: 'after the snapshot', embedding: [1, 2] }], {
      consistency: 'all',
    });
    const moment = new Date(Date.now() + 1);
    await archivedPast(moment.getTime());
    await client.vectors.deleteAll('parts', ['replayed', 'after the snapshot'], { consistency: 'all' });
    await archivedPast(Date.now());
    await page.reload();
    await page.getByText('Restores up to').waitFor();
    await checkAppearance('backups');

    await press(page, 'Restore to a moment');
    await page.getByLabel('Moment', { exact: true }).fill(moment.toISOString());
    await page.getByLabel('Collection').selectOption('parts');
    await press(page, 'Dry run');
    await press(page, 'Restore');
    await confirm(page, /^Restore to \d/, 'Restore now', 'parts');
    await finish(page, 'Restore');
    expect(await valueOn('n2', `select count(*)::int from parts where id <> 'discarded'`)).toBe(2);
    await press(page, 'End schedule');
    await confirm(page, 'End the schedule?', 'End the schedule');
    await page.getByText('No schedule is set').waitFor();
    await client.collections.drop('parts');
  });

  test('a lease is listed and released', async () => {
    await using _lease = await client.leases.acquire('reports/nightly', {
      holder: 'worker-7',
      ttlMs: 60_000,
    });
    const { page, checkAppearance } = await visit('leases');
    await row(page, 'Leases', 'reports/nightly').getByText('worker-7').waitFor();
    await checkAppearance('leases');
    await press(page, 'Release reports/nightly');
    await confirm(page, /^Release/, 'Release the lease');
    await page.getByText('No such lease is held').waitFor();
    expect(await client.leases.get('reports/nightly')).toBeNull();
  });

  test('the overview leads to a transaction in doubt, which is resolved in its list', async () => {
    const id = '01936f4e-8d0a-7a53-9a0c-5f0d2f6f6a11';
    const { page, checkAppearance } = await visit('overview');
    await sql('n2', refuseRedoSql(id));
    try {
      for (const { name } of started.nodes)
        await sql(name, lostPartSql(id, { node: 'n2', collection: 'sample' }));
      await page.getByText(/cannot be settled on node n2/).waitFor();
      await page.getByRole('button', { name: 'Resolve the transaction' }).waitFor();
      await checkAppearance('overview-in-doubt');
      await page.getByRole('link', { name: 'Show the transactions' }).click();
      await row(page, 'Transactions in doubt', id).getByText('refuses_redo').waitFor();
      await checkAppearance('transactions');
      await press(page, `Resolve ${id}`);
      await dialog(page, /^Resolve/).waitFor();
    } finally {
      await sql('n2', allowRedoSql);
    }
    await confirm(page, /^Resolve/, 'Resolve');
    await page.getByText('The transaction is committed.').waitFor();
    await page.getByText('No transaction is in doubt').waitFor();
  });

  test('events arrive live, are filtered and paused, and only the last ones are kept', async () => {
    const { page, checkAppearance } = await visit('events');
    const rows = page.getByRole('table', { name: 'Events' }).locator('tbody tr');
    // The event stream shows only what happens after it was opened, so create conflicts until one is shown.
    await eventually(
      'an event is shown',
      async () => {
        await client.embedded.makeConflict({
          collection: 'sample',
          id: 'birds-01',
          first: { a: 1 },
          second: { a: 2 },
        });
        return (await row(page, 'Events', 'birds-01').count()) > 0;
      },
      { everyMs: 500 },
    );
    await checkAppearance('events');
    await press(page, 'Pause');
    for (const { name } of started.nodes)
      await sql(
        name,
        `insert into pgquorum.event (type, body) select 'index', jsonb_build_object('name', 'burst-' || n)
         from generate_series(1, 400) n`,
      );
    await page.getByText(/Paused, ([4-9]\d\d|[\d,]{5,}) new events/).waitFor();
    expect(await row(page, 'Events', 'burst').count()).toBe(0);
    await press(page, 'Resume');
    await row(page, 'Events', 'burst-400').first().waitFor();
    expect(await rows.count()).toBe(300);
    await page.getByLabel('Words').fill('burst-399');
    await eventually('others are hidden', async () => (await rows.count()) <= 3);
    await page.getByLabel('Type').selectOption('backup');
    await page.getByText('No event matches yet').waitFor();
  });

  test('a key that only reads is offered no action', async () => {
    const { page } = await visit('nodes', keys.reader);
    for (const [view, text] of [
      ['Nodes', 'Leader'],
      ['Rebalancing', 'Shards move only'],
      ['Backups', 'By hand'],
    ] as const) {
      await page.getByRole('link', { name: view, exact: true }).click();
      await page.getByText(text).first().waitFor();
      const names = await page.getByRole('main').getByRole('button').allInnerTexts();
      expect(names.filter((name) => !/^(Rows|Size|Writes\/s|Reads\/s)$/.test(name))).toEqual([]);
    }
  });

  test('a database is added once it is ready, changes its role, and is removed, and so is a witness', async () => {
    await using fresh = await startServers({ count: 2, fsync: true, originPrivileges: true });
    for (const { superUrl } of fresh.nodes) await allowSchemaChanges(superUrl);
    const url = new URL(fresh.nodes[0]!.url);
    const { page, checkAppearance } = await visit('nodes');
    await press(page, 'Add node');
    await page.getByLabel('Name').fill('n4');
    await page.getByLabel('Zone').fill('sydney');
    await page.getByLabel('Postgres URL').fill(url.href.replace(url.password, 'a-wrong-password'));
    await press(page, 'Check and add');
    await page.getByRole('list', { name: 'Findings' }).getByText('the cluster stores no password').waitFor();
    expect(await page.getByLabel('Postgres URL').getAttribute('type')).toBe('password');
    expect(await page.locator('body').innerText()).not.toContain('a-wrong-password');
    await checkAppearance('add-node');
    const logins = fresh.nodes.map((node) => new URL(node.url));
    writeFileSync(
      join(folder, 'passwords'),
      logins.map(({ port, password }) => `*:${port}:*:*:${password}\n`).join(''),
    );
    await page.getByLabel('Postgres URL').fill(url.href);
    await page.getByLabel('Role').selectOption('learner');
    await press(page, 'Check and add');
    await page.getByText('n4 has joined the cluster.').waitFor();
    await row(page, 'Nodes', 'n4').getByText('sydney').waitFor();
    expect(JSON.stringify(await client.jobs.list()) + (await page.content())).not.toContain(url.password);

    await row(page, 'Nodes', 'n4').getByText('Learner').waitFor();
    await press(page, 'Manage n4');
    await press(page, 'Make voter');
    await finish(page, 'Promote a learner');
    await row(page, 'Nodes', 'n4').getByText('Voter').waitFor();
    await press(page, 'Manage n4');
    await press(page, 'Make learner');
    await finish(page, 'Demote a node');
    await row(page, 'Nodes', 'n4').getByText('Learner').waitFor();
    await press(page, 'Manage n4');
    await press(page, 'Remove');
    await confirm(page, 'Remove n4?', 'Remove the node', 'n4');
    await finish(page, 'Remove a node');
    await row(page, 'Nodes', 'n4').waitFor({ state: 'detached' });

    const resize = page.getByRole('dialog', { name: 'Resize the cluster' });
    await press(page, 'Resize');
    await press(page, 'Add a database');
    await page.getByLabel('Name 1').fill('n5');
    // A removed node keeps its tables, so its database cannot join again.
    await page.getByLabel('Postgres URL 1').fill(fresh.nodes[1]!.url);
    await checkAppearance('resize');
    await resize.getByRole('button', { name: 'Resize' }).click();
    await finish(page, 'Add or remove nodes');
    await row(page, 'Nodes', 'n5').waitFor();
    await press(page, 'Resize');
    await page.getByLabel('Remove n5').check();
    await resize.getByRole('button', { name: 'Resize' }).click();
    await confirm(page, 'Remove n5?', 'Remove the nodes', 'n5');
    await finish(page, 'Add or remove nodes');
    await row(page, 'Nodes', 'n5').waitFor({ state: 'detached' });

    await press(page, 'Add node');
    await page.getByLabel('Name').fill('tiebreak');
    await page.getByLabel('Postgres URL').fill(url.href);
    await page.getByLabel('Role').selectOption('witness');
    await press(page, 'Check and add');
    await row(page, 'Nodes', 'tiebreak').getByText('Witness').waitFor();
    await press(page, 'Manage tiebreak');
    await press(page, 'Remove');
    await confirm(page, 'Remove tiebreak?', 'Remove the node', 'tiebreak');
    await row(page, 'Nodes', 'tiebreak').waitFor({ state: 'detached' });
  });

  test('the command line stops and starts a node, and a new start of the cluster starts all', async () => {
    await settled();
    expect(await cli('nodes', 'stop', 'n1')).toEqual({ name: 'n1', state: 'stopped' });
    expect(await cli('nodes', 'start', 'n1')).toEqual({ name: 'n1', state: 'running' });
    await settled();
    // Postgres refuses to start if its data folder is writable by everybody.
    const data = join(folder, 'data/nodes/n2/data');
    chmodSync(data, 0o777);
    try {
      process.kill(parseInt(readFileSync(join(data, 'postmaster.pid'), 'utf8')), 'SIGQUIT');
      await eventually('n2 has crashed', async () => (await states()) === 'running,starting,running');
      await expect(cli('nodes', 'start', 'n2')).rejects.toThrow(/ended with 1: .*postgres-n2\.log/);
    } finally {
      chmodSync(data, 0o700);
    }
    await settled();
    await client.embedded.stop('n3');
    expect(await up.end('SIGTERM', 120_000)).toBe(true);
    await startUp('second');
    expect(await states()).toBe('running,running,running');
    expect(await valueOn('n3', 'select count(*)::int from sample')).toBe(320);
  });

  test('a node that is stopped on its page is removed as lost', async () => {
    await settled();
    const { page, checkAppearance } = await visit('nodes');
    await press(page, 'Stop n3');
    await confirm(page, 'Stop n3?', 'Stop the node');
    await row(page, 'Nodes', 'n3').getByText('Stopped').waitFor();
    await checkAppearance('nodes-broken');
    await press(page, 'Manage n3');
    await press(page, 'Remove as lost');
    await confirm(page, 'Remove n3 as lost?', 'Remove as lost', 'n3');
    await finish(page, 'Remove a node');
    await row(page, 'Nodes', 'n3').waitFor({ state: 'detached' });
    await page.getByRole('complementary', { name: 'Stopped nodes' }).waitFor({ state: 'detached' });
  });
});
