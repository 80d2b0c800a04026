/**
 * The frame of the console, its security, and the conflicts. One cluster has two gateways: one without keys, and one
 * with keys of different rights.
 */
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { SignJWT } from 'jose';
import type { Locator, Page } from 'playwright-core';
import { digestOf } from '#core/platform/access/api-key.ts';
import { testRunFolder } from '#testing/test-run.ts';
import { eventually } from '#testing/wait.ts';
import { addRecord } from '../conflicts/conflict-records.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { describeInBrowser, reboundHost } from './browser.ts';

const grants = {
  admin: '*',
  reader: 'vectors:read@docs',
  decider: 'conflicts:write@do*',
};
const keyOf = (name: keyof typeof grants): string => `the-secret-of-${name}-is-long-enough`;
const keysOf = (names: readonly (keyof typeof grants)[]): string =>
  names.map((name) => `${name}=sha256:${digestOf(keyOf(name)).toString('hex')}:${grants[name]}`).join();
const jwtSecret = 'a-secret-for-jwts-that-is-long-enough-for-hs256';
const jwtOf = (pgquorum: string): Promise<string> =>
  new SignJWT({ sub: 'ada', pgquorum })
    .setProtectedHeader({ alg: 'HS256' })
    .setExpirationTime('1h')
    .sign(Buffer.from(jwtSecret));
const html = '<img src=x onerror="document.title=1"><b>bold</b>';

let cluster: Cluster;
let gateway: TestGateway;
let keyed: TestGateway;

const urlOf = (target: TestGateway): string => `http://127.0.0.1:${target.gateway.httpPort}`;
const button = (within: Page | Locator, name: string) => within.getByRole('button', { name, exact: true });
const heading = (page: Page, name: string) => page.getByRole('heading', { level: 1, name, exact: true });
const views = (page: Page) => page.getByRole('navigation').getByRole('link');
const hasFocus = (element: Locator) => element.and(element.page().locator(':focus')).waitFor();
const loaded = (page: Page) => page.getByLabel('Loading').first().waitFor({ state: 'detached' });

/**
 * Finds elements that look clickable, but that the keyboard cannot reach. A table row with a link or button is fine.
 */
const onlyForTheMouse = `[...document.querySelectorAll('main *')]
  .filter((one) => getComputedStyle(one).cursor === 'pointer')
  .filter((one) => !one.closest('a, button, summary, label, input, [tabindex], tr:has(a, button)'))
  .map((one) => one.outerHTML)`;

/** Both nodes write the same keys before replication begins. The second node writes later, and wins. */
async function writeConflicts(): Promise<void> {
  const titles = ['Notes on lazy replication', 'Notes on eager replication'];
  for (const place of [0, 1]) {
    const metadata = `{"title": "${titles[place]}", "year": 1996, "isbn": 12345678901234567890,
      "author": {"name": "Ada", "city": "${['Oslo', 'Lima'][place]}"}${place === 0 ? ', "draft": true' : ''}}`;
    const insert = `insert into docs select unnest($1::text[]), '[1,${place},0]', $2`;
    await cluster.query(place, insert, [['restored', 'edited', 'changed', 'deleted', 'decided'], metadata]);
    await cluster.query(place, insert, [[html], JSON.stringify({ [html]: html + place })]);
    await cluster.query(
      place,
      `insert into notes select 'n' || i, '[1,2,3]', '{"by": ${place}}' from generate_series(1, 27) i`,
    );
  }
  await cluster.query(1, `delete from docs where id = 'deleted'`);
}

const everywhere = (statement: string, rows: unknown[]) =>
  eventually(`${statement} gives ${JSON.stringify(rows)}`, async () => {
    for (const place of [0, 1]) expect(await cluster.query(place, statement)).toEqual(rows);
    return true;
  });

describeInBrowser('the console', (open) => {
  beforeAll(async () => {
    cluster = await startCluster({ count: 2, collections: ['docs', 'notes'], started: 'nodes' });
    await writeConflicts();
    await cluster.replicator.start();
    [gateway, keyed] = await Promise.all([
      cluster.startGateway({ PGQUORUM_BACKUP_TARGET: testRunFolder('no-backups') }),
      cluster.startGateway({
        PGQUORUM_API_KEYS: keysOf(['admin', 'reader', 'decider']),
        PGQUORUM_JWT_SECRET: jwtSecret,
      }),
    ]);
    await everywhere(`select count(*)::int from pgquorum.conflict where state = 'open'`, [{ count: 33 }]);
  });

  afterAll(() => cluster?.[Symbol.asyncDispose]());

  describe('its frame', () => {
    test('the keyboard reaches every view, which then has the focus and names the tab', async () => {
      const { page } = await open(`${urlOf(gateway)}/#/nowhere`);
      await page.getByText('The console has no such page').waitFor();
      await page
        .getByRole('status', { name: 'State of the cluster' })
        .getByText(/of 2 nodes/)
        .waitFor();
      await page.keyboard.press('Tab');
      await hasFocus(page.getByRole('link', { name: 'Skip to content' }));
      await page.keyboard.press('Enter');
      await hasFocus(heading(page, 'Not found'));
      const titles = await views(page).allTextContents();
      expect(titles).toHaveLength(14);
      for (const title of titles.toReversed()) {
        const link = views(page).filter({ hasText: title });
        while ((await link.and(page.locator(':focus')).count()) === 0) await page.keyboard.press('Shift+Tab');
        await page.keyboard.press('Enter');
        await hasFocus(heading(page, title));
        expect(await page.title()).toBe(`${title} · pgquorum`);
        await loaded(page);
        expect([title, await page.evaluate(onlyForTheMouse)]).toEqual([title, []]);
      }
      await page.getByRole('radio', { name: 'System' }).press('ArrowLeft');
      await page.reload();
      await page.locator('html[data-theme=dark]').waitFor();
      await page.setViewportSize({ width: 375, height: 740 });
      await button(page, 'Menu').click();
      await views(page).filter({ hasText: 'Conflicts' }).click();
      await page.getByRole('navigation').waitFor({ state: 'hidden' });
    });

    test('a hidden tab does not poll, and continues when it is shown', async () => {
      const { page, requests } = await open(`${urlOf(gateway)}/#/nowhere`);
      await page.clock.install();
      await page.reload();
      await page.getByText(/of 2 nodes/).waitFor();
      await page.evaluate(
        `Object.defineProperty(document, 'hidden', { value: true, configurable: true }).title`,
      );
      const polls = () => requests.filter((request) => request === 'GET /v1/cluster/health').length;
      const before = polls();
      for (let round = 0; round < 6; round++) {
        await page.clock.fastForward(5000);
        await page.evaluate(`fetch('/v1/cluster/nodes').then(({ status }) => status)`);
      }
      // One poll may have begun before the tab was hidden.
      const whileHidden = polls();
      expect(whileHidden - before).toBeLessThanOrEqual(1);
      await page.evaluate(`delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))`);
      await eventually('it polls again', () => polls() > whileHidden);
    });

    test('a view that fails leaves the others usable', async () => {
      const { page, allowErrors } = await open(`${urlOf(gateway)}/#/nowhere`);
      allowErrors(/^uncaught: TypeError/);
      await page.route('**/v1/conflicts?*', (route) =>
        route.fulfill({ json: { items: [{ id: 'broken' }] } }),
      );
      await views(page).filter({ hasText: 'Conflicts' }).click();
      await heading(page, 'This view has failed').waitFor();
      await views(page).filter({ hasText: 'Jobs' }).click();
      await heading(page, 'Jobs').waitFor();
    });

    test('sign-in, a gateway that stops and returns, a revoked key, and sign-out', async () => {
      await using first = await cluster.startGateway({ PGQUORUM_API_KEYS: keysOf(['admin', 'reader']) });
      const { page, checkAppearance, allowErrors } = await open(`${urlOf(first)}/#/conflicts`);
      const signIn = async (key: string) => {
        await page.getByLabel('API key or JWT').fill(key);
        await page.keyboard.press('Enter');
      };
      await signIn('wrong');
      await page.getByText('does not accept this key').waitFor();
      await checkAppearance('sign-in');
      await signIn(keyOf('admin'));
      await page.getByRole('table').waitFor();
      await page.reload();
      await page.getByRole('table').waitFor();
      expect(await page.context().storageState()).toEqual({ cookies: [], origins: [] });

      allowErrors(/net::ERR_|status of (401|503)/);
      const port = String(first.gateway.httpPort);
      await first[Symbol.asyncDispose]();
      await page.getByRole('alert').getByText('The gateway does not answer.').waitFor();
      await page.getByText('Not up to date').waitFor();
      expect(await page.getByRole('row').count()).toBe(26);
      await checkAppearance('no-answer');
      await using _second = await cluster.startGateway({
        PGQUORUM_API_KEYS: keysOf(['reader']),
        PGQUORUM_HTTP_PORT: port,
      });
      await page.getByText('no longer accepts your key').waitFor();
      await signIn(keyOf('reader'));
      await button(page, 'Sign out').click();
      await heading(page, 'Sign in').waitFor();
      expect(await page.evaluate('sessionStorage.length')).toBe(0);
    });

    test.each([
      ['a key for one collection', () => keyOf('reader'), ['Collections', 'Conflicts']],
      [
        'a JWT without topology:read',
        () => jwtOf('cluster:read+vectors:read'),
        ['Overview', 'Collections', 'Conflicts', 'Jobs'],
      ],
    ] as const)('%s gets its views, and no request of them fails', async (_name, secret, titles) => {
      const { page, allowErrors } = await open(`${urlOf(keyed)}/`, { apiKey: await secret() });
      allowErrors(/status of 503.*readyz$/); // on a busy machine, the gateway may not be ready for a moment
      await heading(page, titles[0]).waitFor();
      expect(await views(page).allTextContents()).toEqual(titles);
      for (const title of [...titles, 'Conflicts']) {
        await views(page).filter({ hasText: title }).click();
        await heading(page, title).waitFor();
        await loaded(page);
      }
      await page.getByLabel('Key', { exact: true }).fill('edited');
      await page.getByRole('link', { name: 'edited' }).click();
      await page.getByRole('cell', { name: '"Lima"' }).waitFor();
      expect(await page.getByRole('button', { name: /Restore|resolve|Keep/ }).count()).toBe(0);
      expect(await page.getByRole('main').textContent()).not.toMatch(/\bn[12]\b|undefined/);
      await page.goto(`${urlOf(keyed)}/#/nodes`);
      await page.getByText('Your key does not allow this view').waitFor();
    });
  });

  describe('its security', () => {
    test('the policy stops inline scripts, HTML from text, and requests to other hosts', async () => {
      const { page, allowErrors } = await open(`${urlOf(gateway)}/#/nowhere`);
      allowErrors(/Trusted|Content Security Policy/);
      const attempts = [
        `document.body.insertAdjacentHTML('beforeend', '<b>a</b>')`,
        `document.head.appendChild(document.createElement('script')).text = 'name = 1'`,
        `trustedTypes.createPolicy('default', {})`,
        `fetch('${urlOf(keyed)}/healthz', { mode: 'no-cors' })`,
      ];
      for (const attempt of attempts)
        await expect(page.evaluate(attempt)).rejects.toThrow(/Trusted|Failed to fetch/);
    });

    test('a page of another origin can neither act on a gateway without keys, nor read from it', async () => {
      await using site = createServer((_request, response) =>
        response.setHeader('content-type', 'text/html').end('<body>'),
      );
      await new Promise<void>((resolve) => site.listen(0, '127.0.0.1', resolve));
      const { port } = site.address() as AddressInfo;
      const [{ id }] = (await cluster.query(
        0,
        `select id from pgquorum.conflict where key = 'restored'`,
      )) as [{ id: string }];
      // A restore needs no request body, so an HTML form on another site could send it.
      const restore = `${urlOf(gateway)}/v1/conflicts/${id}/restore`;
      const list = `${urlOf(gateway)}/v1/conflicts`;
      for (const host of ['127.0.0.1', reboundHost]) {
        const { page, allowErrors } = await open(`http://${host}:${port}/`);
        allowErrors(/./);
        await using _ = { [Symbol.asyncDispose]: () => page.close().then(() => site.closeAllConnections()) };
        const outcomes = await page.evaluate(`Promise.allSettled([
          fetch('${restore}', { method: 'POST', mode: 'no-cors', referrerPolicy: 'no-referrer' }),
          fetch('${restore}', { method: 'POST', headers: { 'content-type': 'application/json' }, body: '{}' }),
          fetch('${list}'),
          fetch('${urlOf(gateway)}/v1/access', { mode: 'no-cors' }),
        ]).then((all) => all.map(({ status }) => status))`);
        expect(outcomes).toEqual(['rejected', 'rejected', 'rejected', 'rejected']);
        await page.evaluate(`new Promise((onload) =>
          document.body.append(Object.assign(document.createElement('iframe'),
            { src: '${urlOf(gateway)}/', onload })))`);
        expect(await page.frames()[1]!.evaluate('location.protocol')).toBe('chrome-error:');
        for (const [method, action] of [
          ['post', restore],
          ['get', list],
        ]) {
          await page.goto(`http://${host}:${port}/`);
          await page.evaluate(`document.body.appendChild(Object.assign(document.createElement('form'),
            { method: '${method}', action: '${action}' })).submit()`);
          await page.getByText('"code":"host_not_allowed"').waitFor();
        }
      }
      // After DNS rebinding, the gateway has the origin of the attacker's page.
      const { page, allowErrors } = await open(`http://${reboundHost}:${gateway.gateway.httpPort}/`);
      allowErrors(/./);
      const statuses = await page.evaluate(`Promise.all([fetch('/'), fetch('/v1/conflicts'),
        fetch('${new URL(restore).pathname}', { method: 'POST' })]).then((all) => all.map(({ status }) => status))`);
      expect(statuses).toEqual([403, 403, 403]);
      await everywhere(`select state from pgquorum.conflict where key = 'restored'`, [{ state: 'open' }]);
    });
  });

  describe('its conflicts', () => {
    const openConflict = async (key: string) => {
      const visit = await open(`${urlOf(gateway)}/#/conflicts?key=${encodeURIComponent(key)}`);
      await visit.page.getByRole('link', { name: key }).click();
      await visit.page.getByRole('table', { name: 'Loser and winner' }).waitFor();
      return visit;
    };
    const decide = async (page: Page, action: string, confirmation = action) => {
      await button(page, action).click();
      await button(page.getByRole('dialog'), confirmation).click();
      await page.getByRole('dialog').waitFor({ state: 'detached' });
    };
    const line = (page: Page, name: string) =>
      page
        .getByRole('row')
        .filter({ has: page.getByRole('rowheader', { name }) })
        .getByRole('cell')
        .allTextContents();

    test('the list has pages and filters', async () => {
      const { page, checkAppearance } = await open(`${urlOf(gateway)}/#/conflicts`);
      await page.getByText('33 conflicts').waitFor();
      await page.getByRole('table').waitFor();
      await checkAppearance('conflicts');
      await button(page, 'Next').click();
      await eventually('the second page is shown', async () => (await page.getByRole('row').count()) === 9);
      await page.getByLabel('Collection').selectOption('docs');
      await page.getByLabel('Time').selectOption('hour');
      await page.getByText('6 conflicts', { exact: true }).waitFor();
      await page.getByLabel('Node of the loser').selectOption('n2');
      await page.getByText('No conflict matches the filters').waitFor();
      await page.getByRole('link', { name: 'Clear the filters' }).click();
      await page.getByRole('radio', { name: 'Restored' }).check();
      await page.getByText('No restored conflicts').waitFor();
    });

    test('the differences are marked, and the keyboard restores the loser', async () => {
      const { page, checkAppearance } = await openConflict('restored');
      expect(await page.getByRole('rowheader', { name: 'differs' }).allTextContents()).toEqual([
        'embedding differscosine distance 0.293',
        'metadata.author.city differs',
        'metadata.draft differs',
        'metadata.title differs',
      ]);
      expect(await page.locator('mark').allTextContents()).toEqual(['Oslo', 'Lima', 'lazy', 'eager']);
      expect(await line(page, 'metadata.draft')).toEqual(['true', 'not set']);
      await page.getByRole('columnheader', { name: /^Loser.*Written on n1 at 20/ }).waitFor();
      await page.getByRole('columnheader', { name: /^Winner.*Written on n2 at 20/ }).waitFor();
      await checkAppearance('conflict');
      for (const key of ['Tab', 'Tab', 'Tab', 'Enter']) await page.keyboard.press(key);
      await hasFocus(button(page, 'Cancel'));
      await page.keyboard.press('Escape');
      await hasFocus(button(page.getByRole('main'), 'Restore loser'));
      await page.getByRole('dialog').waitFor({ state: 'detached' });
      await page.keyboard.press('Enter');
      await hasFocus(button(page, 'Cancel'));
      for (const key of ['Tab', 'Enter']) await page.keyboard.press(key);
      await page.getByText('0 of 8 fields differ').waitFor();
      await everywhere(`select embedding::text from docs where id = 'restored'`, [{ embedding: '[1,0,0]' }]);
    });

    test('a row that contains HTML is shown as text', async () => {
      const { page } = await openConflict(html);
      await hasFocus(heading(page, html));
      expect(await line(page, 'metadata.')).toEqual([0, 1].map((place) => JSON.stringify(html + place)));
      await decide(page, 'Keep winner');
      await page.getByText(`The conflicts of ${html} are resolved.`).waitFor();
      expect(await page.locator('img, b').count()).toBe(0);
    });

    test('edited metadata is written with all digits of its numbers', async () => {
      const { page, checkAppearance } = await openConflict('edited');
      await button(page, 'Edit and resolve').click();
      const field = page.getByRole('textbox', { name: 'Metadata' });
      await field.fill('{');
      await page.getByText('Enter a JSON object.').waitFor();
      await button(page, 'Start from the loser').click();
      await checkAppearance('conflict-editor');
      await field.fill((await field.inputValue()).replace('lazy', 'both kinds of'));
      await button(page, 'Resolve').click();
      await everywhere(
        `select embedding::text, metadata ->> 'title' as title, metadata ->> 'isbn' as isbn
          from docs where id = 'edited'`,
        [{ embedding: '[1,1,0]', title: 'Notes on both kinds of replication', isbn: '12345678901234567890' }],
      );
    });

    test('a decision is refused if the row has changed since it was shown', async () => {
      const { page, allowErrors } = await openConflict('changed');
      allowErrors(/status of 412/);
      await button(page, 'Restore loser').click();
      await page.getByRole('dialog').waitFor();
      await cluster.query(0, `update docs set embedding = '[3,3,3]' where id = 'changed'`);
      await everywhere(`select embedding::text from docs where id = 'changed'`, [{ embedding: '[3,3,3]' }]);
      await button(page.getByRole('dialog'), 'Restore loser').click();
      await page.getByRole('dialog').getByText('version_mismatch').waitFor();
      await button(page, 'Cancel').click();
      await page.getByRole('columnheader', { name: 'Current row' }).waitFor();
    });

    test('a winner that is a delete is shown so, and stays one', async () => {
      const { page } = await openConflict('deleted');
      expect(await line(page, 'metadata.year')).toEqual(['1996', 'deleted']);
      await page.getByRole('button', { name: /^Keep/ }).click();
      await page.getByRole('dialog').getByRole('button', { name: /^Keep/ }).click();
      await everywhere(`select state from pgquorum.conflict where key = 'deleted'`, [{ state: 'resolved' }]);
      await everywhere(`select id from docs where id = 'deleted'`, []);
    });

    test('the columns of an attached table are compared', async () => {
      await cluster.everywhere(
        'create table public.parts (id text primary key, shape vector(2), price numeric)',
      );
      const body = { table: 'public.parts' };
      expect((await gateway.send('POST', '/v1/collections/parts/attach', { body })).status).toBeLessThan(300);
      await everywhere(`select to_regclass('pgquorum.version_parts') is not null as exists`, [
        { exists: true },
      ]);
      await cluster.query(0, `insert into parts values ('bolt', '[1,0]', 1.50)`);
      await everywhere('select id from parts', [{ id: 'bolt' }]);
      await addRecord(gateway, {
        collection: 'parts',
        key: 'bolt',
        row: { id: 'bolt', shape: '[0,1]', price: null },
        counter: 1000,
      });
      const { page } = await openConflict('bolt');
      expect(await line(page, 'price differs')).toEqual(['NULL', '1.50']);
      expect(await line(page, 'cosine distance 1')).toEqual(['[0,1]', '[1,0]']);
      expect(await button(page, 'Edit and resolve').count()).toBe(0);
    });

    test('a key that may only decide does not see the current row, and follows its job', async () => {
      const { page } = await open(`${urlOf(keyed)}/#/conflicts?key=decided`, { apiKey: keyOf('decider') });
      await page.getByRole('link', { name: 'decided' }).click();
      await page.getByText('your key may not read it').first().waitFor();
      await page.getByRole('main').getByRole('link', { name: 'Conflicts' }).click();
      await decide(page, 'Resolve all', 'Resolve 1 conflict');
      await page.getByRole('region', { name: 'Job' }).getByText('Done').waitFor();
      await everywhere(`select state from pgquorum.conflict where key = 'decided'`, [{ state: 'resolved' }]);
    });

    test('all that match are counted, and then restored by a job', async () => {
      const { page, checkAppearance } = await open(`${urlOf(gateway)}/#/conflicts?origin=n1`);
      await button(page, 'Restore all').click();
      await page.getByRole('dialog').getByText('The filters match').waitFor();
      const collection = page.getByRole('dialog').getByLabel('Collection');
      if (await collection.isVisible()) await collection.selectOption('notes');
      await checkAppearance('conflicts-restore-all');
      await button(page, 'Restore 27 conflicts').click();
      await page.getByText('27 of 27 conflicts').waitFor();
      await everywhere('select distinct metadata from notes', [{ metadata: { by: 0 } }]);
    });
  });
});
