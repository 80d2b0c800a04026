/** The frame of the console: sign-in, rights, navigation, the keyboard, and a gateway that does not answer. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { foundTestCluster, type TestCluster } from '#testing/cluster.pg.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { describeInBrowser } from './browser.ts';

describeInBrowser('the frame', (open) => {
  let cluster: TestCluster;
  let gateway: TestGateway;
  beforeAll(async () => {
    cluster = await foundTestCluster({ count: 2, collections: ['docs'] });
    gateway = await startGateway({ nodes: cluster.servers, cluster: cluster.cluster });
  });
  afterAll(async () => {
    await gateway?.[Symbol.asyncDispose]();
    await cluster?.[Symbol.asyncDispose]();
  });

  test('a page that does not exist says so', async () => {
    const { page, checkLook } = await open(`http://127.0.0.1:${gateway.gateway.httpPort}/#/nowhere`);
    await page.getByText('The console has no such page').waitFor();
    expect(await page.title()).toBe('Not found · pgquorum');
    await checkLook('not-found');
  });
});
