/**
 * Unchanged applications from their packages run their migrations once, from an empty database, while all nodes take
 * writes. The commands are those of docs/guides/schema-changes.md#migrations.
 */
import { dirname, join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { isUnreachable } from '#core/postgres/classify.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { run } from '#local-cluster/process.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { query } from '#testing/query.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { runCli } from '../cli/run.ts';
import type { Cluster } from '../harness/cluster.ts';
import {
  appUrl,
  asApp,
  frameworkPackages,
  rowsConverged,
  schemasConverged,
  startApplication,
} from './application.ts';
import { DrizzleProject } from './drizzle.ts';

const found = await pythonWith('migrations', frameworkPackages);
if (found.kind === 'unavailable') process.stderr.write(`skipped: migrations in Python (${found.reason})\n`);
const python = found.kind === 'available' ? found.python : '';
const manage = [python, join(projectRoot, 'test/schemas/manage.py')] as const;
const testMs = 1_200_000;

const storePackages = [
  'langchain-postgres==0.0.19',
  'llama-index-vector-stores-postgres==0.10.0',
  'llama-index-core==0.14.26',
  'psycopg[binary]==3.3.11',
];

let cluster: Cluster;
let isFarDown = false;

/** Runs `work` after the server of the last node has crashed, and then starts it again. */
async function whileFarIsDown(work: () => Promise<unknown>): Promise<void> {
  const far = cluster.servers[2]!;
  isFarDown = true;
  await far.kill9();
  try {
    await work();
  } finally {
    await far.start();
  }
  // If a migration still runs, the write waits until it has ended.
  await eventually('it takes writes again', () => asApp(cluster, 2, 'delete from visit where false'), {
    withinMs: testMs,
  });
  isFarDown = false;
}

const environment = (node: number) => ({
  DATABASE_URL: appUrl(cluster, node),
  PYTHONPYCACHEPREFIX: join(dirname(python), '../pycache'),
});

/** Runs `pgquorum migrate -- <command>`. */
async function migrate(
  command: readonly string[],
  { cwd, without = [] }: { cwd?: string; without?: string[] } = {},
): Promise<void> {
  const env = { ...environment(0), ...cluster.env() };
  const words = ['migrate', '--wait-ms', '900000', ...without.flatMap((name) => ['--without', name])];
  const { code, stdout, stderr } = await runCli([...words, '--', ...command], {
    env,
    cwd,
  });
  if (code !== 0) throw new Error(`${stdout.slice(-500)}\n${stderr.slice(-3000)}`);
}

/** Runs `work` while each node inserts rows. Afterwards the nodes must be equal, and have all inserted rows. */
async function whileWriting(work: () => Promise<unknown>): Promise<void> {
  const written: string[] = [];
  let isOver = false;
  const writers = cluster.places.map(async (node) => {
    let own = 0;
    while (!isOver) {
      try {
        const [row] = await asApp<{ id: string }>(
          cluster,
          node,
          `insert into visit (node) values (${node}) returning id`,
        );
        written.push(row!.id);
        own += 1;
      } catch (cause) {
        const isDown = node === 2 && isFarDown && isUnreachable(cause);
        if (!isDown && !hasCondition(cause, 'serialization_failure')) throw cause;
      }
      await sleep(own < 10 ? 200 : 1000);
    }
    return own;
  });
  const [counts] = await Promise.all([Promise.all(writers), work().finally(() => (isOver = true))]);
  // The last node may have been down all the time.
  expect(Math.min(...counts.slice(0, -1))).toBeGreaterThan(1);
  await schemasConverged(cluster);
  const found = await asApp<{ id: string }>(cluster, 2, 'select id from visit');
  expect(found.map(({ id }) => id)).toEqual(expect.arrayContaining(written));
}

async function expectPrices(table: string, prices: number[]): Promise<void> {
  for (const node of cluster.places)
    expect(await asApp(cluster, node, `select price::int from ${table} order by 1`)).toEqual(
      prices.map((price) => ({ price })),
    );
}

(found.kind === 'available' ? describe : describe.skip)('the migrations of applications', () => {
  beforeAll(async () => {
    cluster = await startApplication({ servers: true });
    await asApp(cluster, 0, 'create table visit (id uuid primary key default gen_random_uuid(), node int)');
    await schemasConverged(cluster);
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  test(
    'Alembic multiplies a price once while a node is down',
    async () => {
      const alembic = (revision: string): string[] => [
        python,
        join(projectRoot, 'test/features/attach/foreign-clients/run.py'),
        JSON.stringify([['migrating', 'alembic', appUrl(cluster, 0), 'upgrade', revision]]),
      ];
      await whileWriting(async () => {
        await migrate(alembic('0001_initial'));
        for (const node of cluster.places)
          await asApp(cluster, node, `insert into stock_product (id, price) values (${node}, ${node + 1})`);
        await eventually(
          'all prices are there',
          async () => (await asApp(cluster, 0, 'table stock_product')).length === 3,
        );
        await whileFarIsDown(() => migrate(alembic('head'), { without: [cluster.servers[2]!.name] }));
      });
      await expectPrices('stock_product', [100, 200, 300]);
    },
    testMs,
  );

  test(
    'Drizzle multiplies a price once while a node is down, and not again on the next schema node',
    async () => {
      for (const { superUrl } of cluster.servers)
        await query(
          { url: superUrl },
          `grant create on database ${new URL(superUrl).pathname.slice(1)} to shop`,
        );
      using project = new DrizzleProject();
      const { folder: cwd } = project;
      await project.writeFirst();
      await whileWriting(async () => {
        await migrate(project.migrate, { cwd });
        for (const node of cluster.places)
          await asApp(cluster, node, `insert into article (price) values (${node + 1})`);
        await project.writeLater();
        await eventually(
          'all prices are there',
          async () => (await asApp(cluster, 0, 'table article')).length === 3,
        );
        await whileFarIsDown(() => migrate(project.migrate, { cwd, without: [cluster.servers[2]!.name] }));
      });
      const moveTo = (node: number) =>
        cluster.gateway.send('POST', '/v1/schema-changes', { body: { node: cluster.servers[node]!.name } });
      expect(await moveTo(2)).toMatchObject({ status: 200 });
      const [file, ...words] = project.migrate;
      expect(await run(file!, words, { cwd, env: environment(2), timeoutMs: testMs })).toMatchObject({
        code: 0,
      });
      expect(await moveTo(0)).toMatchObject({ status: 200 });
      await expectPrices('article', [100, 200, 300]);
    },
    testMs,
  );

  test(
    'drizzle-kit push converges for serial, and for other sequences with the values that a refusal names',
    async () => {
      using project = new DrizzleProject();
      const push = (node: number, declarations: string) => project.push(appUrl(cluster, node), declarations);
      const serial = `export const a = pushed.table('a', { id: d.serial().primaryKey() });`;
      const all = (identity = '', sequence = '') => `${serial}
      export const b = pushed.table('b', { id: d.integer().primaryKey().generatedAlwaysAsIdentity({ ${identity} }) });
      export const c = pushed.sequence('c', { ${sequence} });`;
      expect(await push(0, serial)).toContain('Changes applied');
      await rowsConverged(cluster);
      expect(await push(1, serial)).toContain('No changes detected');
      expect(await push(0, all())).toContain('Changes applied');
      const step = 'increment: 20';
      expect(await push(0, all('', step))).toMatch(/pushed\.b_id_seq.*increment 20, start 1,/s);
      expect(await push(0, all(step))).toMatch(/pushed\.c\b.*increment 20, start 1,/s);
      expect(await push(0, all(step, step))).toContain('No changes detected');
    },
    testMs,
  );

  test(
    'the stores of LangChain and LlamaIndex make their tables while a node is down, and then start on every node',
    async () => {
      const stores = await pythonWith('stores', storePackages);
      if (stores.kind === 'unavailable') throw new Error(stores.reason);
      const open = async (urls: Record<string, string>): Promise<string[]> => {
        const words = [join(projectRoot, 'test/schemas/stores.py'), JSON.stringify(urls)];
        const { code, stdout, stderr } = await run(stores.python, words, {
          env: environment(0),
          timeoutMs: testMs,
        });
        if (code !== 0) throw new Error(stderr.slice(-3000));
        return JSON.parse(stdout) as string[];
      };
      await whileWriting(() => whileFarIsDown(() => open({ first: appUrl(cluster, 0) })));
      await whileWriting(async () => {
        const nearest = await open({
          second: appUrl(cluster, 1),
          third: appUrl(cluster, 2),
          fourth: appUrl(cluster, 0),
        });
        expect(nearest).toEqual(Array(6).fill('first'));
      });
      for (const table of ['langchain_pg_embedding', 'data_llamaindex'])
        expect(await asApp(cluster, 2, `select from ${table}`)).toHaveLength(4);
    },
    testMs,
  );

  test(
    'Django migrates contrib and Wagtail while a node is away for a while, and then runs on every node',
    async () => {
      const has = async (table: string): Promise<boolean> =>
        (await asApp(cluster, 0, `select where to_regclass('${table}') is not null`)).length > 0;
      const away = async (): Promise<void> => {
        await eventually('the migration has begun', () => has('auth_user'), { ...longWait, everyMs: 250 });
        await whileFarIsDown(() =>
          eventually('it is half done', () => has('wagtailcore_revision'), {
            everyMs: 250,
            withinMs: testMs,
          }),
        );
      };
      await whileWriting(async () => {
        await migrate([...manage, 'migrate', '--skip-checks', 'ledger', '0001']);
        for (const node of cluster.places)
          await asApp(cluster, node, `insert into ledger_product (id, price) values (${node}, ${node + 1})`);
        await Promise.all([migrate([...manage, 'migrate', '--skip-checks']), away()]);
      });
      await expectPrices('ledger_product', [100, 200, 300]);
      const publish = `from wagtail.models import Page
Page.objects.get(depth=2).add_child(instance=Page(title='Far')).save_revision().publish()`;
      for (const words of [
        ['migrate', '--check', '--skip-checks'],
        ['shell', '-c', publish],
      ])
        expect(
          await run(python, [manage[1], ...words], { env: environment(2), timeoutMs: testMs }),
        ).toMatchObject({ code: 0 });
      await rowsConverged(cluster);
      expect(await asApp(cluster, 1, `select from wagtailcore_page where title = 'Far'`)).toHaveLength(1);
      await cluster.healthy({ ...longWait, everyMs: 1000 });
    },
    testMs,
  );
});
