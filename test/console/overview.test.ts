/** The overview with real traffic, outages and problems. The long form has 7 nodes and 100 collections. */
import { hash } from 'node:crypto';
import { afterAll, beforeAll, expect, jest, test } from '@jest/globals';
import pg from 'pg';
import type { Page } from 'playwright-core';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { untilHealthy } from '../health/health-fixture.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { describeInBrowser } from './browser.ts';
import type { Overview } from '../../libs/client/index.ts';

const size = isLong ? { nodes: 7, collections: 100 } : { nodes: 3, collections: 6 };
const keys = Object.entries({ watcher: 'cluster:read', seer: 'cluster:read+topology:read' })
  .map(([who, grants]) => `${who}=sha256:${hash('sha256', `the-key-of-the-${who}`)}:${grants}`)
  .join(',');
const last = `n${size.nodes}`;

let cluster: Cluster;
let gateway: TestGateway;

const urlOf = ({ gateway: { httpPort } }: TestGateway): string =>
  `http://127.0.0.1:${httpPort}/#/overview?range=5m`;
const drawing = (page: Page, says: RegExp) =>
  page.getByRole('region', { name: 'Cluster' }).getByRole('img', { name: says });
const problem = (page: Page, kind: string) =>
  page.getByRole('region', { name: 'Problems' }).getByRole('listitem').filter({ hasText: kind });
const isWell = (page: Page) => page.getByText('nodes take writes, and changes reach every node').waitFor();

const write = () => gateway.sql(0, 'insert into docs (id) values (gen_random_uuid())');

async function create(name: string): Promise<void> {
  const body = { dimension: 1 };
  expect(await gateway.send('PUT', `/v1/collections/${name}`, { body })).toMatchObject({ status: 201 });
}

async function confirm(page: Page, action: string, name: string): Promise<void> {
  await page.getByRole('button', { name: action }).click();
  const dialog = page.getByRole('dialog', { name: action });
  expect(await dialog.getByRole('button', { name: action }).isDisabled()).toBe(true);
  await dialog.getByLabel(`Type ${name} to confirm`).fill(name);
  await dialog.getByRole('button', { name: action }).click();
}

/**
 * Waits until a request to `path` makes the gateway send exactly `count` statements. A cached answer needs fewer.
 * Probes do not count.
 */
async function expectStatements(path: string, count: number): Promise<void> {
  const tookMs = await eventually(`${path} costs ${count} statements`, async () => {
    using query = jest.spyOn(pg.Client.prototype, 'query');
    const beganMs = performance.now();
    expect(await gateway.send('GET', path)).toMatchObject({ status: 200 });
    const sent = query.mock.calls.filter(([statement], at) => {
      const { connectionParameters } = query.mock.contexts[at] as { connectionParameters: pg.ClientConfig };
      const isProbe = (statement as unknown as pg.QueryConfig).name === 'probe';
      return /^pgquorum gateway( status)?$/.test(connectionParameters.application_name ?? '') && !isProbe;
    });
    expect(sent.length).toBe(count);
    return performance.now() - beganMs;
  });
  report(`GET ${path}, with ${count} statements`, tookMs);
}

const report = (what: string, ms: number) =>
  isLong && process.stdout.write(`${what}: ${Math.round(ms)} ms\n`);

/** Gives each node the samples of a whole day. */
const fillHistory = (node: number) =>
  gateway.sql(
    node,
    `insert into pgquorum.sample
     select (extract(epoch from now())::bigint / 10 - n) * 10000, array_agg(a.number), array_agg(b.number),
       array_agg(100 * random())
     from generate_series(60, $1) n, pgquorum.member a, pgquorum.member b
     where not (a.spare or a.retired or b.spare or b.retired) group by n on conflict do nothing`,
    [isLong ? 8640 : 100],
  );

describeInBrowser('the overview', (open) => {
  beforeAll(async () => {
    cluster = await startCluster({ count: size.nodes, servers: true });
    gateway = cluster.gateway;
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  test('an empty cluster offers sample data, and then shows what is written and where it flows', async () => {
    const { page } = await open(urlOf(gateway));
    await page.getByRole('button', { name: 'Load sample data' }).waitFor();
    await create('docs');
    await page.reload();
    await isWell(page);
    await drawing(page, /voter, is alive/).waitFor();
    const addresses = page.getByRole('region', { name: 'Connect' });
    await addresses.getByText(`127.0.0.1:${gateway.gateway.grpcPort}`).waitFor();
    const chart = page.getByRole('img', { name: /^Writes per second\. At most: n1 [1-9].*, n2 0,/ });
    await eventually(
      'the writes flow from n1 to each peer, and are charted',
      async () => {
        await write();
        return (await page.locator('.lane .dots').count()) === size.nodes - 1 && (await chart.isVisible());
      },
      { ...longWait, everyMs: 250 },
    );
    const motions = { reduce: 'none', 'no-preference': 'flow' } as const;
    // `reduce` comes last, because drawing the animation without a GPU is costly.
    for (const reducedMotion of ['no-preference', 'reduce'] as const) {
      await page.emulateMedia({ reducedMotion });
      const motion = await eventually('changes flow', async () => {
        await write();
        return page.evaluate<string | undefined>(
          `[...document.querySelectorAll('.dots')].map((dots) => getComputedStyle(dots).animationName)[0]`,
        );
      });
      expect(motion).toBe(motions[reducedMotion]);
    }
    const asked = page.waitForResponse(/traffic\?rangeMs=86400000/);
    await page.getByRole('radio', { name: '24h' }).check();
    expect((await asked).status()).toBe(200);
    await page.getByRole('radio', { name: 'Table' }).check();
    await page.getByRole('table', { name: 'Edges' }).getByRole('row', { name: 'n2 to n1 Active' }).waitFor();
  });

  // The 24 nodes are copies of those in a real answer of the gateway, because 24 servers would overload the machine.
  test.each([8, 0])('24 nodes in %i replica sets are readable', async (count) => {
    const { page, checkAppearance } = await open(urlOf(gateway));
    const real = (await gateway.send('GET', '/v1/overview')).body as Overview;
    const nodes = Array.from({ length: 24 }, (_, at) => ({ ...real.nodes[at % 3]!, name: `n${at + 1}` }));
    const names = nodes.map(({ name }) => name);
    const sets = Array.from({ length: count }, (_, at) => ({
      name: `s${at + 1}`,
      replicationFactor: 3,
      nodes: names.slice(3 * at, 3 * at + 3),
    }));
    const edges = (count === 0 ? [names] : sets.map((set) => set.nodes)).flatMap((peers) =>
      peers.flatMap((from) => peers.flatMap((to) => (from === to ? [] : { ...real.edges[0]!, from, to }))),
    );
    await page.route('**/v1/overview', (route) => route.fulfill({ json: { ...real, nodes, sets, edges } }));
    await drawing(page, /n24 in z3/).waitFor();
    const card = page.getByRole('region', { name: 'Cluster' });
    expect(await card.getByRole('figure').count()).toBe(count);
    expect(await card.locator('.lane').count()).toBe(6 * count);
    const boxes = await Promise.all(
      (await card.locator('.node .body').all()).map((body) => body.boundingBox()),
    );
    const overlaps = boxes.filter((a) =>
      boxes.some((b) => a !== b && Math.abs(a!.x - b!.x) < a!.width && Math.abs(a!.y - b!.y) < a!.height),
    );
    expect([boxes.length, overlaps]).toEqual([24, []]);
    await checkAppearance(`overview-24-nodes-${count}-sets`);
  });

  test('an outage is shown as it happens, and so is its end', async () => {
    const { page, checkAppearance } = await open(urlOf(gateway));
    await isWell(page);
    await cluster.servers.at(-1)!.stop();
    try {
      await page.getByText(`${last} is down`).waitFor();
      await drawing(page, new RegExp(`${last} in z\\d, voter, is down.*n1 to ${last}: down`)).waitFor();
      await problem(page, 'Node unreachable')
        .getByText(`pgquorum nodes remove ${last} --lost`, { exact: true })
        .last()
        .waitFor();
      await checkAppearance('overview-outage');
    } finally {
      await cluster.servers.at(-1)!.start();
    }
    await isWell(page);
    await drawing(page, /(\d+) of \1 edges are active/).waitFor();
  });

  test('a button repairs a problem after asking, and only keys that may do so get it', async () => {
    await gateway.sql(
      0,
      `alter table docs disable trigger user; insert into docs (id) values ('loaded');
       alter table docs enable trigger user`,
    );
    await using guarded = await cluster.startGateway({ PGQUORUM_API_KEYS: keys });
    for (const who of ['seer', 'watcher']) {
      const { page } = await open(urlOf(guarded), { apiKey: `the-key-of-the-${who}` });
      await problem(page, 'Rows unversioned')
        .getByText('pgquorum verify docs --deep', { exact: true })
        .last()
        .waitFor();
      expect(await page.getByRole('button', { name: /Keep the rows|Compare the nodes/ }).count()).toBe(0);
      expect(/\bn1\b/.test(await page.getByRole('main').innerText())).toBe(who === 'seer');
      await page.close();
    }
    const { page } = await open(urlOf(gateway));
    await confirm(page, 'Keep the rows of n1', 'docs');
    await page.getByRole('status').filter({ hasText: 'Keep the rows of n1' }).getByText('Done').waitFor();
    await isWell(page);
    await eventually(
      'n2 has the row',
      async () => (await gateway.sql(1, `select from docs where id = 'loaded'`)).length > 0,
    );
    await page.getByRole('button', { name: 'Dismiss' }).click();
    await page.getByRole('region', { name: 'Repairs' }).waitFor({ state: 'detached' });
  });

  test('a button replays a dead letter', async () => {
    const { page } = await open(urlOf(gateway));
    await gateway.sql(1, `alter table docs add constraint only_here check (id <> 'dead')`);
    await gateway.sql(0, `insert into docs (id) values ('dead')`);
    await problem(page, 'Dead letters').getByRole('link', { name: 'Show the dead letters' }).waitFor();
    await gateway.sql(1, 'alter table docs drop constraint only_here');
    const replayed = page.waitForResponse(/replay$/);
    await page.getByRole('button', { name: 'Replay the oldest' }).click();
    expect(await (await replayed).json()).toMatchObject({ node: 'n2', key: 'dead' });
    await untilHealthy(gateway);
    await isWell(page);
    expect(await gateway.sql(1, `select from docs where id = 'dead'`)).toHaveLength(1);
  });

  test(`requests and statements stay few with ${size.nodes} nodes and ${size.collections} collections`, async () => {
    // Stop the replicator, or every edge would have to react to each new collection.
    await cluster.replicator.stop();
    for (let number = 2; number <= size.collections; number++) await create(`c${number}`);
    await cluster.replicator.start();
    await untilHealthy(gateway);
    for (let node = 0; node < size.nodes; node++) await fillHistory(node);
    await expectStatements('/v1/overview', 6 * size.nodes);
    await expectStatements('/v1/cluster/traffic?rangeMs=3600000', size.nodes);
    await expectStatements('/v1/cluster/traffic?rangeMs=86400000', size.nodes);
    await expectStatements('/v1/collection-sizes', 3);

    const { page, requests, checkAppearance } = await open(urlOf(gateway));
    const sinceLoad = () => page.evaluate<number>('performance.now()');
    await page.getByRole('img', { name: /^Lag of each node/ }).waitFor();
    report('the overview in the browser', await sinceLoad());
    await checkAppearance('overview');
    const beganMs = await sinceLoad();
    await page.getByRole('navigation').getByRole('link', { name: 'Collections' }).click();
    await page.getByRole('link', { name: 'c2', exact: true }).waitFor();
    report('the collections in the browser', (await sinceLoad()) - beganMs);
    const paths = new Set(requests.filter((request) => request.includes('/v1/')));
    expect([...paths].toSorted()).toEqual(
      [
        'access',
        'aliases',
        'cluster/health',
        'cluster/traffic',
        'collection-sizes',
        'collections',
        'embedded/nodes',
        'overview',
      ].map((path) => `GET /v1/${path}`),
    );
  });

  test('the writer is marked, once the cluster needs one', async () => {
    await cluster.client().collections.put('leased', { dimension: 1, shards: 1, writes: 'leased' });
    await cluster.client().cluster.moveWriter({ to: 'n2' });
    const { page } = await open(urlOf(gateway));
    await drawing(page, /n2 in z2, writer, is alive/).waitFor();
    await page.getByText('n2 is the writer').waitFor();
  });

  test('a button declares a node lost', async () => {
    const { page } = await open(urlOf(gateway));
    await cluster.servers.at(-1)!.stop();
    await confirm(page, `Declare ${last} lost`, last);
    await page
      .getByRole('status')
      .filter({ hasText: `Declare ${last} lost` })
      .getByText('Done')
      .waitFor({ timeout: longWait.withinMs });
    await drawing(page, new RegExp(`^(?!.*${last})`)).waitFor();
  });
});
