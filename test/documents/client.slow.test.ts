/**
 * Uses the client as other projects import it. The examples of its documentation run against a gateway and replicators,
 * and must print what the documentation says.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { Replicator } from '../../apps/library/src/replicator.ts';
import { example, print } from './examples.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';

const key = 'the-key-of-the-examples';
let fresh: FreshNodes;
let replicator: Replicator;
let gateway: TestGateway;

beforeAll(async () => {
  fresh = await freshNodes({ count: 3 });
  const nodes = fresh.nodes.map(({ name, url, zone }) => ({ name, url, zone }));
  replicator = new Replicator({ cluster: fresh.cluster, nodes });
  await replicator.start();
  gateway = await startGateway({
    nodes: fresh.nodes,
    cluster: fresh.cluster,
    env: { PGQUORUM_API_KEYS: key },
  });
});

afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
  await replicator.stop();
  await fresh[Symbol.asyncDispose]();
});

test.each([
  ['vectors', 0, 5],
  ['whole collections', 1, 2],
  ['errors, deadlines and retries', 2, 4],
  ['streams and long work', 3, 2],
  ['leases', 4, 2],
])('the example of %s prints what its comments say', async (_name, place, atLeast) => {
  const { code, expected } = await example('docs/guides/typescript.md', place);
  expect(expected.length).toBeGreaterThanOrEqual(atLeast);
  const env = { GATEWAY_URL: `http://127.0.0.1:${gateway.gateway.httpPort}`, API_KEY: key };
  expect(await print(code, env)).toEqual(expected);
});

test.each([
  ['a document and its chunks', 0],
  ['a transfer', 1],
])('the example of %s in a transaction prints what its comments say', async (_name, place) => {
  const { code, expected } = await example('docs/guides/transactions.md', place);
  expect(expected).toHaveLength(3);
  const env = { GATEWAY_URL: `http://127.0.0.1:${gateway.gateway.httpPort}`, API_KEY: key };
  expect(await print(code, env)).toEqual(expected);
});
