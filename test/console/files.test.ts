/** How the gateway serves the console, and what it tells callers about their rights. This needs no browser. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { digestOf } from '#core/platform/access/api-key.ts';
import type { Access } from '../../libs/client/index.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

let gateway: TestGateway;
const get = (path: string, headers = {}) =>
  fetch(`http://127.0.0.1:${gateway.gateway.httpPort}/${path}`, { headers });

beforeAll(async () => {
  const grants = 'vectors:read@docs;conflicts:write@notes_*;cluster:read';
  const env = { PGQUORUM_API_KEYS: `app=sha256:${digestOf('secret').toString('hex')}:${grants}` };
  gateway = await freshGateway({ count: 1, env });
});

afterAll(async () => gateway[Symbol.asyncDispose]());

test('the page has a strict policy and is not cached, and its assets are cached and compressed', async () => {
  const page = await get('');
  expect(page.headers.get('cache-control')).toBe('no-store');
  expect(page.headers.get('content-security-policy')).toMatch(/^default-src 'none';.*frame-ancestors 'none'/);
  expect(page.headers.get('content-security-policy')).not.toMatch(/unsafe|\*|data:/);
  const assets = (await page.text()).match(/assets\/\w+-\w{8}\.\w+/g)!;
  expect(assets).toHaveLength(3);
  for (const asset of assets) {
    const plain = await (await get(asset, { 'accept-encoding': 'identity' })).text();
    for (const [accepted, used] of [
      ['gzip, br', 'br'],
      ['gzip, br;q=0', 'gzip'],
    ]) {
      const answer = await get(asset, { 'accept-encoding': accepted });
      expect(Object.fromEntries(answer.headers)).toMatchObject({
        'content-encoding': used,
        'cache-control': expect.stringContaining('immutable'),
        'x-content-type-options': 'nosniff',
      });
      expect(await answer.text()).toBe(plain);
    }
  }
});

test.each(['nothing.js', '..%2F..%2Flibs%2Fclient%2Findex.js', '..%2Findex.html'])(
  '%s is no asset',
  async (file) => {
    const answer = await get(`assets/${file}`, { 'accept-encoding': 'identity' });
    expect([answer.status, answer.headers.get('cache-control')]).toEqual([404, 'no-store']);
    expect(await answer.json()).toMatchObject({ code: 'route_not_found' });
  },
);

test('a caller learns that it needs a key, and which operations its key allows', async () => {
  const access = async (key: string) =>
    (await gateway.send('GET', '/v1/access', { headers: { 'x-api-key': key } })).body as Access;
  expect(await access('wrong')).toEqual({ needsKey: true, principal: null, operations: [], collections: [] });
  const { principal, operations, collections } = await access('secret');
  const sampleOperations = ['search', 'restoreConflicts', 'getHealth', 'listNodes', 'dropCollection'];
  const among = (ids: readonly string[]) => sampleOperations.filter((id) => ids.includes(id));
  expect([principal, among(operations)]).toEqual(['key:app', ['restoreConflicts', 'getHealth']]);
  expect(collections.map((grant) => [grant.pattern, among(grant.operations)])).toEqual([
    ['*', ['getHealth']],
    ['docs', ['search', 'getHealth']],
    ['notes_*', ['restoreConflicts', 'getHealth']],
  ]);
});
