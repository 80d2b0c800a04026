/**
 * Uses the client as other projects import it. The examples of its documentation run against a gateway and replicators,
 * and must print what the documentation says.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { example, print } from './examples.ts';

const key = 'the-key-of-the-examples';
let cluster: Cluster;

beforeAll(async () => {
  cluster = await startCluster({ env: { PGQUORUM_API_KEYS: key } });
  await cluster.ready();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

test.each([
  ['vectors', 0, 5],
  ['whole collections', 1, 2],
  ['errors, deadlines and retries', 2, 4],
  ['streams and long work', 3, 2],
  ['leases', 4, 2],
])('the example of %s prints what its comments say', async (_name, place, atLeast) => {
  const { code, expected } = example('docs/guides/clients.md#typescript', place);
  expect(expected.length).toBeGreaterThanOrEqual(atLeast);
  const env = { GATEWAY_URL: cluster.gateways[0]!.url, API_KEY: key };
  expect(await print(code, env)).toEqual(expected);
});

test.each([
  ['a document and its chunks', 0],
  ['a transfer', 1],
])('the example of %s in a transaction prints what its comments say', async (_name, place) => {
  const { code, expected } = example('docs/guides/transactions.md#transactions', place);
  expect(expected).toHaveLength(3);
  const env = { GATEWAY_URL: cluster.gateways[0]!.url, API_KEY: key };
  expect(await print(code, env)).toEqual(expected);
});
