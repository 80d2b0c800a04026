/**
 * Uses the package as other projects import it. The examples of its documentation must print what the documentation
 * says.
 */
import { expect, test } from '@jest/globals';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { Replicator } from '../../apps/library/src/replicator.ts';
import { example, print } from './examples.ts';

const page = 'docs/guides/library.md';

test('the example of the algorithms prints what its comments say', async () => {
  const { code, expected } = example(page, 4);
  expect(expected.length).toBeGreaterThan(3);
  expect(await print(code)).toEqual(expected);
});

test('the example of an embedded replicator prints what its comments say, and the process ends by itself', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const { code, expected } = example(page, 0);
  expect(expected.length).toBeGreaterThan(4);
  const [eu, us, asia] = fresh.nodes.map(({ url }) => url);
  const env = { CLUSTER: fresh.cluster, EU_URL: eu!, US_URL: us!, ASIA_URL: asia! };
  expect(await print(code, env)).toEqual(expected);
});

test('the example of a cluster prints what its comments say', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const { code, expected } = example(page, 1);
  expect(expected.length).toBeGreaterThan(4);
  const [eu, us, asia] = fresh.nodes.map(({ url }) => url);
  const env = { CLUSTER: fresh.cluster, EU_URL: eu!, US_URL: us!, ASIA_URL: asia! };
  expect(await print(code, env)).toEqual(expected);
});

test('the example of a replicated state machine prints what its comments say', async () => {
  const { code, expected } = example(page, 5);
  expect(expected).toHaveLength(3);
  expect(await print(code)).toEqual(expected);
});

test('the example of a durable log prints what its comments say', async () => {
  await using fresh = await freshNodes({ count: 1, bare: true });
  const { code, expected } = example(page, 6);
  expect(expected).toHaveLength(1);
  expect(await print(code, { RAFT_URL: fresh.nodes[0]!.url })).toEqual(expected);
});

test('the example of leases prints what its comments say, and the process ends by itself', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const { code, expected } = example(page, 2);
  expect(expected).toHaveLength(2);
  const [eu, us, asia] = fresh.nodes.map(({ url }) => url);
  const env = { CLUSTER: fresh.cluster, EU_URL: eu!, US_URL: us!, ASIA_URL: asia! };
  expect(await print(code, env)).toEqual(expected);
});

test('the example of transactions runs in a process without a replicator, which ends by itself', async () => {
  await using fresh = await freshNodes({ count: 3 });
  const { code, expected } = example(page, 3);
  expect(expected).toHaveLength(3);
  const nodes = ['eu', 'us', 'asia'].map((name, at) => ({ name, url: fresh.nodes[at]!.url }));
  await using replicator = new Replicator({ cluster: fresh.cluster, nodes });
  await replicator.start();
  await replicator.createCollection('stock', { dimension: 2 });
  const [eu, us, asia] = nodes.map(({ url }) => url);
  const env = { CLUSTER: fresh.cluster, EU_URL: eu!, US_URL: us!, ASIA_URL: asia! };
  expect(await print(code, env)).toEqual(expected);
});
